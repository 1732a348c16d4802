package rounds_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

// keyNames returns count names from a format, in order.
func keyNames(format string, count int) []string {
	names := make([]string, count)
	for i := range names {
		names[i] = fmt.Sprintf(format, i)
	}
	return names
}

// putAll stores the same value in all keys. ttl is as for [executor.PutOp].
func putAll(f *redistest.Fixture, keys []string, value string, ttl int64) {
	for chunk := range slices.Chunk(keys, max(1, 4*redistest.MiB/(100+len(keys[0])+len(value)))) {
		var puts []kv.Op
		for _, key := range chunk {
			puts = append(puts, executor.PutOp(key, value, ttl))
		}
		f.Write(puts...)
	}
}

func withKeys(command string, keys []string) []string {
	return append(strings.Fields(command), keys...)
}

// exec sends a transaction with one command for each key, in which the key replaces "K", and then the others. It returns
// the reply to EXEC.
func exec(c *redistest.Client, command string, keys []string, others ...string) string {
	c.Do("MULTI")
	for chunk := range slices.Chunk(keys, 500) {
		var commands []string
		for _, key := range chunk {
			commands = append(commands, strings.ReplaceAll(command, "K", key))
		}
		c.Do(commands...)
	}
	for _, other := range others {
		c.Do(other)
	}
	return c.Do("EXEC")
}

// limitRequests makes the store reject requests of more than 50 operations and conditions, so that a few keys need several
// parts. It calls beforePart before each of those, with its number.
func limitRequests(f *redistest.Fixture, beforePart func(part int)) {
	parts := 0
	f.Intercept(func(_ context.Context, t *kv.Txn) error {
		if len(t.If)+len(t.Then) > 50 {
			return problem.Errorf(problem.TooLarge, "too large")
		}
		if len(t.Then) > 0 && t.Then[len(t.Then)-1].At != 0 {
			parts++
			beforePart(parts)
		}
		return nil
	})
}

// Between any two parts, another client changes all keys, deletes those that exist and creates those that are missing.
func TestBulkRead_SeesOneRevision(t *testing.T) {
	for name, others := range map[string]int{"neighbors": 0, "far apart": 300} {
		for _, command := range []string{"MGET", "EXISTS"} {
			redistest.Run(t, func(f *redistest.Fixture) {
				keys := keyNames("k%03d", 120)
				for i, key := range keys {
					if i%4 != 0 {
						f.Write(executor.PutOp(key, key, 0))
					}
					if others > 0 && i < 40 {
						putAll(f, keyNames(key+":%d", others), "", 0)
					}
				}
				c := f.Connect()
				want := c.Call(withKeys(command, keys)...)

				limitRequests(f, func(part int) {
					for i, key := range keys {
						switch {
						case part == 1 || i%4 == 3:
						case i%4 == 1 || i == 2:
							f.Write(kv.Op{Kind: kv.OpDelete, Key: key})
						default:
							f.Write(executor.PutOp(key, "later", 0))
						}
					}
				})
				require.Equal(t, want, c.Call(withKeys(command, keys)...), name)
				require.Zero(t, f.Commits.Load())
			})
		}
	}
}

func TestBulkRead_ListsMissingKeysTogether(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		limitRequests(f, func(int) { f.Write(executor.PutOp("other", "", 0)) })
		var ranges atomic.Int64
		f.BeforeRange(func() { ranges.Add(1) })

		require.Equal(t, "0", f.Connect().Call(withKeys("EXISTS", keyNames("k%d", 500))...))
		require.EqualValues(t, 2, ranges.Load(), "one deletes the due keys")
	})
}

// All keys always have the same deadline. Moving it creates no revision.
func TestBulkRead_SeesTTLsOfOneInstant(t *testing.T) {
	for _, movedInPart := range []int{0, 2} {
		redistest.Run(t, func(f *redistest.Fixture) {
			keys := keyNames("%03d"+strings.Repeat("k", 8000), 1100)
			putAll(f, keys, "1", 100_000)

			parts := 0
			f.Intercept(func(_ context.Context, t *kv.Txn) error {
				if t.Writes() || len(t.Then) == 0 || t.Then[len(t.Then)-1].At == 0 {
					return nil
				}

				time.Sleep(time.Millisecond)
				if parts++; parts == movedInPart {
					for _, key := range keys {
						f.Write(executor.TouchOp(key, 500_000))
					}
				}
				return nil
			})

			reply := exec(f.Connect(), "PTTL K", keys)
			ttls := strings.Fields(strings.Trim(reply, "[]"))
			require.Len(t, ttls, len(keys))
			require.Len(t, slices.Compact(ttls), 1)
			require.Equal(t, movedInPart > 0, strings.HasPrefix(reply, "[49"), ttls[0])
		})
	}
}

// The values exceed a response, but are too few for parts, so they come from the history, which has no deadlines.
func TestBulkRead_WatchesExpiringKeys(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		keys := keyNames("k%d", 10)
		putAll(f, keys, redistest.Blob(redistest.MiB), 100_000)

		c := f.Connect()
		c.Call(withKeys("WATCH", keys)...)
		require.Equal(t, "[1]", exec(c, "", nil, "INCR z"))

		c.Call(withKeys("WATCH", keys)...)
		f.Connect().Do("EXPIRE k9 500")
		require.Equal(t, "nil", exec(c, "", nil, "INCR z"))
	})
}

// EXPIRETIME adds the TTL to the program's time, which begins only after the last part.
func TestBulkRead_KeepsExpiryTimes(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		keys := keyNames("k%03d", 120)
		putAll(f, keys, "1", 100_000)
		c := f.Connect()
		want := exec(c, "PEXPIRETIME K", keys)

		limitRequests(f, func(int) { time.Sleep(time.Second) })
		require.Equal(t, want, exec(c, "PEXPIRETIME K", keys))
	})
}

func TestBulkRead_StartsOverAfterCompaction(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		keys := keyNames("k%d", 100)
		putAll(f, keys, "old", 0)
		limitRequests(f, func(part int) {
			if part == 2 {
				putAll(f, keys, "new", 0)
				view, _ := f.Map.State()
				f.Write(kv.Op{Kind: kv.OpCompact, At: view.Header().Revision})
			}
		})
		require.Equal(t, len(keys), strings.Count(f.Connect().Call(withKeys("MGET", keys)...), "new"))
	})
}

// Undeclared keys need validation, unless the script reads them at one revision.
func TestBulkRead_NeedsNoLockForUndeclaredKeys(t *testing.T) {
	const script = `local t = {} for i = 0, 199 do t[i + 1] = 'k:' .. i end return #table.concat(redis.call('mget', unpack(t)))`
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		fillKeys(f, 200)
		limitRequests(f, func(int) {})
		require.Equal(t, "200", f.Connect().Call("EVAL", script, "0"))
		require.Zero(t, f.Commits.Load())
	})
}

// The first read is slow. Another of its kind waits for the memory, but small commands do not.
func TestBulkReads_TakeTurns(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		keys := strings.Join(keyNames("%d", 1100), " ")
		release := make(chan struct{})
		var parts atomic.Int64
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if len(t.Then) > 1000 {
				return problem.Errorf(problem.TooLarge, "too large")
			}
			if len(t.Then) > 500 {
				parts.Add(1)
				<-release
			}
			return nil
		})

		first := f.Connect().DoAsync("TOUCH " + keys)
		time.Sleep(time.Second)
		require.Equal(t, "0; 1", f.Connect().Do("HLEN h")+"; "+f.Connect().Do("RPUSH q a"))

		second := f.Connect().DoAsync("PFMERGE " + keys)
		time.Sleep(time.Second)
		started := parts.Load()

		close(release)
		require.Equal(t, "0; OK", <-first+"; "+<-second)
		require.EqualValues(t, 1, started)
	})
}

func TestBulkValues_AreLimitedByMemory(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		keys := keyNames("k%02d", 17)
		putAll(f, keys, redistest.Blob(redistest.MiB), 0)
		c := f.Connect()

		rest := f.Engine.Rounds().MaxProgramBytes() - 16*redistest.MiB - len(keys)*(kv.EntryCost+len(keys[0]))
		for size, fits := range map[int]bool{rest - 1: true, rest: true, rest + 1: false} {
			f.Write(executor.PutOp(keys[0], redistest.Blob(size), 0))
			reply := exec(c, "STRLEN K", keys)
			require.Equal(t, fits, strings.HasPrefix(reply, fmt.Sprint("[", size)), reply)
			require.Equal(t, fits, reply != "-"+executor.ErrProgramTooLarge.Error(), reply)
		}

		require.Equal(t, 16, strings.Count(c.CallWith(redistest.Blob(redistest.MiB), "MGET "+strings.Join(keys[1:], " ")), "@"))
		require.Equal(t, "-"+executor.ErrProgramTooLarge.Error(), c.Call(withKeys("MGET", keys)...))
		require.Equal(t, "OK", c.Call(withKeys("WATCH", keys)...))
		require.Equal(t, "17", f.Connect().Call(withKeys("EVAL return(redis.call('del',unpack(KEYS))) 17", keys)...))
	})
}

func TestBulkKeys_AreLimitedByMemory(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		limit := f.Engine.Rounds().MaxItems()
		require.Equal(t, 104_857, limit)
		keys := keyNames("k%d", limit+1)
		putAll(f, keys, "1", 0)

		c := f.Connect()
		require.Equal(t, fmt.Sprint(limit-1), c.Call(withKeys("TOUCH", keys[2:])...))
		require.Equal(t, limit, strings.Count(c.Call(withKeys("MGET", keys[1:])...), "1"))
		for _, command := range []string{"EXISTS", "DEL"} {
			require.Equal(t, "-"+rounds.ErrKeysExceedMemory.Error(), c.Call(withKeys(command, keys)...))
		}

		require.True(t, f.Engine.Rounds().MayLock())
		require.Equal(t, fmt.Sprint(limit), c.Call(withKeys("UNLINK", keys[1:])...))
		require.Equal(t, `["k0"]`, c.Do("KEYS *"))
	})
}

func TestKeys_IsLimitedByMemory(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		const bytesPerKey = 4096
		keys := keyNames("%04064d", f.Engine.MaxValue()/bytesPerKey)
		putAll(f, keys[1:], "", 0)

		c := f.Connect()
		for name, fits := range map[string]bool{keys[0][1:]: true, keys[0]: true, keys[0] + "0": false} {
			f.Write(executor.PutOp(name, "", 0))
			if reply := c.Do("KEYS *"); fits {
				require.Equal(t, 2*len(keys), strings.Count(reply, `"`))
			} else {
				require.Equal(t, "-"+rounds.ErrTooManyMatches.Error(), problem.Truncate(reply, 300))
			}
			f.Write(kv.Op{Kind: kv.OpDelete, Key: name})
		}
	})
}

// The conditions on the keys would exceed a commit, in which only one key is written.
func TestBulkCommit_DoesNotCountReads(t *testing.T) {
	testsize.FullOnly(t)
	keys := keyNames("%04d"+strings.Repeat("k", 4000), 2500)
	for _, database := range []string{"0", "1"} {
		redistest.Run(t, func(f *redistest.Fixture) {
			c, other := f.Connect(), f.Connect()
			c.Call("SELECT", database)
			other.Call("SELECT", database)

			require.Equal(t, "OK", c.Call(withKeys("WATCH", keys)...))
			require.Equal(t, "[1]", exec(c, "", nil, "INCR z"))

			c.Call(withKeys("WATCH", keys)...)
			other.Call("SET", keys[len(keys)-1], "1")
			require.Equal(t, "nil", exec(c, "", nil, "INCR z"))

			require.Contains(t, exec(c, "EXISTS K", keys, "INCR z"), "0 1 2]")
		})
	}
}

// Another protocol ignores the lock, so the shortened conditions must still cover every key.
func TestBulkCommit_DetectsOtherProtocols(t *testing.T) {
	testsize.FullOnly(t)
	keys := keyNames("%04d"+strings.Repeat("k", 4000), 2500)
	for _, changed := range []string{keys[0], keys[1000], keys[len(keys)-1], "z"} {
		redistest.Run(t, func(f *redistest.Fixture) {
			change := sync.OnceFunc(func() { f.Write(executor.PutOp(changed, "5", 0)) })
			runs := beforeWideCommit(f, func(int) { change() })

			require.Contains(t, exec(f.Connect(), "GET K", append(keys, "z"), "INCR y"), `"5"`)
			require.Equal(t, 2, *runs)
		})
	}
}

func TestBulkCommit_LimitsNetWrites(t *testing.T) {
	testsize.FullOnly(t)
	const bytesPerPut = 40 + 1 + 8 + 80 // the operation, its event, its key and its value
	value := redistest.Blob(80)

	for count, fits := range map[int]bool{kv.MaxTxn/bytesPerPut - 16: true, kv.MaxTxn/bytesPerPut + 1: false} {
		redistest.Run(t, func(f *redistest.Fixture) {
			args := []string{"MSET"}
			for _, key := range keyNames("k%07d", count) {
				args = append(args, key, value)
			}

			c := f.Connect()
			if reply := c.Call(args...); fits {
				require.Equal(t, fmt.Sprint("OK; ", count), reply+"; "+c.Do("DBSIZE"))
			} else {
				require.Equal(t, "-"+rounds.ErrCommitTooLarge.Error()+"; 0", reply+"; "+c.Do("DBSIZE"))
				require.Zero(t, f.Commits.Load(), "it must not take the lock")
			}
		})
	}
}

// As ranges, all of these runs would exceed the work that the primary allows.
func TestBulkDeletion_HasManyShortRuns(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Configure(func(o *redistest.Options) { o.Engine.Memory = 2 * redistest.Memory })
		keys := keyNames("k%06d", 4*5*rounds.MaxRanges/2)
		putAll(f, keys, "", 0)

		var deleted []string
		for run := range slices.Chunk(keys, 4) {
			deleted = append(deleted, run[1:]...)
		}
		require.Equal(t, fmt.Sprint(len(deleted)), f.Connect().Call(withKeys("DEL", deleted)...))
		require.Equal(t, fmt.Sprint(len(keys)/4), f.Connect().Do("DBSIZE"))
	})
}

func TestBulkDeletion_RunsOnce(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		keys := fillKeys(f, rounds.MaxRequestKeys+1)
		require.Equal(t, fmt.Sprint(len(keys)), f.Connect().Call(withKeys("DEL", keys)...))
		require.EqualValues(t, 1, f.Reads.Load(), "only the wide run takes a snapshot")
	})
}

// The index has no memory for the keys.
func TestBulkDeletion_ReadsUncoveredKeysTogether(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Configure(func(o *redistest.Options) { o.Engine.Memory = 600 })
		keys := keyNames("k%0100d", 30_000)
		putAll(f, keys, "", 0)

		f.BeforeRange(func() { f.Reads.Add(1) })
		c := f.Connect()
		require.Equal(t, len(keys), strings.Count(exec(c, "DEL K", keys), "1"))
		require.Equal(t, "0", c.Do("DBSIZE"))
		require.Less(t, f.Reads.Load(), int64(1000))
	})
}

// The scripts would never end, and must not keep more items than the proxy has memory for.
func TestWideProgram_StopsAtItsMemory(t *testing.T) {
	testsize.FullOnly(t)
	for script, want := range map[string]error{
		`redis.call('set', 'w' .. i, ('x'):rep(60))`:               rounds.ErrCommitTooLarge,
		`redis.call('set', 'w' .. i, 1) redis.call('del', 'w'..i)`: rounds.ErrKeysExceedMemory,
	} {
		redistest.Run(t, func(f *redistest.Fixture) {
			limit := f.Engine.Rounds().MaxItems()
			loop := fmt.Sprintf(`for i = 1, 1e9 do %s if i > %d then redis.log(redis.LOG_WARNING, 'escaped') end end`, script, limit)
			require.Equal(t, "-"+want.Error(), f.Connect().Call("EVAL", widen+loop, "0"))
			require.NotContains(t, f.Log(), "escaped")
		})
	}
}
