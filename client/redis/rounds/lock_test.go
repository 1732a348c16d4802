package rounds_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

// wideIncrement increments the key "n" under the write lock.
const wideIncrement = `EVAL "` + widen + `return redis.call('incr', 'n')" 0`

// Another committer's attempt to take the lock can be in flight when a program is penalized.
func TestDeferLock_KeepsLongerPause(t *testing.T) {
	var e rounds.Runner
	e.DeferLock(0)
	require.True(t, e.MayLock())

	e.DeferLock(time.Hour)
	e.DeferLock(0)
	require.False(t, e.MayLock())
}

// The holder stalls before its commit, and another proxy takes the lock. The first must not renew, release or take that one.
func TestWriteLock_BelongsToSuccessor(t *testing.T) {
	const successorTime = 3 * rounds.LockTTL
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		beforeWideCommit(f, func(run int) {
			if run == 1 {
				f.Write(executor.PutOp(redisformat.LockKey, "", successorTime.Milliseconds()))
				time.Sleep(rounds.LockTTL / 2)
			}
		})

		start := time.Now()
		require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
		require.GreaterOrEqual(f.T, time.Since(start), successorTime)
	})
}

func TestWriteLock_ExpiresIfHolderIsUnreachable(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		start := time.Now()
		f.Intercept(func(context.Context, *kv.Txn) error {
			if isLocked(f) {
				time.Sleep(time.Until(start.Add(3 * rounds.LockTTL)))
			}
			return nil
		})
		holder := f.Connect().DoAsync(wideIncrement)
		time.Sleep(rounds.LockTTL / 2)

		require.Equal(f.T, "1", f.AddProxy(0).Connect().Do("INCR n"))
		require.InEpsilon(f.T, rounds.LockTTL, time.Since(start), 0.1)
		require.Equal(f.T, "2", <-holder)
	})
}

// A distant proxy's write waits for the first of two wide programs, and commits before the second.
func TestWriteLock_YieldsBetweenPrograms(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		other := f.AddProxy(2 * time.Millisecond).Connect()
		var waiting <-chan string
		beforeWideCommit(f, func(run int) {
			if run == 1 {
				waiting = other.DoAsync("INCR n")
				time.Sleep(100 * time.Millisecond)
			}
		})

		require.Equal(f.T, "1; 3", f.Connect().Do(wideIncrement, wideIncrement))
		require.Equal(f.T, "2", <-waiting)
	})
}

// The batch that has an intent on the key waits for the lock, so the holder must not wait for it in turn.
func TestWriteLock_OverridesIntents(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Write(executor.PutOp(rounds.IntentKey("n", "0"), "", rounds.IntentTTL.Milliseconds()))

		start := time.Now()
		require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
		require.Less(f.T, time.Since(start), rounds.IntentTTL)
	})
}

func TestWriteLock_IsRenewedUntilCommit(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		runs := beforeWideCommit(f, func(int) { time.Sleep(2 * rounds.LockTTL) })
		require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
		require.Equal(f.T, 1, *runs)
		require.False(f.T, isLocked(f))
	})
}

// loseKeys evicts two of the keys before every commit, as happens in a busy cache. It counts the
// commits from the first one under the lock.
func loseKeys(f *redistest.Fixture, keys []string) (commits *int) {
	commits = new(int)
	f.Intercept(func(_ context.Context, t *kv.Txn) error {
		if t.Writes() && len(t.If)+len(t.Then) > 3 && len(keys) > 0 {
			f.Write(executor.OpsFor(kv.OpDelete, []string{redisformat.EvictionKey, keys[0], keys[1]})...)
			keys = keys[2:]
			if isLocked(f) || *commits > 0 {
				*commits++
			}
		}
		return nil
	})
	return commits
}

func TestWriteLock_DeletesKeysThatKeepExpiring(t *testing.T) {
	for _, program := range [][]string{
		{"MULTI", "DEL NAMES", "EXEC"},
		{`EVAL "return redis.call('unlink', unpack(KEYS))" 60 NAMES`},
		{`EVAL "for _, k in ipairs(redis.call('keys', 'k:*')) do redis.call('del', k) end" 0`},
	} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			keys := fillKeys(f, 60)
			commits := loseKeys(f, keys)

			c := f.Connect()
			for _, command := range program {
				c.Do(strings.Replace(command, "NAMES", strings.Join(keys, " "), 1))
			}
			require.Equal(f.T, 1, *commits, program)
			require.Equal(f.T, "0", c.Do("DBSIZE"), program)
		})
	}
}

func TestWriteLock_ValidatesEvictedKeyOnlyIfUsed(t *testing.T) {
	testsize.FullOnly(t)
	const (
		deletion = `EVAL "` + widen + `return redis.call('del', 'k')" 1 k`
		reading  = `EVAL "` + widen + `redis.call('type', 'k') return redis.call('del', 'k')" 1 k`
	)

	for _, create := range []string{"SET k 1", "SADD k a", "RPUSH k" + strings.Repeat(" element", 20), "SETRANGE k 1600000 x"} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			f.Configure(func(o *redistest.Options) { o.Engine.Geometry = collection.TinyGeometry })
			c := f.Connect()
			removed := []string{redisformat.EvictionKey, "k"}
			beforeWideCommit(f, func(int) { f.Write(executor.OpsFor(kv.OpDelete, removed)...) })

			c.Do(create)
			require.Equal(f.T, "1", c.Do(deletion), create)

			c.Do(create)
			require.Equal(f.T, "0", c.Do(reading), create)

			c.Do(create, "WATCH k", "MULTI", deletion)
			require.Contains(f.T, c.Do("EXEC"), "nil", create)

			// Another protocol's deletion has told its client that the key existed, so the script must not report that too.
			removed = removed[1:]
			c.Do(create)
			require.Equal(f.T, "0", c.Do(deletion), create)
		})
	}
}

// An ordinary run would succeed, because it reads no ranges.
func TestWriteLock_TimeoutFailsProgramAndDelaysNext(t *testing.T) {
	const slow = `EVAL "` + widen + `for i = 65, 90 do redis.call('del', string.char(i) .. i) end redis.call('incr', 'n')" 0`
	const readTime = 3 * rounds.LockTTL // The lock expires during the last read.

	for _, leaves := range []bool{false, true} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			start := time.Now()
			f.BeforeRange(func() {
				if isLocked(f) && time.Since(start) < rounds.MaxLockTime {
					time.Sleep(readTime)
				}
			})

			c := f.Connect()
			reply := c.DoAsync(slow)
			time.Sleep(rounds.MaxLockTime - time.Second)
			if leaves {
				require.NoError(f.T, c.Conn.Close())
			} else {
				require.Equal(f.T, fmt.Sprint("-", rounds.ErrLockTimeout), <-reply)
			}

			require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
			require.Greater(f.T, time.Since(start), rounds.MaxLockTime+rounds.LockPenalty)
		})
	}
}

func TestWriteLock_OutageIsNoTimeout(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		end := time.Now().Add(rounds.MaxLockTime + time.Second)
		stall := func() {
			if isLocked(f) {
				time.Sleep(time.Until(end))
			}
		}
		f.BeforeRange(stall)
		f.Intercept(func(context.Context, *kv.Txn) error {
			stall()
			return nil
		})

		require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
		require.Less(f.T, time.Since(end), time.Second)
	})
}

// The transaction is not wide, but takes the lock after repeated conflicts. Its commit then arrives too late.
func TestWriteLock_TimeoutFailsContendedProgram(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		keys := fillKeys(f, 60)
		deletion := "DEL " + strings.Join(keys, " ")
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			switch {
			case !t.Writes() || len(t.Then) <= 10:
			case isLocked(f):
				time.Sleep(rounds.MaxLockTime + 2*rounds.LockTTL)
			case len(keys) > 15:
				f.Write(executor.OpsFor(kv.OpDelete, keys[:1])...)
				keys = keys[1:]
			}
			return nil
		})

		c := f.Connect()
		c.Do("MULTI", deletion)
		require.Equal(f.T, fmt.Sprint("-", rounds.ErrLockTimeout), c.Do("EXEC"))
		require.Equal(f.T, fmt.Sprint(len(keys)), c.Do("DBSIZE"))
	})
}

func TestWriteLock_FullMapCausesNoPenalty(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		keys := fillKeys(f, 10)
		f.Map.LimitBytes(1)

		c := f.Connect()
		require.Regexp(f.T, `^-OOM.*requested \d`, c.Do(wideIncrement))

		start := time.Now()
		require.Equal(f.T, "1", c.Call("EVAL", widen+"return redis.call('del', KEYS[1])", "1", keys[0]))
		require.Less(f.T, time.Since(start), time.Second)
	})
}

// Another protocol cancels a job after a wide script has read it. The job must not also be started.
func TestWide_RunsAgainAfterDeletionByOtherProtocol(t *testing.T) {
	const script = `EVAL "local n = 0; for _, k in ipairs(redis.call('keys', 'k:*')) do n = n + redis.call('del', k) end; ` +
		`redis.call('set', 'started', n); return n" 0`

	for name, test := range map[string]struct {
		level protocol.FeatureLevel
		ttl   int64
		want  string
	}{
		"permanent key":         {protocol.LevelApplications, 0, "59"},
		"key with a TTL":        {protocol.LevelApplications, 60_000, "59"},
		"upgrade not finalized": {protocol.MinLevel, 0, "60"},
	} {
		t.Run(name, func(t *testing.T) {
			redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
				f.Map.SetLevel(test.level)
				keys := fillKeys(f, 60)
				f.Write(executor.PutOp(keys[7], "v", test.ttl))

				cancel := sync.OnceFunc(func() { f.Write(kv.Op{Kind: kv.OpDelete, Key: keys[7]}) })
				f.Intercept(func(_ context.Context, t *kv.Txn) error {
					if slices.ContainsFunc(t.Then, func(op kv.Op) bool { return op.Key == "started" && op.Kind == kv.OpPut }) {
						cancel()
					}
					return nil
				})
				require.Equal(f.T, test.want, f.Connect().Do(script))
			})
		})
	}
}
