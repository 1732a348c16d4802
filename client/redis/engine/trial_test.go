package engine_test

import (
	"fmt"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
)

// startTrial is Lua after which the next undeclared key starts a trial.
const startTrial = "for i = 1, 16 do redis.call('get', 'unused' .. i) end "

func TestTrial_ReadsUndeclaredKeysTogether(t *testing.T) {
	const sum = "local n = 0 for i = 1, ARGV[1] do n = n + (redis.call('get', 'token' .. i) or 0) end return n"
	const snapshotAndValidation = 2

	for keys, reads := range map[int]int{15: 15, 16: 16, 17: 17, 16 + 512: 17, 16 + 513: 18} {
		redistest.Run(t, func(f *redistest.Fixture) {
			for i := range keys {
				f.Write(engine.PutOp(fmt.Sprint("token", i+1), "1", 0))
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
				f.Write(engine.PutOp("present", "1", 0))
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
		f.BeforeNextCommit(func() { f.Write(engine.PutOp("counter", "7", 0)) })
		require.Equal(f.T, "8", f.Connect().Call("EVAL", startTrial+"return redis.call('incr', 'counter')", "0"))
	})
}
