package rounds_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

// A script that exceeds a limit is undone, even if it catches errors. The programs around it are not.
func TestScript_FailsAloneAtLimit(t *testing.T) {
	for name, test := range map[string]struct {
		script string
		want   error
	}{
		"work":       {"while true do pcall(function() while true do end end) end", executor.ErrTooMuchWork},
		"reply":      {"local t = {} for i = 1, 20 do t = {t, t} end return t", executor.ErrProgramTooLarge},
		"slow reply": {"local e, t = {err = string.char(10):rep(1e6)}, {}; for i = 1, 1e4 do t[i] = e end; return t", executor.ErrTooMuchWork},
		"pattern":    {"redis.call('keys', ('a'):rep(2049))", executor.CheckPattern(strings.Repeat("a", 2049))},
		"memory": {"pcall(string.rep, 'a', 1e9)", errors.New(
			"LIMIT the script needs over an eighth of the proxy's --memory: nothing was applied; raise --memory")},
	} {
		t.Run(name, func(t *testing.T) {
			f := redistest.New(t)
			if errors.Is(test.want, executor.ErrTooMuchWork) {
				f.Engine.Rounds().SetMaxSteps(1e7)
			}

			replies := f.Connect().Do("INCR a", `EVAL "redis.call('incr', KEYS[1]); `+test.script+`" 1 a`, "INCR a")
			require.Equal(t, "1; -"+test.want.Error()+"; 2", replies)
		})
	}
}

func TestScript_BudgetExcludesFailover(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Intercept(func(context.Context, *kv.Txn) error {
			time.Sleep(2 * time.Second)
			return nil
		})
		require.Equal(f.T, "1", f.Connect().Do(`EVAL "return redis.call('incr', 'undeclared')" 0`))
	})
}

func TestScript_MayUseMaximumOfUndeclaredKeys(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		require.Equal(f.T, "nil; 10000", f.Connect().Do(`EVAL "for i = 1, 10000 do redis.call('set', 'k' .. i, i) end" 0`, "DBSIZE"))
	})
}

func TestListing_SeesProgramsWrites(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("MSET a 1 b 2", "MULTI", "DEL a", "SET c 3", "SELECT 2", "SET d 4", "SCAN 0", "SELECT 0", "KEYS *")
		require.Equal(f.T, `[1 OK OK OK ["0" ["d"]] OK ["b" "c"]]`, c.Do("EXEC"))
		require.Equal(f.T, `"2"`, c.Do(`EVAL "return redis.call('get', redis.call('keys', 'b*')[1])" 0`))
	})
}

// WordPress flushes a part of its cache like this.
func TestListing_LetsScriptDeleteMatches(t *testing.T) {
	const script = `
		local cursor, deleted = 0, 0
		repeat
			local page = redis.call('SCAN', cursor, 'MATCH', '*:0')
			cursor = tonumber(page[1])
			for _, key in pairs(page[2]) do deleted = deleted + redis.call('del', key) end
		until cursor == 0
		return deleted`

	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		var puts []kv.Op
		for i := range 50_000 {
			puts = append(puts, executor.PutOp(fmt.Sprintf("wp:%d:%d", i, i%10), "", 0))
		}
		f.Write(puts...)

		c := f.Connect()
		require.Equal(f.T, "5000", c.Call("EVAL", script, "0"))
		require.EqualValues(f.T, 2, f.Reads.Load(), "one snapshot before the script turns out to be wide, and one after")
		require.Equal(f.T, "45000", c.Do("DBSIZE"))
	})
}

func TestScript_LimitsReadsUnlessItWrites(t *testing.T) {
	testsize.FullOnly(t)
	// The script stops at a missing key, so a trial cannot predict the others.
	const reader = `EVAL "for i = 1, ARGV[1] do assert(select(2, pcall(redis.call, 'get', 'k' .. i))) end" 0 `
	redistest.Run(t, func(f *redistest.Fixture) {
		for i := range 10001 {
			f.Write(executor.PutOp(fmt.Sprint("k", i+1), "", 0))
		}
		require.Equal(f.T, "nil", f.Connect().Do(reader+"10000"))
		require.Equal(f.T, "1; -"+rounds.ErrTooManyReads.Error()+"; 2", f.Connect().Do("INCR a", reader+"10001", "INCR a"))
	})
}

func beforeEachRequest(f *redistest.Fixture, fn func()) {
	f.BeforeRange(fn)
	f.Intercept(func(context.Context, *kv.Txn) error {
		fn()
		return nil
	})
}

// Before each request of the script, the latest job is replaced by a new one.
func TestScript_ThatOnlyReadsCannotStarve(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		id := 0
		beforeEachRequest(f, func() {
			id++
			f.Write(kv.Op{Kind: kv.OpDelete, Key: fmt.Sprint("job", id-1)},
				executor.PutOp(fmt.Sprint("job", id), fmt.Sprint(id), 60_000), executor.PutOp("latest", fmt.Sprint(id), 0))
		})

		const script = `local id = redis.call('get', KEYS[1]); return redis.call('get', 'job' .. id) == id`
		require.Equal(f.T, "1", f.Connect().Call("EVAL", script, "1", "latest"))
		require.Zero(f.T, f.Commits.Load())
	})
}

// The only key is renamed before every request, so the script fails validation and then reads at its snapshot's revision.
func TestScript_PinnedReaderListsItsSnapshot(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		name := 0
		beforeEachRequest(f, func() {
			f.Write(kv.Op{Kind: kv.OpDelete, Key: fmt.Sprint("k:", name)}, executor.PutOp(fmt.Sprint("k:", name+1), "v", 0))
			name++
		})

		require.Equal(f.T, `"v"`, f.Connect().Call("EVAL", `return redis.call('get', redis.call('keys', 'k:*')[1])`, "0"))
	})
}
