package rounds_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

// withHugeRejected runs test on a map that has a session and a queue, and no space for the key "huge".
func withHugeRejected(t *testing.T, test func(f *redistest.Fixture, c *redistest.Client)) {
	t.Helper()
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET session 1", "RPUSH jobs a b")
		f.Intercept(func(_ context.Context, t *kv.Txn) error { return rejectHugeWrite(t) })
		test(f, c)
	})
}

func TestSharedRejection_SavesCommits(t *testing.T) {
	withHugeRejected(t, func(f *redistest.Fixture, c *redistest.Client) {
		var commands []string
		for i := range 100 {
			commands = append(commands, fmt.Sprintf("SET huge%03d v", i), "GET session")
		}

		before := f.Commits.Load()
		replies := c.Do(commands...)
		require.Equal(f.T, 100, strings.Count(replies, "-OOM"))
		require.Equal(f.T, 100, strings.Count(replies, `"1"`))
		require.Less(f.T, f.Commits.Load()-before, int64(10))

		c.Run("SETNX arrived-later value => 1")
	})
}

func TestSharedRejection_AppliesOnlyToEqualDemand(t *testing.T) {
	for name, tt := range map[string]struct {
		pipeline string
		rejected int
	}{
		"smaller":          {"SET huge 12; SET next 1", 1},
		"equal":            {"SET huge 12; SET next 12", 2},
		"larger":           {"SET huge 12; SET next 123", 2},
		"overwrite":        {"SET huge 12; SET session 123", 1},
		"after a deletion": {"SET huge 12; DEL session; SET next 123", 1},
		"after a pop":      {"SET huge 12; RPOP jobs; SET next 123", 1},
		"after a wide program": {
			`SET huge 12; EVAL "for i = 1, 5000 do redis.call('del', 'k' .. i) end" 0; SET next 123`, 1,
		},
		"message":      {"SET huge 12; PUBLISH news 123", 1},
		"larger share": {"RPUSH huge 1; SET next " + strings.Repeat("v", 200), 1},
	} {
		t.Run(name, func(t *testing.T) {
			withHugeRejected(t, func(f *redistest.Fixture, c *redistest.Client) {
				replies := c.Do(strings.Split(tt.pipeline, "; ")...)
				require.Equal(f.T, tt.rejected, strings.Count(replies, "-OOM"), replies)
			})
		})
	}
}
