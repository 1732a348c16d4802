package engine_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
)

func TestSweeper_RunsAfterDeletionAndExpiry(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		go f.Engine.Sweep(f.T.Context())
		c := f.Connect()
		for command, delay := range map[string]time.Duration{"DEL q": 2 * engine.MinSweepPause, "EXPIRE q 5": 2 * engine.SweepInterval} {
			c.Fill("RPUSH", "q", 500)
			c.Do(command)
			time.Sleep(delay)
			require.Empty(f.T, f.InternalKeys(""), command)
		}
	})
}
