package e2e

import (
	"archive/zip"
	"compress/flate"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/kv"
)

const (
	year = 365 * 24 * time.Hour
	// pagedElements elements of pagedBytes exceed both the size of a root and the number of elements in a node.
	pagedElements, pagedBytes = 300, 250
	// largeBytes needs overflow pages.
	largeBytes = 1600 << 10
	// registryCommands exceeds the number of Raft entries after which a monitor writes a snapshot.
	registryCommands = 1050
)

// TestStoredCluster_Write runs the previous release, and archives its files for [TestOldFiles_StoredClusterIsIntact].
func TestStoredCluster_Write(t *testing.T) {
	if *storeCluster == "" {
		t.Skip("runs only with -store-cluster")
	}
	require.NoFileExists(t, *storeCluster)
	previous, err := buildPrevious(t.Context())
	require.NoError(t, err)
	withPrevious := func(_ *fixture, o *cluster.Options) {
		o.Binaries = previous
		o.Secure = true
		o.ConfirmMoves = true // It stores the monitor's address.
	}
	w := clusterWriter{newFixture(t, withPrevious), previous.Client}

	w.must("user", "add", "shop", "--can", "write", "--map", "default", "--write-login", filepath.Join(w.Dir(), "shop.login"))
	proxy := w.connectRedis("shop", w.cli)
	w.writeBeforeSnapshot(proxy)
	w.snapshotMap()
	w.writeAfterSnapshot(proxy)

	contents := storedContents{Reads: w.recordReads(proxy)}
	w.stopProxy()
	w.writeRegistry() // It comes last, because the primary declines offers after a crash.
	contents.Time = time.Now()
	contents.Keys = w.describeKeys()
	w.must("backup", "save", filepath.Join(w.Dir(), "backup.jsonl.gz"))
	w.writeToken()

	// One node stops cleanly, and the other crashes.
	w.awaitConverged()
	require.NoError(t, w.Terminate("m1"))
	require.NoError(t, w.Terminate("app1"))
	w.kill("app2")

	// The writes must not be in the archive, so record them on a copy.
	reopened := clusterWriter{newFixture(t, withPrevious, withStoredCluster(os.DirFS(w.Dir()))), previous.Client}
	requireKeys(t, contents, reopened.describeKeys())
	contents.Writes = reopened.recordWrites(reopened.connectRedis("shop", w.cli))

	text, err := json.MarshalIndent(contents, "", " ")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(w.Dir(), "contents.json"), text, 0o600))
	w.archive(*storeCluster,
		"m1", "m1.addresses", "app1", "app2", "secret", "token", "shop.login", "audit.login", "backup.jsonl.gz", "contents.json")
}

// clusterWriter fills a cluster of the previous release.
type clusterWriter struct {
	*fixture
	cli string // the path of that release's CLI
}

func (w clusterWriter) must(args ...string) {
	w.t.Helper()
	w.mustRun(w.cli, args...)
}

// awaitSlowly is like [fixture.await], for conditions that take minutes.
func (w clusterWriter) awaitSlowly(what string, cond func() bool) {
	w.t.Helper()
	for end := time.Now().Add(10 * time.Minute); !cond(); time.Sleep(time.Second) {
		require.True(w.t, time.Now().Before(end), "timed out waiting until: %s", what)
	}
}

// writeRegistry adds a setting and a crash both before and after a snapshot of the registry, and then a second user.
func (w clusterWriter) writeRegistry() {
	w.must("config", "set", snapshottedConfig, offersDisabledConfig)
	w.crashPrimary()

	// A node would write a snapshot of all its records a minute after its start.
	for _, node := range w.Nodes() {
		require.NoError(w.t, w.Terminate(node))
	}
	for i := range registryCommands {
		w.must("config", "set", fmt.Sprintf("replace-after=%dm", 10+i%2))
	}

	// Raft checks every two to four minutes whether a snapshot is due.
	w.awaitSlowly("the registry has a snapshot", func() bool {
		complete, err := filepath.Glob(filepath.Join(w.DataDir("m1"), "snapshots", "*[0-9]"))
		return err == nil && len(complete) > 0
	})

	w.start(w.Nodes()...)
	w.awaitConverged()
	w.must("user", "add", "audit", "--can", "read", "--write-login", filepath.Join(w.Dir(), "audit.login"))
	w.must("config", "set", loggedConfig)
	w.crashPrimary()

	// The history counts the keys of a partial restore.
	backup := filepath.Join(w.t.TempDir(), "backup.jsonl")
	w.must("backup", "save", backup)
	w.must("put", "native", "overwritten")
	w.must("backup", "restore", backup, "--map", "default", "--key", "native", "--overwrite")
}

func (w clusterWriter) crashPrimary() {
	before := w.awaitServing()
	w.kill(before.Primary)
	w.awaitSuccessor(before)
	w.start(before.Primary)
	w.awaitConverged()
}

func (w clusterWriter) writeBeforeSnapshot(c redisConn) {
	w.must("put", "native", "value")
	w.must("put", "native:expiring", "value", "--ttl", (90 * year).String())
	w.must("put", strings.Repeat("k", kv.MaxKey), "long key")
	w.putLeased("native:leased")
	w.must("redis", "cache", "--db", fmt.Sprint(storedCache), "--size", "2MiB")

	c.must(w.t, "SELECT", 0)
	c.must(w.t, "CONFIG", "SET", "notify-keyspace-events", "EA") // Changes then keep their events.
	c.must(w.t, "SET", "patched:string", compressible(6, 2000), "PXAT", time.Now().Add(90*year).UnixMilli())
	w.writeCollections(c, "small:", 9, 10)
	w.writeCollections(c, "paged:", pagedElements, pagedBytes)
	w.writeStrings(c, "small:")
	c.must(w.t, "SET", "large:string", compressible(1, largeBytes), "EX", int64(80*year/time.Second))
	c.must(w.t, "RPUSH", "large:list", "first", compressible(2, largeBytes), "last")
	c.must(w.t, "HSET", "large:hash", "small", "value", "large", compressible(3, largeBytes))
	c.must(w.t, "ZADD", "large:zset", 1, "small", 2, compressible(4, largeBytes))

	for _, database := range []int{1, storedCache, 15} {
		c.must(w.t, "SELECT", database)
		if database == storedCache {
			w.evict(c)
		}
		w.writeCollections(c, "small:", 9, 10)
		w.writeStrings(c, "small:")
	}
	w.deleteKeys(c)
}

// snapshotMap restarts the nodes with a threshold that makes them write a snapshot.
func (w clusterWriter) snapshotMap() {
	for _, node := range w.Nodes() {
		require.False(w.t, w.hasSnapshot(node))
		require.NoError(w.t, w.AddFlags(node, "-snapshot-bytes", "64KiB"))
		require.NoError(w.t, w.Terminate(node))
		w.start(node)
		w.awaitConverged()
		w.await(node+" has a snapshot", func() bool { return w.hasSnapshot(node) })

		// The next restart must not cause another.
		require.NoError(w.t, w.AddFlags(node, "-snapshot-bytes", "1GiB"))
	}
}

// writeAfterSnapshot writes less than the snapshot's size, because more would cause another snapshot.
func (w clusterWriter) writeAfterSnapshot(c redisConn) {
	w.must("put", "native", "later value")
	w.putLeased("later:leased")

	c.must(w.t, "SELECT", 0)
	w.writeCollections(c, "later:", 9, 10)
	w.writeStrings(c, "later:")
	c.must(w.t, "ZADD", "later:large:zset", 1, compressible(5, largeBytes))
	c.must(w.t, "SETRANGE", "patched:string", 1000, patchedText)
	c.must(w.t, "LSET", "paged:list", 100, "later")
	c.must(w.t, "HSET", "paged:hash", 100, "later")
	c.must(w.t, "SADD", "paged:set", "later")
	c.must(w.t, "ZADD", "paged:zset", 100, "later")
	c.must(w.t, "XADD", "paged:stream", "MINID", 4, "1000-1", "field", "later")
	c.must(w.t, "RENAME", "small:geo", "later:renamed")
	w.deleteKeys(c)
}

// compressible returns size bytes that compress well, but that differ for each seed and in each page.
func compressible(seed, size int) string {
	var b strings.Builder
	for b.Len() < size {
		fmt.Fprintf(&b, "%d/%d%s", seed, b.Len(), strings.Repeat(".", min(size, 50_000)))
	}
	return b.String()[:size]
}

// writeCollections writes a collection of each type, from n elements of the given size.
func (w clusterWriter) writeCollections(c redisConn, prefix string, n, size int) {
	list, hash, set, zset, stream := prefix+"list", prefix+"hash", prefix+"set", prefix+"zset", prefix+"stream"
	var elements, fields, members redis.Args
	c.must(w.t, "MULTI")
	for i := 1; i <= n; i++ {
		element := compressible(i, size)
		elements = append(elements, element)
		fields = append(fields, i, element)
		members = append(members, float64(i-5)/4, element)
		c.must(w.t, "XADD", stream, i, "field", element)
	}
	c.must(w.t, "EXEC")
	c.must(w.t, "RPUSH", redis.Args{list}.Add(elements...)...)
	c.must(w.t, "HSET", redis.Args{hash}.Add(fields...)...)
	c.must(w.t, "SADD", redis.Args{set}.Add(elements...)...)
	c.must(w.t, "ZADD", redis.Args{zset}.Add(members...)...)

	c.must(w.t, "LPOP", list)
	c.must(w.t, "HDEL", hash, 2)
	c.must(w.t, "EXPIRE", hash, int64(70*year/time.Second))
	c.must(w.t, "SREM", set, elements[2])
	c.must(w.t, "ZADD", zset, "-inf", "lowest", "inf", "highest")

	// The group has acknowledged, pending and undelivered entries. The stream loses entries at both ends and in between.
	c.must(w.t, "XGROUP", "CREATE", stream, "workers", 0)
	c.must(w.t, "XREADGROUP", "GROUP", "workers", "ada", "COUNT", 4, "STREAMS", stream, ">")
	c.must(w.t, "XREADGROUP", "GROUP", "workers", "bob", "COUNT", 2, "STREAMS", stream, ">")
	c.must(w.t, "XACK", stream, "workers", 1, 2)
	c.must(w.t, "XDEL", stream, 5, n)
	c.must(w.t, "XTRIM", stream, "MAXLEN", n-4)
}

// writeStrings writes each kind of string, and the collections that [clusterWriter.writeCollections] lacks.
func (w clusterWriter) writeStrings(c redisConn, prefix string) {
	c.must(w.t, "MSET", prefix+"string", "Zoë", prefix+"empty", "", prefix+"\xff\x00", "\xffUSR\x00\xfe")
	c.must(w.t, "SET", prefix+"expiring", "value", "PX", (100 * year).Milliseconds())
	c.must(w.t, "INCRBY", prefix+"counter", 41)
	c.must(w.t, "SETBIT", prefix+"bits", 9999, 1)
	c.must(w.t, "PFADD", prefix+"visitors", "ada", "bob", "eve")
	c.must(w.t, "GEOADD", prefix+"geo", 13.361389, 38.115556, "Palermo", 15.087269, 37.502669, "Catania")

	// These streams have no group, and the second has only its last ID.
	c.must(w.t, "XADD", prefix+"log", "7-1", "a", 1, "b", 2)
	c.must(w.t, "XADD", prefix+"drained", "MAXLEN", 0, "7-1", "a", 1)
}

// evict overfills the selected cache. It then empties it, so that no later version needs to evict anything.
func (w clusterWriter) evict(c redisConn) {
	var keys redis.Args
	for i := range 10 {
		keys = append(keys, fmt.Sprint("evicted:", i))
		c.must(w.t, "SET", keys[i], compressible(i, 256<<10))
	}
	w.await("a key is evicted", func() bool { return c.must(w.t, "EXISTS", keys...) != int64(len(keys)) })
	c.must(w.t, "DEL", keys...)
}

// deleteKeys deletes keys by request, by expiry and with their database.
func (w clusterWriter) deleteKeys(c redisConn) {
	c.must(w.t, "SELECT", 3)
	c.must(w.t, "MSET", "deleted", 1, "expired", 1, "flushed", 1)
	c.must(w.t, "DEL", "deleted")
	c.must(w.t, "PEXPIRE", "expired", 500)
	w.await("the key has expired", func() bool { return c.must(w.t, "EXISTS", "expired") == int64(0) })
	c.must(w.t, "FLUSHDB")
}

// putLeased writes a key with a lease, which the CLI cannot do.
func (w clusterWriter) putLeased(key string) {
	lib := w.openLibrary()
	defer lib.Close()

	granted, err := lib.Txn(w.t.Context(), kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, TTL: 60 * year}}})
	require.NoError(w.t, err)
	_, err = lib.Txn(w.t.Context(), kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: key, Value: "value", Lease: granted.Op(0).Lease.ID}}})
	require.NoError(w.t, err)
}

// recordReads reads every Redis key, as a whole and through each of its indexes. No reply depends on the time.
func (w clusterWriter) recordReads(c redisConn) (commands []storedCommand) {
	w.eachKey(c, &commands, func(key, kind string, record func(...string)) {
		switch kind {
		case "string":
			record("GET", key)
			if strings.HasSuffix(key, ":visitors") {
				record("PFCOUNT", key)
			}
		case "list":
			record("LRANGE", key, "0", "-1")
			record("LINDEX", key, "-2")
		case "hash":
			record("HGETALL", key)
			record("HMGET", key, "1", "2", "100", "large")
		case "set":
			record("SMEMBERS", key)
			record("SMISMEMBER", key, compressible(1, 10), compressible(1, pagedBytes), compressible(3, pagedBytes), "later")
		case "zset":
			record("ZRANGE", key, "0", "-1", "WITHSCORES")
			record("ZMSCORE", key, compressible(1, 10), compressible(1, pagedBytes), "highest", "small", "Palermo")
			if key == "large:zset" {
				record("ZSCORE", key, compressible(4, largeBytes))
			}
		case "stream":
			record("XRANGE", key, "-", "+")
			record("XLEN", key)
			record("XINFO", "STREAM", key)
			record("XINFO", "GROUPS", key)
			if strings.HasSuffix(key, ":stream") {
				record("XPENDING", key, "workers")
			}
		default:
			require.FailNow(w.t, "unknown type", kind)
		}
	})
	return commands
}

// recordWrites modifies the Redis keys, and reads them again.
func (w clusterWriter) recordWrites(c redisConn) (commands []storedCommand) {
	w.eachKey(c, &commands, func(key, kind string, record func(...string)) {
		switch kind {
		case "string":
			// The profile's keys, which have no colon, can be read-only.
			if strings.Contains(key, ":") && !strings.HasSuffix(key, ":visitors") {
				record("APPEND", key, "!")
			}
		case "list":
			record("LMOVE", key, key, "LEFT", "RIGHT")
		case "hash":
			record("HSET", key, "1", "changed", "added", "value")
		case "set":
			record("SADD", key, "later", "added")
		case "zset":
			record("ZPOPMIN", key)
		case "stream":
			if !strings.HasSuffix(key, ":stream") {
				record("XADD", key, "7-*", "a", "2") // The reply shows the last ID.
				return
			}
			record("XREADGROUP", "GROUP", "workers", "ada", "STREAMS", key, "0")
			record("XREADGROUP", "GROUP", "workers", "eve", "COUNT", "1", "STREAMS", key, ">")
			record("XAUTOCLAIM", key, "workers", "eve", "0", "0")
		}
	})
	return append(commands, w.recordReads(c)...)
}

// eachKey calls visit for each Redis key. Its record function sends a command to the key's database, and appends it to
// commands together with its reply.
func (w clusterWriter) eachKey(c redisConn, commands *[]storedCommand, visit func(key, kind string, record func(...string))) {
	for _, database := range []int{0, 1, storedCache, 3, 15} {
		record := func(words ...string) {
			command := storedCommand{Database: database}
			for _, word := range words {
				command.Words = append(command.Words, quotedBytes(word))
			}
			command.Reply = c.describeReply(w.t, command)
			*commands = append(*commands, command)
		}

		record("DBSIZE")
		keys, err := redis.Strings(c.must(w.t, "KEYS", "*"), nil)
		require.NoError(w.t, err)
		for _, key := range keys {
			record("TYPE", key)
			visit(key, c.must(w.t, "TYPE", key).(string), record)
		}
	}
}

// stopProxy stops the proxy, and waits until the keys that it needed only briefly have expired.
func (w clusterWriter) stopProxy() {
	require.NoError(w.t, w.Terminate("shop"))
	w.awaitSlowly("no key expires soon", func() bool {
		return !slices.ContainsFunc(w.describeKeys(), func(k storedKey) bool {
			return k.Lease != 0 && k.TTL < year && !strings.HasSuffix(string(k.Key), ":leased")
		})
	})
}

// writeToken stores the join token. The CLI prints it only for root on a configured machine, so it gets its own /etc.
func (w clusterWriter) writeToken() {
	etc := w.t.TempDir()
	settings := fmt.Sprintf("UNDERSTUDY_NAME=m1\nUNDERSTUDY_LISTEN=%s\nUNDERSTUDY_SECRET_FILE=%s\n",
		strings.TrimPrefix(w.MonitorURL(), "http://"), w.SecretFile())
	require.NoError(w.t, os.Mkdir(filepath.Join(etc, "understudy"), 0o700))
	require.NoError(w.t, os.WriteFile(filepath.Join(etc, "understudy", "monitor.env"), []byte(settings), 0o600))

	script := `mount --bind "$1" /etc && unset UNDERSTUDY_SECRET_FILE && exec "$2" cluster token`
	token := w.run("unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh", etc, w.cli)
	require.Zero(w.t, token.code, token.stderr)
	require.NoError(w.t, os.WriteFile(filepath.Join(w.Dir(), "token"), []byte(token.stdout), 0o600))
}

// archive writes the named files and directories of the cluster to a ZIP file. It omits the files named reserve, which
// only hold disk space.
func (w clusterWriter) archive(path string, names ...string) {
	require.NoError(w.t, os.MkdirAll(filepath.Dir(path), 0o755))
	file, err := os.Create(path)
	require.NoError(w.t, err)
	out := zip.NewWriter(file)
	out.RegisterCompressor(zip.Deflate, func(to io.Writer) (io.WriteCloser, error) { return flate.NewWriter(to, flate.BestCompression) })

	dir := os.DirFS(w.Dir())
	for _, name := range names {
		require.NoError(w.t, fs.WalkDir(dir, name, func(name string, entry fs.DirEntry, err error) error {
			if err != nil || entry.IsDir() || entry.Name() == "reserve" {
				return err
			}
			to, err := out.Create(name)
			if err != nil {
				return err
			}
			_, err = to.Write(readStored(w.t, dir, name))
			return err
		}))
	}
	require.NoError(w.t, out.Close())
	require.NoError(w.t, file.Close())
}
