package redis

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// incrementScript returns a script that increments the keys, and returns the last sum.
func incrementScript(keys ...string) string {
	return fmt.Sprintf(`EVAL "local n; for _, k in ipairs(KEYS) do n = redis.call('incr', k) end; return n" %d %s`,
		len(keys), strings.Join(keys, " "))
}

// waitForPrimary fails as a request does during an outage.
func waitForPrimary(ctx context.Context) error {
	_ = wake.Sleep(ctx, testTimeout)
	return problem.Errorf(problem.NoPrimary, "no primary")
}

// rejectHugeWrite fails as a full map does if t writes the key "huge".
func rejectHugeWrite(t *kv.Txn) error {
	if t.Writes() && strings.Contains(string(kv.AppendTxn(nil, t)), "huge") {
		return problem.Errorf(problem.OutOfMemory, "map is full")
	}
	return nil
}

// inOneGroup sends each command on its own connection while the queue is busy, and returns the replies.
func (f *fixture) inOneGroup(commands ...string) []string {
	f.latency = time.Millisecond
	first := f.connect().doAsync("TTL unrelated")
	var pending []<-chan string
	for _, command := range commands {
		synctest.Wait()
		pending = append(pending, f.connect().doAsync(command))
	}

	<-first
	var replies []string
	for _, r := range pending {
		replies = append(replies, <-r)
	}
	return replies
}

func TestGroup_CommitsProgramsTogether(t *testing.T) {
	withFixture(t, func(f *fixture) {
		replies := f.inOneGroup(incrementScript("a"), incrementScript("b"), incrementScript("b", "a"), "STRLEN a")
		require.Equal(f.t, []string{"1", "1", "2", "1"}, replies)
		require.EqualValues(f.t, 1, f.commits.Load())
	})
}

// The reader and the second writer depend on the first one, so all three run again. The program on another key does not.
func TestGroup_RepeatsOnlyDependentPrograms(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.beforeNextCommit(func() { f.write(putOp("a", "100", 0)) })
		replies := f.inOneGroup(incrementScript("a", "b"), incrementScript("other"), "GETEX a", incrementScript("c", "b"))
		require.Equal(f.t, []string{"1", "1", `"101"`, "2"}, replies)
		require.Equal(f.t, `["101" "2" "1" "1"]`, f.connect().do("MGET a b c other"))
		require.EqualValues(f.t, 2, f.commits.Load())
	})
}

// The group's first program only reads, so it gets its reply before the commit. Its connection then closes.
func TestGroup_OutlivesFirstConnection(t *testing.T) {
	withFixture(t, func(f *fixture) {
		require.Equal(f.t, []string{"-2", "1"}, f.inOneGroup("TTL a\r\nQUIT", incrementScript("b")))
	})
}

func TestGroup_DoesNotLoseConcurrentTouch(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.write(putOp("a", "", 10_000))
		f.beforeNextCommit(func() { f.write(touchOp("a", 90_000)) })
		c := f.connect()
		require.Equal(f.t, "0", c.do("EXPIRE a 50 GT"))
		require.Equal(f.t, "90", c.do("TTL a"))
	})
}

// The write has not been committed when the transaction runs, so the watched key's revision is still the same.
func TestGroup_AbortsWatchAfterEarlierProgramsWrite(t *testing.T) {
	withFixture(t, func(f *fixture) {
		require.Equal(f.t, "OK; 1; OK; QUEUED; nil", f.connect().do("WATCH a", "INCR a", "MULTI", "SET a 5", "EXEC"))
	})
}

// The two keys are always equal, but the script reads them at different times.
func TestGroup_ValidatesReadsOfUndeclaredKeys(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(context.Context, *kv.Txn) error {
			n := strconv.FormatInt(f.reads.Load(), 10)
			f.write(putOp("a", n, 0), putOp("b", n, 0))
			return nil
		}
		require.Equal(f.t, `["4" "4"]`, f.connect().do(`EVAL "return {redis.call('get', 'a'), redis.call('get', 'b')}" 1 a`))
	})
}

// A key changes all the time. Reading it needs no validation, whatever the group's other programs read later.
func TestGroup_ServesReaderFromSnapshot(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(context.Context, *kv.Txn) error {
			f.write(putOp("hot", "abc", 0))
			return nil
		}
		replies := f.inOneGroup("STRLEN hot", `EVAL "return redis.call('incr', 'undeclared')" 0`)
		require.Equal(f.t, []string{"3", "1"}, replies)
		require.EqualValues(f.t, 3, f.reads.Load(), "two groups and the undeclared key")
	})
}

func TestGroup_IsolatesRejectedProgram(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(_ context.Context, t *kv.Txn) error { return rejectHugeWrite(t) }
		replies := f.inOneGroup(incrementScript("a"), incrementScript("huge", "a"), "GETEX huge", incrementScript("a"))
		require.Equal(f.t, []string{"1", "-OOM map is full", "nil", "2"}, replies)
		require.Equal(f.t, "3; -OOM map is full; 4", f.connect().do("INCR a", "INCR huge", "INCR a"))
	})
}

// Together, the programs exceed what one transaction may read or write.
func TestGroup_SplitsLargePrograms(t *testing.T) {
	withFixture(t, func(f *fixture) {
		var commands []string
		for i := range 8 {
			f.write(putOp(strconv.Itoa(i), strings.Repeat("v", kv.MaxValue), 0))
			commands = append(commands, fmt.Sprintf(`EVAL "return redis.call('setnx', KEYS[2], redis.call('get', KEYS[1]))" 2 %d copy%[1]d`, i))
		}
		require.Equal(f.t, strings.Fields("1 1 1 1 1 1 1 1"), f.inOneGroup(commands...))
		require.Contains(f.t, f.connect().do("MGET 0 1 2 3 4 5 6 7"), "-LIMIT ")
	})
}

func TestQueue_CountsWaitTowardTimeout(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(ctx context.Context, _ *kv.Txn) error { return waitForPrimary(ctx) }
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				start := time.Now()
				require.Equal(f.t, "-UNAVAILABLE no primary", f.connect().do("GETDEL a"))
				require.WithinRange(f.t, time.Now(), start.Add(testTimeout), start.Add(testTimeout+2*retryDelay))
			})
			time.Sleep(3 * time.Second)
		}
		wg.Wait()
	})
}

// A client of another protocol ignores reservations, and changes the key before every commit.
func TestQueue_FailsOnlyStarvedProgram(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.latency = 20 * time.Millisecond
		f.intercept = func(context.Context, *kv.Txn) error {
			f.write(putOp("hot", "0", 0))
			return nil
		}
		starved := f.connect().doAsync(incrementScript("hot"))

		time.Sleep(time.Second)
		start := time.Now()
		require.Equal(f.t, "1", f.connect().do(incrementScript("other")))
		require.Less(f.t, time.Since(start), 200*time.Millisecond)
		require.Equal(f.t, "-"+errContended.Error(), <-starved)
	})
}

// The second program shares a key with one that another protocol's client starves, so they form a unit.
func TestQueue_SeparatesBystanderFromStarvedProgram(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(context.Context, *kv.Txn) error {
			f.write(putOp("hot", "0", 0))
			return nil
		}
		replies := f.inOneGroup(incrementScript("hot", "shared"), incrementScript("shared"))
		require.Equal(f.t, []string{"-" + errContended.Error(), "1"}, replies)
	})
}

// Four proxies compete, one of them from farther away. Two of them use the keys in opposite orders.
func TestReservations_PreventStarvationAndDeadlock(t *testing.T) {
	const rounds, clients = 20, 3
	withFixture(t, func(f *fixture) {
		commands := []string{incrementScript("a", "b"), incrementScript("b", "a"), "INCR a", incrementScript("a", "b")}
		latencies := []time.Duration{200 * time.Microsecond, 300 * time.Microsecond, 100 * time.Microsecond, 2200 * time.Microsecond}

		var wg sync.WaitGroup
		for i, command := range commands {
			p := f.addProxy(latencies[i])
			for range clients {
				wg.Go(func() {
					c := p.connect()
					for range rounds * int(latencies[3]/latencies[i]) {
						start := time.Now()
						require.NotContains(f.t, c.do(command), "-")
						require.Less(f.t, time.Since(start), 100*time.Millisecond)
					}
				})
			}
		}
		wg.Wait()

		require.Equal(f.t, fmt.Sprintf(`["%d" "%d"]`, rounds*clients*(11+7+22+1), rounds*clients*(11+7+1)), f.connect().do("MGET a b"))
		require.Zero(f.t, f.reservations())
	})
}

// The reservation's proxy has died. Only Redis writes to that key wait, and only until it expires.
func TestReservation_DelaysOnlyWritesToItsKey(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.write(putOp(reservationKey("hot", "0"), "", reservationTTL.Milliseconds()), putOp(reservationKey("other", "0"), "", 0))
		start := time.Now()
		simple, script := f.connect().doAsync("INCR hot"), f.connect().doAsync(incrementScript("hot"), incrementScript("next"))

		time.Sleep(reservationTTL / 2)
		require.Equal(f.t, "1; nil; nil", f.connect().do(incrementScript("other"), "GETEX hot", "GET next"))
		require.InDelta(f.t, reservationTTL/2, time.Since(start), float64(2*retryDelay))

		require.Contains(f.t, []string{"1 2; 1", "2 1; 1"}, <-simple+" "+<-script)
		require.InDelta(f.t, reservationTTL, time.Since(start), float64(5*retryDelay))
		require.Zero(f.t, f.reservations()-1, "only the permanent key remains")
	})
}

// A script that no longer writes when its turn comes, such as a limiter at its limit, must not leave its reservation behind.
func TestReservation_IsReleasedWithoutWrite(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && f.reservations() == 0 {
				f.write(kv.Op{Kind: kv.OpPut, Key: "n", Increment: true, Value: "1"})
			}
			return nil
		}
		reply := f.connect().do(`EVAL "if redis.call('get', KEYS[1]) ~= '2' then return redis.call('incr', KEYS[1]) end" 1 n`)
		require.Equal(f.t, "nil", reply)
		require.EqualValues(f.t, 3, f.commits.Load())
		require.Zero(f.t, f.reservations())
	})
}

// A program that runs singly must still reserve a contended key that it has not declared.
func TestReservation_CoversUndeclaredKeyAfterRejection(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(_ context.Context, t *kv.Txn) error {
			if f.reservations() == 0 {
				f.write(putOp("hot", "0", 0))
			}
			return rejectHugeWrite(t)
		}
		replies := f.inOneGroup(`EVAL "return redis.call('incr', 'hot')" 0`, incrementScript("huge"))
		require.Equal(f.t, []string{"1", "-OOM map is full"}, replies)
	})
}

// The cluster rejects another program's write while a job waits for its turn. The job must still be able to reserve.
func TestReservation_SurvivesOtherProgramsRejection(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.write(putOp(reservationKey("hot", "0"), "", reservationTTL.Milliseconds()))
		f.intercept = func(_ context.Context, t *kv.Txn) error {
			if f.reservations() == 0 {
				f.write(putOp("hot", "0", 0))
			}
			return rejectHugeWrite(t)
		}
		require.Equal(f.t, []string{"1", "-OOM map is full"}, f.inOneGroup(incrementScript("hot"), incrementScript("huge")))
	})
}

func TestReservation_StopsCommitInFlight(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.beforeNextCommit(func() { f.write(putOp(reservationKey("hot", "0"), "", reservationTTL.Milliseconds())) })
		start := time.Now()
		require.Equal(f.t, "1", f.connect().do(incrementScript("hot")))
		require.GreaterOrEqual(f.t, time.Since(start), reservationTTL)
	})
}

// A younger job commits with the one that has reserved its key, or a hot key would get one commit for each job.
func TestReservation_IsSharedWithinGroup(t *testing.T) {
	withFixture(t, func(f *fixture) {
		var younger <-chan string
		f.intercept = func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && f.reservations() == 0 {
				f.write(putOp("hot", "0", 0))
				if f.commits.Load() == 2 { // This commit will reserve the key.
					younger = f.connect().doAsync(incrementScript("hot"))
					synctest.Wait()
				}
			}
			return nil
		}

		require.Equal(f.t, "1", f.connect().do(incrementScript("hot")))
		require.Equal(f.t, "2", <-younger)
		require.EqualValues(f.t, 3, f.commits.Load())
	})
}

// Simple commands keep changing some of the transaction's keys, and never the same ones.
func TestReservation_LetsWideTransactionCommit(t *testing.T) {
	const keys = 500
	withFixture(t, func(f *fixture) {
		f.latency = time.Millisecond
		commands := []string{"MULTI"}
		for i := range keys {
			commands = append(commands, fmt.Sprint("INCR ", i))
		}
		wide := f.connect().doAsync(append(commands, "EXEC")...)

		start := time.Now()
		other := f.addProxy(100 * time.Microsecond).connect()
		for i := 0; len(wide) == 0; i++ {
			require.NotContains(f.t, other.do(fmt.Sprint("INCR ", i%keys)), "-")
			require.Less(f.t, time.Since(start), 100*time.Millisecond)
		}
		require.NotContains(f.t, <-wide, "-")
		require.Zero(f.t, f.reservations())
	})
}

// The map is too full for a reservation, but the script does not grow it.
func TestReservation_DoesNotFailProgramOnFullMap(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && len(t.Then[0].Txn.Else) > 0 {
				return problem.Errorf(problem.OutOfMemory, "map is full")
			}
			if f.commits.Load() < 5 {
				f.write(putOp("hot", "0", 0))
			}
			return nil
		}
		require.Equal(f.t, "1", f.connect().do(incrementScript("hot")))
	})
}

func TestProgram_KeepsDeadlineThatItStoresAgain(t *testing.T) {
	for _, script := range []string{
		"redis.call('set', 'a', 1, 'px', redis.call('pttl', 'a'))",
		"redis.call('set', 'a', 1, 'pxat', redis.call('pexpiretime', 'a'))",
		"redis.call('pexpire', 'a', redis.call('pttl', 'a'))",
	} {
		withFixture(t, func(f *fixture) {
			f.write(putOp("a", "1", 5000))
			f.latency = 250 * time.Millisecond
			c := f.connect()
			require.Equal(f.t, "nil", c.call("EVAL", script, "1", "a"))

			f.latency = 0
			require.Equal(f.t, `4000; "1"`, c.do("PTTL a", "GET a"), script)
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
		withFixture(t, func(f *fixture) {
			for key := range strings.FieldsSeq(keys) {
				f.write(putOp(key, strings.Repeat("v", 1<<20), 0))
			}
			require.Equal(f.t, "OK; QUEUED; ["+want+"]", f.connect().do("MULTI", command, "EXEC"))
			require.Less(f.t, f.bytesRead.Load(), int64(10<<10), command)
		})
	}
}

// The key is deleted between the read of its existence and that of its value.
func TestProgram_ValidatesValueThatItReadLater(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.write(putOp("a", "1", 0))
		f.intercept = func(context.Context, *kv.Txn) error {
			if f.reads.Load() == 3 {
				f.write(kv.Op{Kind: kv.OpDelete, Key: "a"})
			}
			return nil
		}
		require.Equal(f.t, "[0 nil]", f.connect().do(`EVAL "return {redis.call('exists', 'a'), redis.call('get', 'a')}" 0`))
	})
}

func TestPipeline_ReadsValuesOnce(t *testing.T) {
	const count, size = 600, 20 << 10
	withFixture(t, func(f *fixture) {
		var commands []string
		for i := range count {
			f.write(putOp(strconv.Itoa(i), strings.Repeat("v", size), 0))
			commands = append(commands, fmt.Sprint("GETEX ", i))
		}
		require.NotContains(f.t, f.connect().do(commands...), "-")
		require.InEpsilon(f.t, count*size, f.bytesRead.Load(), 0.1)
	})
}

func TestQueue_LetsJobsPassBulkTransactions(t *testing.T) {
	const groupTime = 4 * time.Millisecond
	withFixture(t, func(f *fixture) {
		f.latency = groupTime / 4
		for i := range 8 {
			f.connect().send("MULTI\n" + encode("SET", strconv.Itoa(i), strings.Repeat("v", maxGroupWrites)) + "EXEC\n")
		}
		synctest.Wait()

		start := time.Now()
		require.Equal(f.t, "1", f.connect().do(incrementScript("a")))
		require.Less(f.t, time.Since(start), 4*groupTime)
	})
}
