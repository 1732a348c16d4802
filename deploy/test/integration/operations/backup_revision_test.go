package operations

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/testkit/testsize"
)

var (
	bulkDeleteLine    = regexp.MustCompile(`audit=bulk_delete`)
	undoRevisionField = regexp.MustCompile(`undo_revision=(\d+)`)
)

// undoRevision returns the revision in the audit entry of the only bulk deletion.
func undoRevision(t *testing.T, log *framework.LogBuffer) kv.Revision {
	t.Helper()
	lines := log.Matching(bulkDeleteLine)
	require.Len(t, lines, 1)
	require.Regexp(t, undoRevisionField, lines[0])

	revision, err := strconv.ParseUint(undoRevisionField.FindStringSubmatch(lines[0])[1], 10, 64)
	require.NoError(t, err)
	return kv.Revision(revision)
}

// fillShop writes a renewed session, a queue with pages and a full cache. It also leaves pages for the proxy to clean up.
func fillShop(t *testing.T, r framework.RedisClient, jobs []string) {
	t.Helper()
	r.DoLine("SELECT 1")
	for i := range 30 {
		require.Equal(t, "OK", r.Do("SET", fmt.Sprint("cached", i), strings.Repeat("c", 50_000)))
	}

	r.DoLine("SELECT 0")
	r.DoLine("SET session ada EX 100")
	r.DoLine("EXPIRE session 3600")
	for _, key := range []string{"queue", "deleted", "expired"} {
		require.Equal(t, strconv.Itoa(len(jobs)), r.Do(append([]string{"RPUSH", key}, jobs...)...))
	}
	r.DoLine("DEL deleted")
	r.DoLine("EXPIRE expired 1")
}

func TestBackupRevision_UndoesFlush(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, test := range map[string]struct {
		historyBytes int64
		restarts     bool
	}{
		"larger than the history": {historyBytes: 256 << 10},
		"after restarts":          {historyBytes: 64 << 20, restarts: true},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithLogs(t, framework.Options{Nodes: 2, Secret: true}, func(c *framework.Cluster, log *framework.LogBuffer) {
				captureLog := c.Opts.Node
				c.Opts.Node = func(name string, o *appnode.Options) {
					captureLog(name, o)
					o.HistoryBytes = test.historyBytes
				}
				flushAndUndo(c, log, test.restarts)
			})
		})
	}
}

func flushAndUndo(c *framework.Cluster, log *framework.LogBuffer, restarts bool) {
	t := c.T
	c.StartAll()
	c.Admin.CreateMap("shop")
	b := c.Clients.Backup()
	b.Do("shop", kv.Op{Kind: kv.OpPut, Key: redisformat.CacheKey(1), Value: "1048576"})
	p := c.Clients.StartProxy(c.Admin.LoginFile("shop", "shop"), "shop")
	r, subscriber := p.Redis(), p.Redis()
	subscriber.DoLine("SUBSCRIBE news")

	jobs := slices.Repeat([]string{strings.Repeat("j", 400)}, 500)
	fillShop(t, r, jobs)
	expires := time.Now().Add(time.Hour)
	time.Sleep(30 * time.Second) // for the sweeper
	require.Equal(t, "OK", r.Do("FLUSHALL"))
	time.Sleep(30 * time.Second)

	if restarts {
		for _, name := range c.Nodes.Names() {
			c.Nodes.Crash(name)
			time.Sleep(5 * time.Second)
			c.Nodes.Start(name)
			time.Sleep(15 * time.Second)
		}
	}

	var file bytes.Buffer
	saved, err := b.SaveRevision(t.Context(), &file, "shop", undoRevision(t, log))
	require.NoError(t, err)
	require.Equal(t, []int{1}, saved.Maps[0].OmittedCaches)
	b.MustRestore(file.Bytes(), backup.Target{Map: "shop", Replace: true})

	ttl, err := strconv.Atoi(r.DoLine("TTL session"))
	require.NoError(t, err)
	require.InDelta(t, time.Until(expires).Seconds(), ttl, 3)
	require.True(t, slices.Equal(jobs, strings.Fields(r.DoLine("LRANGE queue 0 -1"))))

	// A restore disconnects subscribers.
	time.Sleep(time.Second)
	subscriber = p.Redis()
	subscriber.DoLine("SUBSCRIBE news")
	require.Equal(t, "1", r.DoLine("PUBLISH news restored"))
	require.Contains(t, subscriber.Read(), "restored")
}

// Each kind of value in the caches exceeds the history, and the application continues to write.
func TestBackupRevision_UndoesFlushDespiteCaches(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithLogs(t, framework.Options{Nodes: 2, Secret: true}, func(c *framework.Cluster, log *framework.LogBuffer) {
		t := c.T
		captureLog := c.Opts.Node
		c.Opts.Node = func(name string, o *appnode.Options) {
			captureLog(name, o)
			o.HistoryBytes = 1 << 20
		}
		c.StartAll()
		c.Admin.CreateMap("shop")
		b := c.Clients.Backup()
		for _, database := range []int{1, 12} {
			b.Do("shop", kv.Op{Kind: kv.OpPut, Key: redisformat.CacheKey(database), Value: "16000000"})
		}

		r := c.Clients.StartProxy(c.Admin.LoginFile("shop", "shop"), "shop").Redis()
		r.DoLine("SELECT 1")
		require.Equal(t, "OK", r.Do("SET", "large", strings.Repeat("c", 3<<20)))
		r.DoLine("SELECT 12")
		for i := range 40 {
			require.Equal(t, "1", r.Do("HSET", "pages", strconv.Itoa(i), strings.Repeat("c", 50_000)))
		}
		r.DoLine("SELECT 0")
		r.DoLine("SET session ada")

		require.Equal(t, "OK", r.Do("FLUSHALL"))
		for range 3 {
			r.DoLine("INCR visits")
			time.Sleep(10 * time.Second)
		}

		var file bytes.Buffer
		_, err := b.SaveRevision(t.Context(), &file, "shop", undoRevision(t, log))
		require.NoError(t, err)
		b.MustRestore(file.Bytes(), backup.Target{Map: "shop", Replace: true})
		require.Equal(t, "ada", r.DoLine("GET session"))
	})
}

// A backup that has started survives the compaction of its revision, even with caches ahead of it. The next one fails.
func TestBackupRevision_NeedsRevisionOnlyAtStart(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		b := c.Clients.Backup()
		want := fillCaches(b, kv.PageBytes/2)
		flushed := b.Do("default", deleteAll.Then...).Revision
		b.OnHalfway("saving", "default", func() {
			b.Do("default", kv.Op{Kind: kv.OpCompact, At: flushed})
			time.Sleep(time.Second)
		})

		var file bytes.Buffer
		saved, err := b.SaveRevision(t.Context(), &file, "default", flushed-1)
		require.NoError(t, err)
		require.NoError(t, b.Record(t.Context(), saved))
		require.Zero(t, c.HTTP.Cluster().LastBackup)
		b.MustRestore(file.Bytes(), backup.Target{Map: "copy"})
		b.RequireState("copy", want)

		file.Reset()
		for at, message := range map[kv.Revision]string{flushed - 1: "the history now starts at", flushed + 1: "in the future"} {
			_, err = b.SaveRevision(t.Context(), &file, "default", at)
			require.ErrorContains(t, err, message)
			require.Zero(t, file.Len())
		}

		_, err = b.SaveRevision(t.Context(), &file, "default", flushed)
		require.NoError(t, err)
	})
}
