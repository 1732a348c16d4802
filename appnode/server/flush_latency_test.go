package server

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestFlushLatency_ReportsOnlyPersistentChanges(t *testing.T) {
	const ms, enough = time.Millisecond, flushWindowsToChange
	windows := func(n int, mean time.Duration) []time.Duration { return slices.Repeat([]time.Duration{mean}, n) }
	slow := windows(enough, 300*ms)

	for name, c := range map[string]struct {
		means        []time.Duration
		want         time.Duration
		extraFlushes int
	}{
		"below the limit":     {windows(100, 20*ms), 0, 0},
		"at the limit":        {windows(100, slowFlush), 0, 0},
		"above the limit":     {windows(100, slowFlush+1), slowFlush, enough - 1},
		"one stall":           {slices.Concat(windows(1, time.Minute), windows(enough, ms)), 0, 1},
		"too brief":           {slow[1:], 0, enough - 1},
		"long enough":         {slow, 300 * ms, enough - 1},
		"interrupted":         {slices.Concat(slow[1:], windows(1, ms), slow[1:]), 0, 2 * (enough - 1)},
		"briefly recovered":   {slices.Concat(slow, windows(enough-1, ms)), 300 * ms, 2 * (enough - 1)},
		"recovered":           {slices.Concat(slow, windows(enough, recoveredFlush)), 0, 2 * (enough - 1)},
		"not quite recovered": {slices.Concat(slow, windows(enough, recoveredFlush+1)), 80 * ms, enough - 1},
	} {
		t.Run(name, func(t *testing.T) {
			var f flushLatency
			var now time.Time
			extraFlushes := 0

			for _, mean := range c.means {
				for range 10 { // Several maps flush concurrently.
					f.add(mean, now)
					require.False(t, f.advance(now.Add(flushWindow-1)))
				}
				if f.advance(now.Add(flushWindow)) {
					extraFlushes++
				}

				now = now.Add(time.Minute)
				require.False(t, f.advance(now), "idle time is no evidence")
			}

			require.Equal(t, c.want, f.slowMean())
			require.Equal(t, c.extraFlushes, extraFlushes)
		})
	}
}
