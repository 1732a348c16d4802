package rounds_test

import (
	"context"
	"fmt"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
)

// strlenScript, followed by a key, is a reader that joins the writers' rounds.
const strlenScript = `EVAL_RO "return redis.call('strlen', KEYS[1])" 1 `

// rejectHugeWrite fails as a full map does if t writes the key "huge".
func rejectHugeWrite(t *kv.Txn) error {
	if t.Writes() && strings.Contains(string(kv.AppendTxn(nil, t)), "huge") {
		return problem.Errorf(problem.OutOfMemory, "map is full")
	}
	return nil
}

// inOneRound sends each command on its own connection while the committer is busy, and returns the replies.
func inOneRound(f *redistest.Fixture, commands ...string) []string {
	f.SetLatency(time.Millisecond)
	first := f.Connect().DoAsync("EVAL_RO return 1 unrelated")
	var pending []<-chan string
	for _, command := range commands {
		synctest.Wait()
		pending = append(pending, f.Connect().DoAsync(command))
	}

	<-first
	var replies []string
	for _, r := range pending {
		replies = append(replies, <-r)
	}
	return replies
}

func TestRound_CommitsProgramsTogether(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		replies := inOneRound(f, redistest.IncrementScript("a"), redistest.IncrementScript("b"), redistest.IncrementScript("b", "a"), strlenScript+"a")
		require.Equal(f.T, []string{"1", "1", "2", "1"}, replies)
		require.EqualValues(f.T, 1, f.Commits.Load())
	})
}

// The reader and the second writer depend on the first one, so all three run again. The program on another key does not.
func TestRound_RepeatsOnlyDependentPrograms(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.BeforeNextCommit(func() { f.Write(executor.PutOp("a", "100", 0)) })
		replies := inOneRound(f, redistest.IncrementScript("a", "b"), redistest.IncrementScript("other"), "GETEX a", redistest.IncrementScript("c", "b"))
		require.Equal(f.T, []string{"1", "1", `"101"`, "2"}, replies)
		require.Equal(f.T, `["101" "2" "1" "1"]`, f.Connect().Do("MGET a b c other"))
		require.EqualValues(f.T, 2, f.Commits.Load())
	})
}

// The round's first program only reads, so it gets its reply before the commit. Its connection then closes.
func TestRound_OutlivesFirstConnection(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		require.Equal(f.T, []string{"-2", "1"}, inOneRound(f, `EVAL_RO "return redis.call('ttl', KEYS[1])" 1 a`+"\r\nQUIT", redistest.IncrementScript("b")))
	})
}

func TestRound_DoesNotLoseConcurrentTouch(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("a", "", 10_000))
		f.BeforeNextCommit(func() { f.Write(executor.TouchOp("a", 90_000)) })
		c := f.Connect()
		require.Equal(f.T, "0", c.Do("EXPIRE a 50 GT"))
		require.Equal(f.T, "90", c.Do("TTL a"))
	})
}

// The write has not been committed when the transaction runs, so the watched key's revision is still the same.
func TestRound_AbortsWatchAfterEarlierProgramsWrite(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		require.Equal(f.T, "OK; 1; OK; QUEUED; nil", f.Connect().Do("WATCH a", "INCR a", "MULTI", "SET a 5", "EXEC"))
	})
}

// The two keys are always equal, but the script reads them at different times.
func TestRound_ValidatesReadsOfUndeclaredKeys(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Intercept(func(context.Context, *kv.Txn) error {
			n := strconv.FormatInt(f.Reads.Load(), 10)
			f.Write(executor.PutOp("a", n, 0), executor.PutOp("b", n, 0))
			return nil
		})
		require.Equal(f.T, `["4" "4"]`, f.Connect().Do(`EVAL "return {redis.call('get', 'a'), redis.call('get', 'b')}" 1 a`))
	})
}

// A key changes all the time. Reading it needs no validation, whatever the round's other programs read later.
func TestRound_ServesReaderFromSnapshot(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Intercept(func(context.Context, *kv.Txn) error {
			f.Write(executor.PutOp("hot", "abc", 0))
			return nil
		})
		replies := inOneRound(f, strlenScript+"hot", `EVAL "return redis.call('incr', 'undeclared')" 0`)
		require.Equal(f.T, []string{"3", "1"}, replies)
		require.EqualValues(f.T, 3, f.Reads.Load(), "two rounds and the undeclared key")
	})
}

func TestRound_IsolatesRejectedProgram(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Intercept(func(_ context.Context, t *kv.Txn) error { return rejectHugeWrite(t) })
		replies := inOneRound(f, redistest.IncrementScript("a"), redistest.IncrementScript("huge", "a"), "GETEX huge", redistest.IncrementScript("a"))
		require.Equal(f.T, []string{"1", "-OOM map is full", "nil", "2"}, replies)
		require.Equal(f.T, "3; -OOM map is full; 4", f.Connect().Do("INCR a", "INCR huge", "INCR a"))
	})
}

// Together, the programs exceed what one transaction may read or write.
func TestRound_SplitsLargePrograms(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		var commands []string
		for i := range 8 {
			f.Write(executor.PutOp(strconv.Itoa(i), strings.Repeat("v", kv.MaxValue), 0))
			commands = append(commands, fmt.Sprintf(`EVAL "return redis.call('setnx', KEYS[2], redis.call('get', KEYS[1]))" 2 %d copy%[1]d`, i))
		}
		require.Equal(f.T, strings.Fields("1 1 1 1 1 1 1 1"), inOneRound(f, commands...))
	})
}

// A client of another protocol ignores intents, and changes the key before every commit.
func TestCommitter_FailsOnlyStarvedProgram(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.SetLatency(20 * time.Millisecond)
		f.Intercept(func(context.Context, *kv.Txn) error {
			f.Write(executor.PutOp("hot", "0", 0))
			return nil
		})
		starved := f.Connect().DoAsync(redistest.IncrementScript("hot"))

		time.Sleep(time.Second)
		start := time.Now()
		require.Equal(f.T, "1", f.Connect().Do(redistest.IncrementScript("other")))
		require.Less(f.T, time.Since(start), 200*time.Millisecond)
		require.Equal(f.T, "-"+rounds.ErrContended.Error(), <-starved)
	})
}

// The second program shares a key with one that another protocol's client starves, so they form a commit unit.
func TestCommitter_SeparatesBystanderFromStarvedProgram(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Intercept(func(context.Context, *kv.Txn) error {
			f.Write(executor.PutOp("hot", "0", 0))
			return nil
		})
		replies := inOneRound(f, redistest.IncrementScript("hot", "shared"), redistest.IncrementScript("shared"))
		require.Equal(f.T, []string{"-" + rounds.ErrContended.Error(), "1"}, replies)
	})
}

// Four proxies compete, one of them from farther away. Two of them use the keys in opposite orders.
func TestIntents_PreventStarvationAndDeadlock(t *testing.T) {
	const rounds, clients = 20, 3
	redistest.Run(t, func(f *redistest.Fixture) {
		commands := []string{redistest.IncrementScript("a", "b"), redistest.IncrementScript("b", "a"), "INCR a", redistest.IncrementScript("a", "b")}
		latencies := []time.Duration{200 * time.Microsecond, 300 * time.Microsecond, 100 * time.Microsecond, 2200 * time.Microsecond}

		var wg sync.WaitGroup
		for i, command := range commands {
			p := f.AddProxy(latencies[i])
			for range clients {
				wg.Go(func() {
					c := p.Connect()
					for range rounds * int(latencies[3]/latencies[i]) {
						start := time.Now()
						require.NotContains(f.T, c.Do(command), "-")
						require.Less(f.T, time.Since(start), 100*time.Millisecond)
					}
				})
			}
		}
		wg.Wait()

		require.Equal(f.T, fmt.Sprintf(`["%d" "%d"]`, rounds*clients*(11+7+22+1), rounds*clients*(11+7+1)), f.Connect().Do("MGET a b"))
		require.Zero(f.T, intents(f))
	})
}

// The intent's proxy has died. Only Redis writes to that key wait, and only until it expires.
func TestIntent_DelaysOnlyWritesToItsKey(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp(rounds.IntentKey("hot", "0"), "", rounds.IntentTTL.Milliseconds()),
			executor.PutOp(rounds.IntentKey("other", "0"), "", 0))
		start := time.Now()
		simple, script := f.Connect().DoAsync("INCR hot"), f.Connect().DoAsync(redistest.IncrementScript("hot"), redistest.IncrementScript("next"))

		time.Sleep(rounds.IntentTTL / 2)
		require.Equal(f.T, "1; nil; nil", f.Connect().Do(redistest.IncrementScript("other"), "GETEX hot", "GET next"))
		require.InDelta(f.T, rounds.IntentTTL/2, time.Since(start), float64(2*rounds.RetryDelay))

		require.Contains(f.T, []string{"1 2; 1", "2 1; 1"}, <-simple+" "+<-script)
		require.InDelta(f.T, rounds.IntentTTL, time.Since(start), float64(5*rounds.RetryDelay))
		require.Zero(f.T, intents(f)-1, "only the permanent key remains")
	})
}

// A script that no longer writes when its turn comes, such as a limiter at its limit, must not leave its intent behind.
func TestIntent_IsReleasedWithoutWrite(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && intents(f) == 0 {
				f.Write(kv.Op{Kind: kv.OpPut, Key: "n", Increment: true, Value: "1"})
			}
			return nil
		})
		reply := f.Connect().Do(`EVAL "if redis.call('get', KEYS[1]) ~= '1' then return redis.call('incr', KEYS[1]) end" 1 n`)
		require.Equal(f.T, "nil", reply)
		require.EqualValues(f.T, 2, f.Commits.Load())
		require.Zero(f.T, intents(f))
	})
}

// A program that runs singly must still place an intent on a contended key that it has not declared.
func TestIntent_CoversUndeclaredKeyAfterRejection(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if intents(f) == 0 {
				f.Write(executor.PutOp("hot", "0", 0))
			}
			return rejectHugeWrite(t)
		})
		replies := inOneRound(f, `EVAL "return redis.call('incr', 'hot')" 0`, redistest.IncrementScript("huge"))
		require.Equal(f.T, []string{"1", "-OOM map is full"}, replies)
	})
}

// The cluster rejects another program's write while a batch waits for its turn. The batch must still be able to place intents.
func TestIntent_SurvivesOtherProgramsRejection(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp(rounds.IntentKey("hot", "0"), "", rounds.IntentTTL.Milliseconds()))
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if intents(f) == 0 {
				f.Write(executor.PutOp("hot", "0", 0))
			}
			return rejectHugeWrite(t)
		})
		require.Equal(f.T, []string{"1", "-OOM map is full"}, inOneRound(f, redistest.IncrementScript("hot"), redistest.IncrementScript("huge")))
	})
}

func TestIntent_StopsCommitInFlight(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.BeforeNextCommit(func() {
			f.Write(executor.PutOp(rounds.IntentKey("hot", "0"), "", rounds.IntentTTL.Milliseconds()))
		})
		start := time.Now()
		require.Equal(f.T, "1", f.Connect().Do(redistest.IncrementScript("hot")))
		require.GreaterOrEqual(f.T, time.Since(start), rounds.IntentTTL)
	})
}

// A younger batch commits with the one that has an intent on its key, or a hot key would get one commit for each batch.
func TestIntent_IsSharedWithinRound(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		var younger <-chan string
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && intents(f) == 0 {
				f.Write(executor.PutOp("hot", "0", 0))
				if f.Commits.Load() == 1 { // This commit will place the intent.
					younger = f.Connect().DoAsync(redistest.IncrementScript("hot"))
					synctest.Wait()
				}
			}
			return nil
		})

		require.Equal(f.T, "1", f.Connect().Do(redistest.IncrementScript("hot")))
		require.Equal(f.T, "2", <-younger)
		require.EqualValues(f.T, 2, f.Commits.Load())
	})
}

// Simple commands keep changing some of the transaction's keys, and never the same ones.
func TestIntent_LetsWideTransactionCommit(t *testing.T) {
	const keys = 500
	redistest.Run(t, func(f *redistest.Fixture) {
		f.SetLatency(time.Millisecond)
		commands := []string{"MULTI"}
		for i := range keys {
			commands = append(commands, fmt.Sprint("INCR ", i))
		}
		wide := f.Connect().DoAsync(append(commands, "EXEC")...)

		start := time.Now()
		other := f.AddProxy(100 * time.Microsecond).Connect()
		for i := 0; len(wide) == 0; i++ {
			require.NotContains(f.T, other.Do(fmt.Sprint("INCR ", i%keys)), "-")
			require.Less(f.T, time.Since(start), 100*time.Millisecond)
		}
		require.NotContains(f.T, <-wide, "-")
		require.Zero(f.T, intents(f))
	})
}

// The map is too full for an intent, but the script does not grow it.
func TestIntent_DoesNotFailProgramOnFullMap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && len(t.Else) > 0 {
				return problem.Errorf(problem.OutOfMemory, "map is full")
			}
			if f.Commits.Load() < 5 {
				f.Write(executor.PutOp("hot", "0", 0))
			}
			return nil
		})
		require.Equal(f.T, "1", f.Connect().Do(redistest.IncrementScript("hot")))
	})
}

func TestProgram_KeepsDeadlineThatItStoresAgain(t *testing.T) {
	for _, script := range []string{
		"redis.call('set', 'a', 1, 'px', redis.call('pttl', 'a'))",
		"redis.call('set', 'a', 1, 'pxat', redis.call('pexpiretime', 'a'))",
		"redis.call('pexpire', 'a', redis.call('pttl', 'a'))",
	} {
		redistest.RunUnmixed(t, func(f *redistest.Fixture) {
			f.Write(executor.PutOp("a", "1", 5000))
			f.SetLatency(250 * time.Millisecond)
			c := f.Connect()
			require.Equal(f.T, "nil", c.Call("EVAL", script, "1", "a"))

			f.SetLatency(0)
			require.Equal(f.T, `4000; "1"`, c.Do("PTTL a", "GET a"), script)
		})
	}
}

// Together, the values exceed what one transaction may read.
func TestProgram_ReadsOnlyValuesThatItNeeds(t *testing.T) {
	const keys = "a b c d e f g h i"
	for command, want := range map[string]string{
		"DEL " + keys:        "9",
		"TOUCH " + keys:      "9",
		"SET a 1 XX KEEPTTL": "OK",
		"EXPIRE a 5":         "1",
		`EVAL "return redis.call('del', unpack(KEYS))" 9 ` + keys: "9",
		`EVAL "return redis.call('del', unpack(ARGV))" 0 ` + keys: "9",
	} {
		redistest.Run(t, func(f *redistest.Fixture) {
			for key := range strings.FieldsSeq(keys) {
				f.Write(executor.PutOp(key, strings.Repeat("v", 1<<20), 0))
			}
			require.Equal(f.T, "OK; QUEUED; ["+want+"]", f.Connect().Do("MULTI", command, "EXEC"))
			require.Less(f.T, f.BytesRead.Load(), int64(10<<10), command)
		})
	}
}

// The key is deleted between the read of its existence and that of its value.
func TestProgram_ValidatesValueThatItReadLater(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("a", "1", 0))
		f.Intercept(func(context.Context, *kv.Txn) error {
			if f.Reads.Load() == 3 {
				f.Write(kv.Op{Kind: kv.OpDelete, Key: "a"})
			}
			return nil
		})
		require.Equal(f.T, "[0 nil]", f.Connect().Do(`EVAL "return {redis.call('exists', 'a'), redis.call('get', 'a')}" 0`))
	})
}

func TestPipeline_ReadsValuesOnce(t *testing.T) {
	const count, size = 600, 20 << 10
	redistest.Run(t, func(f *redistest.Fixture) {
		var commands []string
		for i := range count {
			f.Write(executor.PutOp(strconv.Itoa(i), strings.Repeat("v", size), 0))
			commands = append(commands, fmt.Sprint("GETEX ", i))
		}
		require.NotContains(f.T, f.Connect().Do(commands...), "-")
		require.InEpsilon(f.T, count*size, f.BytesRead.Load(), 0.1)
	})
}

func TestCommitter_LetsOthersPassBulkTransactions(t *testing.T) {
	const roundTime = 4 * time.Millisecond
	redistest.Run(t, func(f *redistest.Fixture) {
		f.SetLatency(roundTime / 4)
		for i := range 8 {
			f.Connect().Send("MULTI\n" + redistest.Encode("SET", strconv.Itoa(i), strings.Repeat("v", rounds.MaxRoundWrites)) + "EXEC\n")
		}
		synctest.Wait()

		start := time.Now()
		require.Equal(f.T, "1", f.Connect().Do(redistest.IncrementScript("a")))
		require.Less(f.T, time.Since(start), 4*roundTime)
	})
}

// intents returns the number of intents in the map default.
func intents(f *redistest.Fixture) int {
	res, err := f.Map.Txn(f.T.Context(), &kv.Txn{Then: []kv.Op{rounds.ListIntentsOp()}})
	require.NoError(f.T, err)
	return res.Op(0).Count
}

// A program has one conflict before an outage, and one after it.
func TestOutage_DoesNotCountAsContention(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		var commits atomic.Int64 // Renewals of the intent arrive during the outage.
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if !t.Writes() {
				return nil
			}
			if commit := commits.Add(1); commit <= 2 {
				time.Sleep(time.Duration(commit-1) * 15 * time.Second)
				f.Write(executor.PutOp("a", strconv.FormatInt(commit, 10), 0))
			}
			return nil
		})
		require.Equal(f.T, "2", f.Connect().Do("APPEND a x"))
	})
}

// The first command starts the committer on its own goroutine, and must run again. Its next round includes a slow commit.
func TestRound_DoesNotDelayConnectionThatStartedIt(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.SetLatency(time.Millisecond)
		f.Intercept(func(_ context.Context, txn *kv.Txn) error {
			f.Write(executor.PutOp("hot", "", 0))
			if txn.Writes() {
				time.Sleep(5 * time.Second)
			}
			return nil
		})

		start := time.Now()
		first := f.Connect().DoAsync("PERSIST hot")
		synctest.Wait()
		slow := f.Connect().DoAsync("HSET h f v")

		<-first
		waited := time.Since(start)
		<-slow
		require.Less(f.T, waited, time.Second)
	})
}

// An idle goroutine keeps its stack, and each garbage collection only halves it.
func TestRound_LeavesNoScriptStackWithConnection(t *testing.T) {
	const connections = 16
	const recursion = `EVAL "local function f(n) if n == 0 then return 0 end return 1 + f(n-1) end return f(4000)" 0`
	stackBytes := func() int64 {
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.StackInuse)
	}

	// New goroutines start with the average stack size at the last collection, so none may run during the recursion.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	runtime.GC()

	redistest.Run(t, func(f *redistest.Fixture) {
		before := stackBytes()
		for range connections {
			require.Equal(f.T, "4000", f.Connect().Do(recursion))
			synctest.Wait()
		}

		runtime.GC() // It frees the stacks of goroutines that have exited.
		require.Less(f.T, stackBytes()-before, int64(connections*256<<10))
	})
}

// A round that has staged pages sends another write after its commit, to discard any that are left.
func TestRound_RepliesBeforeDiscardingStagedPages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		var isCommitted atomic.Bool
		putsRoot := func(op kv.Op) bool { return op.Kind == kv.OpPut && op.Key == "k" }
		f.Intercept(func(_ context.Context, txn *kv.Txn) error {
			if isCommitted.Load() && txn.Writes() {
				time.Sleep(5 * time.Second)
			}
			if slices.ContainsFunc(txn.Then, putsRoot) {
				isCommitted.Store(true)
			}
			return nil
		})

		start := time.Now()
		require.Equal(f.T, "OK", f.Connect().Call("SET", "k", strings.Repeat("x", 4<<20)))
		require.True(f.T, isCommitted.Load())
		require.Less(f.T, time.Since(start), time.Second)
	})
}
