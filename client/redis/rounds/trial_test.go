package rounds_test

import (
	"fmt"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

// startTrial is Lua after which the next undeclared key starts a trial.
const startTrial = "for i = 1, 16 do redis.call('get', 'unused' .. i) end "

func TestTrial_ReadsUndeclaredKeysTogether(t *testing.T) {
	const sum = "local n = 0 for i = 1, ARGV[1] do n = n + (redis.call('get', 'token' .. i) or 0) end return n"
	const snapshotAndValidation = 2

	for keys, reads := range map[int]int{15: 15, 16: 16, 17: 17, 16 + 512: 17, 16 + 513: 18} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			for i := range keys {
				f.Write(executor.PutOp(fmt.Sprint("token", i+1), "1", 0))
			}

			require.Equal(f.T, strconv.Itoa(keys), f.Connect().Call("EVAL", sum, "0", strconv.Itoa(keys)))
			require.EqualValues(f.T, reads+snapshotAndValidation, f.Reads.Load(), "%d keys", keys)
		})
	}
}

func TestTrial_HasNoEffect(t *testing.T) {
	for name, ifMissing := range map[string]string{
		"write":        "redis.call('set', KEYS[1], 1) redis.call('set', 'other', 1)",
		"log":          "redis.log(redis.LOG_WARNING, 'phantom')",
		"error":        "error('phantom')",
		"endless loop": "while true do end",
		"large value":  "redis.call('setrange', 'other', 2000000, 'x')",
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				f.Write(executor.PutOp("present", "1", 0))
				script := startTrial + "if not redis.call('get', 'present') then " + ifMissing + " end return redis.call('incr', 'runs')"

				c := f.Connect()
				require.Equal(f.T, "1", c.Call("EVAL", script, "1", "declared"))
				c.Run("EXISTS declared other => 0")
				require.NotContains(f.T, f.Log(), "phantom")
			})
		})
	}
}

func TestTrial_ValidatesPredictedKeys(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.BeforeNextCommit(func() { f.Write(executor.PutOp("counter", "7", 0)) })
		require.Equal(f.T, "8", f.Connect().Call("EVAL", startTrial+"return redis.call('incr', 'counter')", "0"))
	})
}

// putSessions stores count keys that match "session:*".
func putSessions(f *redistest.Fixture, count int, value string, ttl int64) {
	for first := 0; first < count; first += 500 {
		var puts []kv.Op
		for i := first; i < min(first+500, count); i++ {
			puts = append(puts, executor.PutOp(fmt.Sprintf("session:%05d", i), value, ttl))
		}
		f.Write(puts...)
	}
}

// A script has only 10,000 reads, so it must read listed keys together.
func TestListedKeys_AreReadTogether(t *testing.T) {
	const (
		keys = 10_500
		sum  = "n = n + redis.call('get', key)"
	)

	for name, loop := range map[string]string{
		"KEYS": "for _, key in ipairs(redis.call('keys', 'session:*')) do " + sum + " end",
		"backward": "local keys = redis.call('keys', 'session:*') " +
			"for i = #keys, 1, -1 do local key = keys[i] " + sum + " end",
		"SCAN": "local at = '0' repeat local page = redis.call('scan', at) at = page[1] " +
			"for _, key in ipairs(page[2]) do " + sum + " end until at == '0'",
		"with derived keys": "for _, key in ipairs(redis.call('keys', 'session:*')) do " +
			"redis.call('get', 'owner:' .. key) " + sum + " end",
		"with a write": "for _, key in ipairs(redis.call('keys', 'session:*')) do " +
			"if redis.call('ttl', key) > 0 then n = n + 1 end end redis.call('set', 'count', n)",
	} {
		t.Run(name, func(t *testing.T) {
			if name != "KEYS" {
				testsize.FullOnly(t)
			}

			redistest.Run(t, func(f *redistest.Fixture) {
				putSessions(f, keys, "1", 60_000)
				require.Equal(f.T, strconv.Itoa(keys), f.Connect().Call("EVAL", "local n = 0 "+loop+" return n", "0"))
				require.Less(f.T, f.Reads.Load(), int64(100))
			})
		})
	}
}

func TestListedKeys_AreNotReadForDeletion(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		putSessions(f, 2000, redistest.Blob(1<<10), 0)

		const script = "local keys = redis.call('keys', 'session:*') redis.call('type', keys[1]) " +
			"for _, key in ipairs(keys) do redis.call('del', key) end"
		require.Equal(f.T, "nil", f.Connect().Call("EVAL", script, "0"))
		require.Less(f.T, f.BytesRead.Load(), int64(100<<10))
	})
}

func TestListedKeys_AreValidated(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		putSessions(f, 100, "1", 0)
		f.BeforeNextCommit(func() { f.Write(executor.PutOp("session:00099", "7", 0)) })

		const script = "local n = 0 for _, key in ipairs(redis.call('keys', 'session:*')) do n = n + redis.call('get', key) end " +
			"return redis.call('incrby', 'sum', n)"
		require.Equal(f.T, "106", f.Connect().Call("EVAL", script, "0"))
	})
}

// The script reads one key of each page, so nearly all that is prefetched goes unused.
func TestListedKeys_PrefetchIsBounded(t *testing.T) {
	testsize.FullOnly(t)
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		putSessions(f, 8000, redistest.Blob(8<<10), 0)

		const script = "local n, at = 0, '0' repeat local page = redis.call('scan', at) at = page[1] " +
			"n = n + redis.call('strlen', page[2][1]) until at == '0' return n"
		require.Equal(f.T, strconv.Itoa(8*8<<10), f.Connect().Call("EVAL", startTrial+script, "0"))
		require.Less(f.T, f.BytesRead.Load(), int64(16<<20))
	})
}
