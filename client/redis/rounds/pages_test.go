package rounds_test

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

func sweep(f *redistest.Fixture) { require.NoError(f.T, f.Engine.SweepOnce(f.T.Context())) }

// requireWhole reads a list through a proxy with an empty cache.
func requireWhole(f *redistest.Fixture, key string, length int) {
	f.T.Helper()
	require.Equal(f.T, fmt.Sprint(length), f.AddProxy(0).Connect().Call("EVAL", "return #redis.call('lrange', KEYS[1], 0, -1)", "1", key))
}

// beforePageRead calls fn once, between a program's reads of a root and of its pages.
func beforePageRead(p *redistest.Proxy, fn func()) {
	once := sync.OnceFunc(fn)
	p.Intercept(func(_ context.Context, t *kv.Txn) error {
		if strings.Contains(t.Then[0].Key, "/page/") {
			once()
		}
		return nil
	})
}

func TestLargeCollections_AreScannedAndSwept(t *testing.T) {
	length := testsize.Choose(t, 2000, 200_000)
	const scanStep = `local page = redis.call(ARGV[1], KEYS[1], ARGV[2], 'COUNT', 1000); return {page[1], #page[2]}`

	redistest.Run(t, func(f *redistest.Fixture) {
		writer, c := f.Connect(), f.AddProxy(0).Connect()
		for add, width := range map[string]int{"SADD": 1, "HSET": 2, "ZADD": 2} {
			key := add[:1]
			writer.Fill(add, key, length)

			total, count := 0, 0
			for cursor := "0"; total == 0 || cursor != "0"; total += count {
				_, err := fmt.Sscanf(c.Call("EVAL", scanStep, "1", key, key+"SCAN", cursor), "[%q %d]", &cursor, &count)
				require.NoError(f.T, err)
			}
			require.Equal(f.T, width*length, total, add)
		}

		writer.Fill("RPUSH", "L", length)
		require.Equal(f.T, fmt.Sprint(length-1), c.Call("LPOS", "L", redistest.Numbered(length-1)))
		require.Equal(f.T, "OK; 1000", c.Do("LTRIM L 500 1499", "ZREMRANGEBYRANK Z 0 999"))
		sweep(f)
		requireWhole(f, "L", 1000)

		require.Equal(f.T, "4; 2; OK; 1", c.Do("DBSIZE", "DEL L H", "SET S string", "EXPIRE Z 1"))
		time.Sleep(2 * time.Second)
		sweep(f)
		require.Empty(f.T, f.InternalKeys(""))
	})
}

// The sweeper reads the owner record before one rename, and deletes before or after another.
func TestSweeper_SparesRenamedCollection(t *testing.T) {
	for _, finalName := range []string{"a", "b"} {
		redistest.Run(t, func(f *redistest.Fixture) {
			c := f.AddProxy(0).Connect()
			c.Fill("RPUSH", "a", 500)
			f.Write(executor.PutOp(redisformat.DatabaseFolder(0).OwnerPrefix(), "stray", 0))

			commands := []string{"PING", "RENAME a b", "RENAME b " + finalName}
			f.Intercept(func(context.Context, *kv.Txn) error {
				c.Do(commands[0])
				commands = commands[1:]
				return nil
			})
			sweep(f)

			require.Empty(f.T, commands)
			requireWhole(f, finalName, 500)
		})
	}
}

func TestMissingPage_IsReadAtRootsRevision(t *testing.T) {
	for isCompacted, want := range map[bool]string{false: redistest.Numbered(250), true: "new"} {
		redistest.Run(t, func(f *redistest.Fixture) {
			other := f.AddProxy(0).Connect()
			other.Fill("RPUSH", "q", 500)
			beforePageRead(f.Proxy, func() {
				other.Do("LSET q 250 new")
				if view, _ := f.Map.State(); isCompacted {
					f.Write(kv.Op{Kind: kv.OpCompact, At: view.Header().Revision})
				}
			})
			require.Equal(f.T, `"`+want+`"`, f.Connect().Do("LINDEX q 250"))
		})
	}
}

func TestMissingPage_FailsOnlyItsKey(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.AddProxy(0).Connect().Fill("RPUSH", "q", 500)
		f.Write(kv.Op{Kind: kv.OpDelete, Key: f.InternalKeys("page/")[0]})

		replies := f.Connect().Do("SADD s a", "LRANGE q 0 -1", "DEL q")
		require.Regexp(f.T, `^1; -UNAVAILABLE key "q" has a missing or corrupt page.*; 1$`, replies)
		require.Contains(f.T, f.Log(), `"key":"q"`)
	})
}

func TestMissingPages_ShareOneRead(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Fill("RPUSH", "q", 2000)
		cold := f.AddProxy(time.Millisecond)

		var replies []<-chan string
		for i := range 30 {
			replies = append(replies, cold.Connect().DoAsync(fmt.Sprint("LINDEX q ", 60*i)))
		}
		for i, r := range replies {
			require.Equal(f.T, `"`+redistest.Numbered(60*i)+`"`, <-r)
		}
		require.LessOrEqual(f.T, cold.Reads.Load(), int64(4))
	})
}

func TestStaging_StoresMoreThanOneTransaction(t *testing.T) {
	const push = `EVAL "for i = 1, 100 do redis.call('rpush', KEYS[1], ('x'):rep(1e5)) end" 1 q`

	for name, test := range map[string]struct {
		disturb func(*redistest.Fixture) error // runs between two of the transactions
		want    int
	}{
		"sweep": {func(*redistest.Fixture) error { return nil }, 600},
		"conflict": {func(f *redistest.Fixture) error {
			f.Connect().Do("RPUSH q other")
			return nil
		}, 601},
		"pause": {func(*redistest.Fixture) error {
			time.Sleep(time.Minute)
			return nil
		}, 600},
		"outage":    {func(*redistest.Fixture) error { return problem.Errorf(problem.NoPrimary, "no primary") }, 600},
		"full disk": {func(*redistest.Fixture) error { return problem.Errorf(problem.DiskFull, "full") }, 500},
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				f.Connect().Fill("RPUSH", "q", 500)
				before := len(f.InternalKeys(""))

				writer := f.AddProxy(0)
				writer.Intercept(func(_ context.Context, t *kv.Txn) (err error) {
					if t.Writes() && writer.Commits.Load() == 3 {
						err = test.disturb(f)
						sweep(f)
					}
					return err
				})
				writer.Connect().Do(push)

				time.Sleep(time.Minute)
				sweep(f)
				requireWhole(f, "q", test.want)
				require.InDelta(f.T, before+test.want-500, len(f.InternalKeys("")), 3, "one page for each large element")
			})
		})
	}
}

func TestMemberSize_IsLimited(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		largest := strings.Repeat("x", collection.MaxElement)
		require.Regexp(f.T, "^-LIMIT element is too large", c.Call("SADD", "s", largest+"x"))
		require.Equal(f.T, "1", c.Call("SADD", "s", largest))
		require.Equal(f.T, "1", c.Call("ZADD", "z", "1", largest))
	})
}

func TestString_CannotPassForRoot(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("RPUSH q a")
		res, err := f.Map.Range(f.T.Context(), &kv.RangeRequest{Key: "q"})
		require.NoError(f.T, err)
		root := res.Entries[0].Value

		for _, command := range []string{"SET", "MSET", "APPEND"} {
			c.Do("DEL q")
			c.Call(command, "q", root)
			require.Equal(f.T, `"`+root+`"`, c.Do("GET q"))
			require.Equal(f.T, "string", c.Do("TYPE q"))
		}
	})
}

func TestStaging_IsDiscardedAfterRejection(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.LimitBytes(4500 << 10)
		c := f.Connect()
		require.Regexp(f.T, "^-OOM", c.Do(`EVAL "for i = 1, 60 do redis.call('rpush', KEYS[1], ('x'):rep(1e5)) end" 1 q`))
		sweep(f)
		require.Equal(f.T, "OK", c.Call("SET", "other", strings.Repeat("x", 1<<20)), "the map has no key")
	})
}

func TestStore_DeletesReplacedPages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.LimitBytes(1 << 20)
		c := f.Connect()
		c.Fill("SADD", "s", 2000)
		for i := range 4 {
			require.Equal(f.T, "2000", c.Do("SUNIONSTORE result s"), "round %d", i)
		}
	})
}

func TestZscan_NeedsFewReads(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const prefix = "https://www.example.com/articles/"
		c := f.Connect()
		c.Call("ZADD", "z", "0", prefix+"z")
		args := []string{"ZADD", "z"}
		for i := range 10_000 {
			args = append(args, "0", prefix+redistest.Numbered(i))
		}
		require.Equal(f.T, "10000", c.Call(args...))

		sum := sha256.Sum256([]byte(prefix + "z"))
		cursor := fmt.Sprint(binary.BigEndian.Uint32(sum[:]))
		cold := f.AddProxy(0)
		require.Contains(f.T, cold.Connect().Call("ZSCAN", "z", cursor, "COUNT", "1"), prefix+"z")
		require.Less(f.T, cold.Reads.Load(), int64(50))
	})
}

func TestMissingPage_AfterRenameIsConflict(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		other := f.AddProxy(0).Connect()
		other.Fill("RPUSH", "a", 500)
		requests := 0
		f.Intercept(func(context.Context, *kv.Txn) error {
			if requests++; requests == 2 {
				other.Do("RENAME a b", "LSET b 250 new")
			}
			return nil
		})
		got := f.Connect().Call("EVAL", "redis.call('llen', 'b'); return redis.call('lindex', KEYS[1], 250)", "1", "a")
		require.NotContains(f.T, got, "corrupt")
	})
}

func TestPop_BeyondReplyLimitChangesNothing(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for range 17 {
			c.Call("RPUSH", "q", strings.Repeat("x", 1<<20))
		}

		require.Equal(f.T, "-"+executor.ErrProgramTooLarge.Error(), c.Do("LPOP q 17"))
		require.Greater(f.T, len(c.Do("LPOP q 16")), 16<<20)
		requireWhole(f, "q", 1)
	})
}

// Another proxy keeps replacing an element with one of the same size, so only its name tells the new page from the old.
func TestPageCache_IsNeverStale(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Configure(func(o *redistest.Options) { o.Engine.Geometry = collection.TinyGeometry })
		writer, reader := f.Connect(), f.AddProxy(0).Connect()
		writer.Fill("RPUSH", "list", 100)

		for _, value := range []string{"a", "b", "c"} {
			require.Equal(f.T, "OK", writer.Do("LSET list 50 "+value))
			require.Equal(f.T, `"`+value+`"`, reader.Do("LINDEX list 50"))
		}
	})
}

// freeSource is the source of a new collection, which has no pages to read.
type freeSource struct{ collection.Source }

func (freeSource) Charge(int) {}
func (freeSource) Spend(int)  {}

// Database 15 has the longest page keys. The stream is stored directly, because a million commands would be slow.
func TestStream_TrimsMillionEntriesInOneCommit(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		stream := collection.Stream{Collection: collection.New(collection.TypeStream).Open(freeSource{}, collection.DefaultGeometry)}
		for i := range uint64(1_010_000) {
			stream.Add(collection.StreamEntry{ID: collection.StreamID{Milliseconds: i + 1}, Fields: []string{"n", "1"}})
		}

		key := redisformat.DatabaseFolder(15).KeyPrefix() + "s"
		change := stream.Encode(key, collection.DefaultGeometry, 1)
		puts := append([]kv.Op{executor.PutOp(key, change.Root, 0)}, change.Ops...)
		for i, page := range change.Pages {
			puts = append(puts, executor.PutOp(change.Scope.PageKey(change.Name(i)), page, 0))
		}
		for chunk := range slices.Chunk(puts, 5000) {
			f.Write(chunk...)
		}

		require.Equal(f.T, "OK; 1000000; 10000", f.Connect().Do("SELECT 15", "XTRIM s MAXLEN 10000", "XLEN s"))
	})
}

// A virtual machine that resumes from a snapshot repeats its random numbers.
func TestPages_SurviveRepeatedRandomNumbers(t *testing.T) {
	// pushAfterRollback stores a list with pages, and returns the element of which it consists.
	pushAfterRollback := func(c *redistest.Client, key string, n int) string {
		cryptotest.SetGlobalRandom(c.T, 1)
		require.Equal(c.T, "300", c.Call(append([]string{"RPUSH", key}, slices.Repeat([]string{redistest.Numbered(n)}, 300)...)...))
		return redistest.Numbered(n)
	}

	t.Run("another key", func(t *testing.T) {
		redistest.Run(t, func(f *redistest.Fixture) {
			c := f.Connect()
			first := pushAfterRollback(c, "ada", 1)
			pushAfterRollback(c, "bob", 2)
			c.Call("LTRIM", "bob", "1", "0")

			require.Contains(f.T, f.AddProxy(0).Connect().Call("LINDEX", "ada", "150"), first)
		})
	})

	t.Run("deleted pages that another proxy has cached", func(t *testing.T) {
		redistest.Run(t, func(f *redistest.Fixture) {
			c, reader := f.Connect(), f.AddProxy(0).Connect()
			for n := range 2 {
				element := pushAfterRollback(c, "inbox", n)
				require.Contains(f.T, reader.Call("LINDEX", "inbox", "150"), element)
				c.Call("LTRIM", "inbox", "1", "0")
			}
		})
	})
}

func TestPipeline_ReadsItsPagesTogether(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.AddProxy(0).Connect().Fill("HSET", "hash", 30_000)

		var commands, want []string
		for i := range 500 {
			commands = append(commands, fmt.Sprint("HGET hash ", i*59))
			want = append(want, `"`+redistest.Numbered(i*59)+`"`)
		}
		require.Equal(t, strings.Join(want, "; "), f.Connect().Do(commands...))
		require.Less(t, f.Reads.Load(), int64(20))
	})
}
