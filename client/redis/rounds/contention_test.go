package rounds_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
)

// Another protocol changes the script's key before every commit.
func TestContention_FailsOnlyStarvedProgram(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.SetLatency(50 * time.Millisecond)
		f.Intercept(func(context.Context, *kv.Txn) error {
			f.Write(executor.PutOp("hot", "1", 0))
			return nil
		})

		replies := f.Connect().Do("INCR visits", redistest.IncrementScript("hot"), "INCR visits")
		require.Regexp(f.T, `(?s)^1\W+LIMIT other clients kept changing.*\W2$`, replies)
	})
}

// Another proxy creates the key between the transaction's read and its commit.
func TestBlindWrite_SkipsOnlyNeedlessValidation(t *testing.T) {
	for _, tt := range []struct {
		commands string
		commits  int
		check    string
	}{
		{"SET k new", 1, `GET k => "new"`},
		{"SETEX k 50 new", 1, "TTL k => 50"},
		{"SET k 1; INCR k", 1, `GET k => "2"`},
		{"SET k new; DEL k", 1, "EXISTS k => 0"},
		{"GET k; SET k new", 2, "TTL k => -1"},
		{"DEL k; SET k new", 2, "TTL k => -1"},
		{"SET k new GET", 2, "TTL k => -1"},
		{"SET k new KEEPTTL", 2, "TTL k => 100"},
		{"SET k new NX; SET other 1", 2, `GET k => "rival"`},
	} {
		t.Run(tt.commands, func(t *testing.T) {
			redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
				f.BeforeNextCommit(func() { f.Write(executor.PutOp("k", "rival", 100_000)) })

				c := f.Connect()
				c.Do(strings.Split("MULTI; "+tt.commands+"; EXEC", "; ")...)
				require.EqualValues(f.T, tt.commits, f.Commits.Load())
				c.Run(tt.check)
			})
		})
	}
}

// The key had the same TTL when it was read, but the deadline that a rival has set since must not be kept.
func TestBlindWrite_SetsItsOwnTTL(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("k", "old", 50_000))
		f.BeforeNextCommit(func() { f.Write(executor.PutOp("k", "rival", 100_000)) })

		c := f.Connect()
		c.Do("MULTI", "SETEX k 50 new", "TTL k", "EXEC") // TTL makes the proxy read the stored one.
		c.Run("TTL k => 50")
	})
}

// A client may watch the key once a rival has deleted it, and must learn that it was created again.
func TestBlindWrite_ReachesHistoryIfDeletedAgain(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		revision := func() kv.Revision {
			res, err := f.Map.Range(f.T.Context(), &kv.RangeRequest{Key: "k"})
			require.NoError(f.T, err)
			return res.Revision
		}

		var deleted kv.Revision
		f.Write(executor.PutOp("k", "old", 0))
		f.BeforeNextCommit(func() {
			f.Write(kv.Op{Kind: kv.OpDelete, Key: "k"})
			deleted = revision()
		})

		f.Connect().Do("MULTI", "SET k new", "DEL k", "EXEC")
		require.Equal(f.T, deleted+1, revision())
	})
}

func TestContention_FirstConflictPlacesIntent(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		const prefix = redisformat.ReservedPrefix + "reservation/"
		var intents []int // before each commit
		f.Intercept(func(ctx context.Context, t *kv.Txn) error {
			if !t.Writes() {
				return nil
			}
			if len(intents) == 0 {
				f.Write(executor.PutOp("hot", "1", 0))
			}

			res, err := f.Map.Range(ctx, &kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix)})
			require.NoError(f.T, err)
			intents = append(intents, len(res.Entries))
			return nil
		})

		start := time.Now()
		require.Equal(f.T, "2", f.Connect().Do(redistest.IncrementScript("hot")))
		require.Equal(f.T, []int{0, 1}, intents)
		require.Zero(f.T, time.Since(start), "other proxies wait for the intent")
	})
}

// One of the keys that the script reads expires during each of its attempts.
func TestContention_WidensStarvingProgram(t *testing.T) {
	const script = "redis.call('incr', 'runs') for i = 1, 1100 do redis.call('get', 'k' .. i) end return 1"

	redistest.Run(t, func(f *redistest.Fixture) {
		for i := range int64(1100) {
			f.Write(executor.PutOp(fmt.Sprint("k", i+1), "v", 50*(i+1)))
		}
		f.SetLatency(50 * time.Millisecond)

		c := f.Connect()
		require.Equal(f.T, "1", c.Call("EVAL", script, "0"))
		c.Run(`GET runs => "1"`)
	})
}

// contendInFullMap makes a faster proxy change the key "hot" whenever it may, in a map without space for an intent.
// Attempts to take the lock fail with lockErr, unless that is nil.
func contendInFullMap(f *redistest.Fixture, lockErr error) {
	f.Write(executor.PutOp("hot", "1", 0))
	f.Map.LimitBytes(1)
	f.SetLatency(50 * time.Millisecond)

	deadline := time.Now().Add(time.Minute)
	f.Intercept(func(_ context.Context, t *kv.Txn) error {
		if !isLocked(f) && time.Now().Before(deadline) {
			f.Write(executor.PutOp("hot", "1", 0))
		}
		if len(t.Then) == 1 && t.Then[0].Key == redisformat.LockKey && t.Then[0].Kind == kv.OpPut {
			return lockErr
		}
		return nil
	})
}

func TestContention_TakesLockInFullMap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		contendInFullMap(f, nil)

		require.Regexp(f.T, "^2$", f.Connect().Do(redistest.IncrementScript("hot")))
	})
}

// The script must fail, instead of asking for the lock for as long as the contention lasts.
func TestContention_GivesUpOnRejectedLock(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		contendInFullMap(f, problem.Errorf(problem.OutOfMemory, "full"))

		require.Regexp(f.T, "^-LIMIT other clients kept changing", f.Connect().Do(redistest.IncrementScript("hot")))
	})
}

// The script reads a month's counters, and runs for longer than any intent lasts. Another proxy keeps raising today's.
func TestContention_RepeatsLongProgramOnce(t *testing.T) {
	const script = `for day = 1, 30 do redis.call('get', 'day:' .. day) end
for i = 1, 2e6 do end
redis.call('get', 'slow:' .. redis.call('time')[1])
return redis.call('incr', 'reports')`

	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		rival := f.AddProxy(0).Connect()
		eval := []string{"EVAL", script, "30"}
		for day := 1; day <= 30; day++ {
			key := fmt.Sprint("day:", day)
			rival.Call("INCR", key)
			eval = append(eval, key)
		}

		// The read of an undeclared key stands for slow work. Each run has another, so that no snapshot includes it.
		var runs atomic.Int64
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if len(t.Then) == 1 && strings.HasPrefix(t.Then[0].Key, "slow:") {
				runs.Add(1)
				time.Sleep(10 * time.Second)
			}
			return nil
		})

		c := f.Connect()
		c.Send(redistest.Encode(eval...))

		reply := make(chan string, 1)
		go func() { reply <- c.Read() }()
		for len(reply) == 0 {
			time.Sleep(time.Second)
			rival.Do("INCR day:30")
		}
		require.Equal(f.T, "1", <-reply)
		require.EqualValues(f.T, 2, runs.Load())
	})
}

// The programs run quickly, but their transfers outlast an intent. Another proxy keeps writing one of their keys,
// and the quick rounds of a neighbor keep the intents short.
func TestContention_KeepsTurnDuringTransfers(t *testing.T) {
	keys := keyNames("k%03d", 120)
	for name, isSlow := range map[string]func(*kv.Txn) bool{
		"read in parts": func(t *kv.Txn) bool { return len(t.Then) > 1 && t.Then[len(t.Then)-1].At != 0 },
		"commit":        func(t *kv.Txn) bool { return len(t.If) > len(keys) },
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				f.Intercept(func(_ context.Context, t *kv.Txn) error {
					if len(t.Then) > 50 {
						return problem.Errorf(problem.TooLarge, "too large")
					}
					if isSlow(t) {
						time.Sleep(400 * time.Millisecond)
					}
					return nil
				})

				rival, c, neighbor := f.AddProxy(0).Connect(), f.Connect(), f.Connect()
				c.Do("MULTI", "MGET "+strings.Join(keys, " "), "RPUSH hot mine")
				start := time.Now()
				reply, pushed := c.DoAsync("EXEC"), neighbor.DoAsync("RPUSH other a")
				for len(reply) == 0 {
					time.Sleep(30 * time.Millisecond)
					rival.Do("RPUSH hot theirs")
					select {
					case <-pushed:
						pushed = neighbor.DoAsync("RPUSH other a")
					default:
					}
				}
				<-pushed
				require.NotContains(t, <-reply, "LIMIT")
				require.Less(t, time.Since(start), 5*time.Second)
			})
		})
	}
}

// A round hangs while it renews an intent. Other proxies must not wait for it forever.
func TestContention_EndsIntentsOfRoundThatHangs(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		proxy := f.AddProxy(0)
		rival, other := proxy.Connect(), proxy.Connect()
		release := make(chan struct{})
		defer close(release)

		var commits atomic.Int64
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			isRenewal := len(t.If) == 0 && t.Writes() && t.Then[0].Kind == kv.OpTxn && len(t.Then[0].Txn.Else) == 0
			switch {
			case isRenewal:
			case t.Writes() && commits.Add(1) == 1:
				rival.Do("RPUSH jobs first")
			case commits.Load() > 0:
				<-release
			}
			return nil
		})
		f.Connect().Send("RPUSH jobs stuck\r\n")
		time.Sleep(time.Second)

		start := time.Now()
		other.Run("RPUSH jobs second => 2")
		require.InDelta(f.T, rounds.MaxRenewalTime, time.Since(start), float64(2*rounds.LockTTL))
	})
}
