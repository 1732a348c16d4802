package redis

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy/redis/collection"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// numbered returns a distinct element of 100 bytes.
func numbered(i int) string { return fmt.Sprintf("%06d%094d", i, 0) }

// fill adds count elements with RPUSH, SADD, HSET or ZADD.
func (c *client) fill(command, key string, count int) {
	for first := 0; first < count; first += 5000 {
		args := []string{command, key}
		for i := first; i < min(first+5000, count); i++ {
			if command == "HSET" || command == "ZADD" {
				args = append(args, fmt.Sprint(i))
			}
			args = append(args, numbered(i))
		}
		require.Regexp(c.t, `^\d+$`, c.call(args...))
	}
}

// internalKeys returns the first keys with a prefix in the folder of database 0.
func (f *fixture) internalKeys(prefix string) (keys []string) {
	prefix = string(database(0).folder()) + prefix
	res, err := f.maps[0].Range(f.t.Context(), &kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix), KeysOnly: true})
	require.NoError(f.t, err)
	for _, e := range res.Entries {
		keys = append(keys, e.Key)
	}
	return keys
}

func (f *fixture) sweep() { require.NoError(f.t, f.server.sweepMap(f.t.Context())) }

// requireWhole reads a list through a proxy with an empty cache.
func (f *fixture) requireWhole(key string, length int) {
	f.t.Helper()
	require.Equal(f.t, fmt.Sprint(length), f.addProxy(0).connect().call("EVAL", "return #redis.call('lrange', KEYS[1], 0, -1)", "1", key))
}

// beforePageRead calls fn once, between a program's reads of a root and of its pages.
func (p *testProxy) beforePageRead(fn func()) {
	once := sync.OnceFunc(fn)
	p.intercept = func(_ context.Context, t *kv.Txn) error {
		if strings.Contains(t.Then[0].Key, "/page/") {
			once()
		}
		return nil
	}
}

func TestLargeCollections_AreScannedAndSwept(t *testing.T) {
	length := testsize.Choose(2000, 200_000)
	const scanStep = `local page = redis.call(ARGV[1], KEYS[1], ARGV[2], 'COUNT', 1000); return {page[1], #page[2]}`

	withFixture(t, func(f *fixture) {
		writer, c := f.connect(), f.addProxy(0).connect()
		for add, width := range map[string]int{"SADD": 1, "HSET": 2, "ZADD": 2} {
			key := add[:1]
			writer.fill(add, key, length)

			total, count := 0, 0
			for cursor := "0"; total == 0 || cursor != "0"; total += count {
				_, err := fmt.Sscanf(c.call("EVAL", scanStep, "1", key, key+"SCAN", cursor), "[%q %d]", &cursor, &count)
				require.NoError(f.t, err)
			}
			require.Equal(f.t, width*length, total, add)
		}

		writer.fill("RPUSH", "L", length)
		require.Equal(f.t, fmt.Sprint(length-1), c.call("LPOS", "L", numbered(length-1)))
		require.Equal(f.t, "OK; 1000", c.do("LTRIM L 500 1499", "ZREMRANGEBYRANK Z 0 999"))
		f.sweep()
		f.requireWhole("L", 1000)

		require.Equal(f.t, "4; 2; OK; 1", c.do("DBSIZE", "DEL L H", "SET S string", "EXPIRE Z 1"))
		time.Sleep(2 * time.Second)
		f.sweep()
		require.Empty(f.t, f.internalKeys(""))
	})
}

func TestSweeper_RunsAfterDeletionAndExpiry(t *testing.T) {
	withFixture(t, func(f *fixture) {
		go f.server.Sweep(f.t.Context())
		c := f.connect()
		for command, delay := range map[string]time.Duration{"DEL q": 2 * minSweepPause, "EXPIRE q 5": 2 * sweepInterval} {
			c.fill("RPUSH", "q", 500)
			c.do(command)
			time.Sleep(delay)
			require.Empty(f.t, f.internalKeys(""), command)
		}
	})
}

// The sweeper reads the owner record before one rename, and deletes before or after another.
func TestSweeper_SparesRenamedCollection(t *testing.T) {
	for _, finalName := range []string{"a", "b"} {
		withFixture(t, func(f *fixture) {
			c := f.addProxy(0).connect()
			c.fill("RPUSH", "a", 500)
			f.write(putOp(database(0).folder().OwnerPrefix(), "stray", 0))

			commands := []string{"PING", "RENAME a b", "RENAME b " + finalName}
			f.intercept = func(context.Context, *kv.Txn) error {
				c.do(commands[0])
				commands = commands[1:]
				return nil
			}
			f.sweep()

			require.Empty(f.t, commands)
			f.requireWhole(finalName, 500)
		})
	}
}

func TestMissingPage_IsReadAtRootsRevision(t *testing.T) {
	for isCompacted, want := range map[bool]string{false: numbered(250), true: "new"} {
		withFixture(t, func(f *fixture) {
			other := f.addProxy(0).connect()
			other.fill("RPUSH", "q", 500)
			f.beforePageRead(func() {
				other.do("LSET q 250 new")
				if view, _ := f.maps[0].State(); isCompacted {
					f.write(kv.Op{Kind: kv.OpCompact, At: view.Header().Revision})
				}
			})
			require.Equal(f.t, `"`+want+`"`, f.connect().do("LINDEX q 250"))
		})
	}
}

func TestMissingPage_FailsOnlyItsKey(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.addProxy(0).connect().fill("RPUSH", "q", 500)
		f.write(kv.Op{Kind: kv.OpDelete, Key: f.internalKeys("page/")[0]})

		replies := f.connect().do("SADD s a", "LRANGE q 0 -1", "DEL q")
		require.Regexp(f.t, `^1; -UNAVAILABLE key "q" has a missing or corrupt page.*; 1$`, replies)
		require.Contains(f.t, f.log.String(), `"key":"q"`)
	})
}

func TestMissingPages_ShareOneRead(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.connect().fill("RPUSH", "q", 2000)
		cold := f.addProxy(time.Millisecond)

		var replies []<-chan string
		for i := range 30 {
			replies = append(replies, cold.connect().doAsync(fmt.Sprint("LINDEX q ", 60*i)))
		}
		for i, r := range replies {
			require.Equal(f.t, `"`+numbered(60*i)+`"`, <-r)
		}
		require.LessOrEqual(f.t, cold.reads.Load(), int64(4))
	})
}

func TestStaging_StoresMoreThanOneTransaction(t *testing.T) {
	const push = `EVAL "for i = 1, 100 do redis.call('rpush', KEYS[1], ('x'):rep(1e5)) end" 1 q`

	for name, test := range map[string]struct {
		disturb func(*fixture) error // runs between two of the transactions
		want    int
	}{
		"sweep": {func(*fixture) error { return nil }, 600},
		"conflict": {func(f *fixture) error {
			f.connect().do("RPUSH q other")
			return nil
		}, 601},
		"pause": {func(*fixture) error {
			time.Sleep(time.Minute)
			return nil
		}, 600},
		"outage": {func(*fixture) error { return problem.Errorf(problem.NoPrimary, "no primary") }, 500},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.connect().fill("RPUSH", "q", 500)
				before := len(f.internalKeys(""))

				writer := f.addProxy(0)
				writer.intercept = func(_ context.Context, t *kv.Txn) (err error) {
					if t.Writes() && writer.commits.Load() == 3 {
						err = test.disturb(f)
						f.sweep()
					}
					return err
				}
				writer.connect().do(push)

				time.Sleep(time.Minute)
				f.sweep()
				f.requireWhole("q", test.want)
				require.InDelta(f.t, before+test.want-500, len(f.internalKeys("")), 3, "one page for each large element")
			})
		})
	}
}

func TestElementSize_IsLimited(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		largest := strings.Repeat("x", collection.MaxElement)
		for _, args := range [][]string{{"RPUSH", "l"}, {"SADD", "s"}, {"ZADD", "z", "1"}} {
			require.Regexp(f.t, "^-LIMIT element is too large", c.call(append(slices.Clip(args), largest+"x")...))
			require.Equal(f.t, "1", c.call(append(args, largest)...))
		}
	})
}

func TestString_CannotPassForRoot(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.do("RPUSH q a")
		res, err := f.maps[0].Range(f.t.Context(), &kv.RangeRequest{Key: "q"})
		require.NoError(f.t, err)
		root := res.Entries[0].Value

		for _, command := range []string{"SET", "MSET", "APPEND"} {
			c.do("DEL q")
			c.call(command, "q", root)
			require.Equal(f.t, `"`+root+`"`, c.do("GET q"))
			require.Equal(f.t, "string", c.do("TYPE q"))
		}
	})
}

func TestHeadroom_LetsWorkersDrainFullMap(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.maps[0].LimitBytes(120 << 10)
		c := f.connect()
		c.fill("RPUSH", "q", 200)

		// Another application takes whatever becomes free.
		keys := 0
		exhaust := func() {
			for c.call("SET", fmt.Sprint(keys), "") == "OK" {
				keys++
			}
		}

		for i := range 200 {
			exhaust()
			require.Regexp(f.t, "^-OOM", c.do("RPUSH q more"))
			require.Equal(f.t, `"`+numbered(i)+`"`, c.do("BLMOVE q active LEFT RIGHT 1"))
			exhaust()
			require.Equal(f.t, "0; 1", c.do("PUBLISH done "+numbered(i), "LREM active 1 "+numbered(i)))
			time.Sleep(2 * messageTTL)
		}

		f.maps[0].LimitBytes(1 << 20)
		require.Equal(f.t, "1; OK", c.do("RPUSH q more", "SET a b"))
	})
}

func TestHeadroom_AcceptsWriteThatAddsNothing(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.maps[0].LimitBytes(120 << 10)
		c := f.connect()
		c.fill("RPUSH", "q", 100)
		c.do("SET lock token PX 30000")
		for keys := 0; c.call("SET", fmt.Sprint(keys), "") == "OK"; {
			keys++
		}

		require.Equal(f.t, `"`+numbered(0)+`"`, c.do("BLMOVE q active LEFT RIGHT 1"))
		require.Equal(f.t, "OK", c.do("SET lock token PX 30000"))
	})
}

func TestStaging_IsDiscardedAfterRejection(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.maps[0].LimitBytes(4500 << 10)
		c := f.connect()
		require.Regexp(f.t, "^-OOM", c.do(`EVAL "for i = 1, 60 do redis.call('rpush', KEYS[1], ('x'):rep(1e5)) end" 1 q`))
		f.sweep()
		require.Equal(f.t, "OK", c.call("SET", "other", strings.Repeat("x", 1<<20)), "the map has no key")
	})
}

func TestStore_DeletesReplacedPages(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.maps[0].LimitBytes(1 << 20)
		c := f.connect()
		c.fill("SADD", "s", 2000)
		for i := range 4 {
			require.Equal(f.t, "2000", c.do("SUNIONSTORE result s"), "round %d", i)
		}
	})
}

func TestZscan_NeedsFewReads(t *testing.T) {
	withFixture(t, func(f *fixture) {
		const prefix = "https://www.example.com/articles/"
		c := f.connect()
		c.call("ZADD", "z", "0", prefix+"z")
		args := []string{"ZADD", "z"}
		for i := range 10_000 {
			args = append(args, "0", prefix+numbered(i))
		}
		require.Equal(f.t, "10000", c.call(args...))

		sum := sha256.Sum256([]byte(prefix + "z"))
		cursor := fmt.Sprint(binary.BigEndian.Uint32(sum[:]))
		cold := f.addProxy(0)
		require.Contains(f.t, cold.connect().call("ZSCAN", "z", cursor, "COUNT", "1"), prefix+"z")
		require.Less(f.t, cold.reads.Load(), int64(50))
	})
}

func TestMissingPage_AfterRenameIsConflict(t *testing.T) {
	withFixture(t, func(f *fixture) {
		other := f.addProxy(0).connect()
		other.fill("RPUSH", "a", 500)
		requests := 0
		f.intercept = func(context.Context, *kv.Txn) error {
			if requests++; requests == 2 {
				other.do("RENAME a b", "LSET b 250 new")
			}
			return nil
		}
		got := f.connect().call("EVAL", "redis.call('llen', 'b'); return redis.call('lindex', KEYS[1], 250)", "1", "a")
		require.NotContains(f.t, got, "corrupt")
	})
}

func TestPop_BeyondReplyLimitChangesNothing(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		for range 16 {
			c.call("RPUSH", "q", strings.Repeat("x", 1<<20))
		}

		require.Equal(f.t, "-"+errProgramTooLarge.Error(), c.do("LPOP q 16"))
		require.Greater(f.t, len(c.do("LPOP q 15")), 15<<20)
		f.requireWhole("q", 1)
	})
}
