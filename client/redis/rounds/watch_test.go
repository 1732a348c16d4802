package rounds_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
)

func TestWatch_SeesKeyThatWasCreatedAndDeleted(t *testing.T) {
	for name, change := range map[string]func(f *redistest.Fixture, other *redistest.Client){
		"two commits": func(_ *redistest.Fixture, other *redistest.Client) { other.Do("SET page 1"); other.Do("DEL page") },
		"one commit":  func(_ *redistest.Fixture, other *redistest.Client) { other.Do("RPUSH page 1", "LPOP page") },
		"a blind set": func(_ *redistest.Fixture, other *redistest.Client) {
			other.Do("MULTI", "SET page 1", "DEL page", "EXEC")
		},
		"renamed away": func(_ *redistest.Fixture, other *redistest.Client) { other.Do("SET page 1", "RENAME page old") },
		"expired": func(_ *redistest.Fixture, other *redistest.Client) {
			other.Do("SET page 1 PX 10")
			time.Sleep(time.Second)
		},
		"compacted": func(f *redistest.Fixture, other *redistest.Client) {
			other.Do("SET page 1", "DEL page")
			other.Do("SET later 1")
			state, _ := f.Map.State()
			f.Write(kv.Op{Kind: kv.OpCompact, At: state.Revision(), Auto: true})
		},
	} {
		for _, queued := range []string{"SET page outdated", "GET other"} {
			t.Run(name+", "+queued, func(t *testing.T) {
				redistest.Run(t, func(f *redistest.Fixture) {
					c := f.Connect()
					c.Do("WATCH page")
					change(f, f.AddProxy(0).Connect())
					require.Equal(f.T, "OK; QUEUED; nil", c.Do("MULTI", queued, "EXEC"))
				})
			})
		}
	}
}

func TestWatch_SeesDeletionBetweenReadAndCommit(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("WATCH page")
		f.BeforeNextCommit(func() {
			f.Write(executor.PutOp("page", "1", 0))
			f.Write(kv.Op{Kind: kv.OpDelete, Key: "page"})
		})
		require.Equal(f.T, "OK; QUEUED; nil", c.Do("MULTI", "SET other 1", "EXEC"))
	})
}

func TestWatch_IgnoresOtherAndEarlierDeletions(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c, other := f.Connect(), f.AddProxy(0).Connect()
		other.Do("SET page 1", "DEL page")

		var missing strings.Builder // more than one request checks
		for i := range 600 {
			fmt.Fprint(&missing, " k", i)
		}
		c.Do("WATCH page" + missing.String())

		other.Do("SET pages 1", "DEL pages", "DEL page")
		other.Do("DEL page")
		require.Equal(f.T, "OK; QUEUED; [OK]", c.Do("MULTI", "SET page 1", "EXEC"))
	})
}
