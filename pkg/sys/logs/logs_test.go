package logs

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
)

func TestLimit_SamplesEachKindAndCountsDrops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		log, flush := Limit(zerolog.New(&out))
		child := log.With().Str("component", "rpc").Logger()
		flood := func(n int) {
			for range n {
				child.Warn().Func(Sampled("user", "eve")).Msg("denied")
				child.Warn().Msg("changed")
			}
		}
		flood(100)
		child.Warn().Func(Sampled("user", "bob")).Msg("denied")
		child.Warn().Func(Sampled("user", "eve")).Msg("rejected")
		require.Equal(t, Burst+1, strings.Count(out.String(), "denied"))
		require.Equal(t, 100, strings.Count(out.String(), "changed"))
		require.Contains(t, out.String(), "rejected")

		out.Reset()
		child.Warn().Func(Sampled("user", "eve")).Msg("denied") // The limiter's mutex orders Reset before the timer's write.
		synctest.Sleep(Period)
		require.JSONEq(t, `{"level":"warn","line":"denied","dropped":91,"user":"eve","message":"similar lines dropped"}`, out.String())

		out.Reset()
		flood(Burst + 1)
		require.Equal(t, Burst, strings.Count(out.String(), "denied"))
		flush()
		require.Contains(t, out.String(), `"dropped":1,`)
	})
}
