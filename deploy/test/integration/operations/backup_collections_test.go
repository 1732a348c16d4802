package operations

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/transport/wire"
)

// collectionBackups saves and restores the collections of a proxy with tiny pages.
type collectionBackups struct {
	*framework.BackupClient
	t        *testing.T
	proxy    framework.LocalProxy
	redis    framework.RedisClient
	elements []string // of every list, sorted; they exceed one transaction of a restore
	txnDelay time.Duration
}

func withCollectionBackups(t *testing.T, test func(*testing.T, *collectionBackups)) {
	t.Helper()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), protocol.DefaultMapName, func(o *proxy.Options) {
			o.Geometry = collection.TinyGeometry
		})

		b := &collectionBackups{BackupClient: c.Clients.Backup(), t: t, proxy: p, redis: p.Redis()}
		for i := range 40 {
			b.elements = append(b.elements, fmt.Sprintf("%08000d", i))
		}
		test(t, b)
	})
}

func (b *collectionBackups) createLists(keys ...string) {
	for _, key := range keys {
		require.Equal(b.t, strconv.Itoa(len(b.elements)), b.redis.Do(append([]string{"RPUSH", key}, b.elements...)...))
	}
}

func (b *collectionBackups) check(file []byte) backup.Contents {
	checked, err := backup.Check(bytes.NewReader(file))
	require.NoError(b.t, err)
	return checked
}

func selectPrefix(prefix string) backup.Selection {
	return backup.Selection{Names: []backup.Name{{Text: prefix, IsPrefix: true}}}
}

func openBytes(file []byte) func() (io.ReadCloser, error) {
	return func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(file)), nil }
}

func (b *collectionBackups) restorePrefix(file []byte, prefix string) error {
	_, err := backup.PartialRestore{
		Map: "default", From: "default", Selection: selectPrefix(prefix), Conflicts: backup.Overwrite, Progress: b.Progress,
		Record: func(context.Context, wire.PartialRestore) error { return nil },
		Txn: func(ctx context.Context, txn kv.Txn) (*kv.TxnResult, error) {
			if txn.Writes() {
				time.Sleep(b.txnDelay)
			}
			return b.Lib.Txn(ctx, txn)
		},
	}.Run(b.t.Context(), openBytes(file), b.check(file))
	return err
}

// requireLists waits for a sweep, and checks the lists. It also verifies a backup, because the proxy caches pages.
func (b *collectionBackups) requireLists(keys ...string) {
	b.t.Helper()
	time.Sleep(25 * time.Second)
	file, _ := b.MustSave("default")
	require.NoError(b.t, b.check(file).CheckCollections())

	for _, key := range keys {
		got := slices.Sorted(strings.FieldsSeq(b.redis.Do("LRANGE", key, "0", "-1")))
		require.True(b.t, slices.Equal(b.elements, got), key)
	}
}

func (b *collectionBackups) pageKeys() []string {
	keys := slices.Sorted(maps.Keys(b.State("default")))
	return slices.DeleteFunc(keys, func(key string) bool { return !strings.Contains(key, "/page/") })
}

// saveWhileRotating takes a slow backup while the lists are rotated.
func (b *collectionBackups) saveWhileRotating(keys ...string) []byte {
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, key := range keys {
		writer := b.proxy.Redis()
		wg.Go(func() {
			for range 20 {
				writer.Do("LMOVE", key, key, "LEFT", "RIGHT")
				time.Sleep(10 * time.Millisecond)
			}
		})
	}

	time.Sleep(50 * time.Millisecond)
	b.Progress = func(string, string, int, int) { time.Sleep(time.Millisecond) }
	file, saved := b.MustSave("default")
	require.Greater(b.t, b.Do("default", kv.Op{Kind: kv.OpRange, Key: "any"}).Revision, saved.Maps[0].Revision)
	return file
}

func TestBackup_CountsInternalKeys(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withCollectionBackups(t, func(t *testing.T, b *collectionBackups) {
		b.createLists("a", "z")
		file, saved := b.MustSave("default")

		for _, m := range []backup.Map{saved.Maps[0], b.check(file).Maps[0], b.MustRestore(file, backup.Target{Map: "copy"})} {
			require.Equal(t, 2, m.Keys-m.Internal)
		}
	})
}

func TestBackup_RestoresConsumerGroups(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withCollectionBackups(t, func(t *testing.T, b *collectionBackups) {
		// The pages of "trimmed" belong only to its group.
		saved := map[string]string{}
		describe := func(key string) string { return b.redis.Do("XINFO", "STREAM", key, "FULL", "COUNT", "0") }
		for key, length := range map[string]string{"jobs": "30", "trimmed": "0"} {
			b.redis.Do("XGROUP", "CREATE", key, "g", "0", "MKSTREAM")
			for range 30 {
				b.redis.Do("XADD", key, "*", "f", "v")
			}
			b.redis.Do("XREADGROUP", "GROUP", "g", "worker", "COUNT", "20", "STREAMS", key, ">")
			b.redis.Do("XTRIM", key, "MAXLEN", length)

			saved[key] = describe(key)
			require.Contains(t, saved[key], "pel-count 20")
		}
		file, _ := b.MustSave("default")

		restoreMap := func() { b.MustRestore(file, framework.ReplaceDefault) }
		restoreKeys := func() {
			for key := range saved {
				require.NoError(t, b.restorePrefix(file, key))
			}
		}
		for _, restore := range []func(){restoreMap, restoreKeys} {
			require.Equal(t, "1", b.redis.DoLine("XGROUP DESTROY jobs g"))
			require.Equal(t, "1", b.redis.DoLine("DEL trimmed"))
			restore()

			b.requireLists() // No page may be missing after a sweep.
			for key, want := range saved {
				require.Equal(t, want, describe(key))
			}
		}
	})
}

// The root of "waiting" follows its pages in the backup, and the others precede theirs.
func TestBackup_RestoresWholeCollections(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withCollectionBackups(t, func(t *testing.T, b *collectionBackups) {
		lists := []string{"deleted", "live", "waiting"}
		b.createLists(lists...)
		db1 := b.proxy.Redis()
		db1.Do("SELECT", "1")
		db1.Do(strings.Fields("ZADD ranks 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i")...)
		db1.Do("EXPIRE", "ranks", "3600")
		file := b.saveWhileRotating(lists...)

		modify := func() {
			require.Equal(t, "1", b.redis.Do("DEL", "deleted"))
			require.Equal(t, "OK", b.redis.Do("LTRIM", "live", "10", "30"))
			require.Equal(t, "OK", b.redis.Do("RENAME", "waiting", "renamed"))
			require.Equal(t, "1", db1.Do("ZREM", "ranks", "e"))
		}
		requireRestored := func() {
			b.requireLists(lists...)
			require.Equal(t, "a b c d e f g h i", db1.Do("ZRANGE", "ranks", "0", "-1"))
			require.NotEqual(t, "-1", db1.Do("TTL", "ranks"))
		}

		modify()
		b.MustRestore(file, framework.ReplaceDefault)
		requireRestored()

		// The sweeper runs between the transactions.
		modify()
		b.txnDelay = 21 * time.Second
		for _, prefix := range []string{"d", "l", "w", redisformat.ReservedPrefix} {
			require.NoError(t, b.restorePrefix(file, prefix))
		}
		b.requireLists("renamed")
		require.Equal(t, "OK", b.redis.Do("LTRIM", "renamed", "0", "5"))
		requireRestored()
	})
}

func TestPartialRestore_AbandonsStalledCollection(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withCollectionBackups(t, func(t *testing.T, b *collectionBackups) {
		b.createLists("jobs")
		file, _ := b.MustSave("default")
		pages := b.pageKeys()

		b.txnDelay = 35 * time.Second
		require.ErrorContains(t, b.restorePrefix(file, "jobs"), "staged pages were discarded")
		b.requireLists("jobs")
		require.Equal(t, pages, b.pageKeys())
	})
}

func TestBackup_ReportsCorruptCollection(t *testing.T) {
	t.Parallel()
	withCollectionBackups(t, func(t *testing.T, b *collectionBackups) {
		b.createLists("jobs:corrupt")
		page := b.pageKeys()[0]
		b.createLists("jobs:intact")

		for name, damage := range map[string]kv.Op{
			"missing":      {Kind: kv.OpDelete, Key: page},
			"malformed":    {Kind: kv.OpPut, Key: page, Value: "\x01"},
			"another page": {Kind: kv.OpPut, Key: page, Value: "\x01\x00\x01\x00\x01x"},
		} {
			b.Do("default", damage)
			file, _ := b.MustSave("default")
			checked := b.check(file)
			require.Len(t, checked.CorruptCollections, 1, name)
			require.ErrorContains(t, checked.CheckCollections(), `"jobs:corrupt"`, name)

			b.redis.Do("DEL", "jobs:intact")
			require.ErrorContains(t, b.restorePrefix(file, "jobs:"), `"jobs:corrupt"`, name)
			require.Equal(t, "1", b.redis.Do("EXISTS", "jobs:intact"), name)
		}
	})
}
