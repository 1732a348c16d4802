package integration

import (
	"bytes"
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// requireUnavailable asserts that every kind of request to a map fails, even from a client that knows its ID.
func (b *backupClient) requireUnavailable(name string) {
	t, id := b.c.t, b.c.allMaps()[name].Map
	t.Helper()
	s, end := b.Primary(id)
	defer end()
	requireRejected := func(what string, send func(context.Context) error) {
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		err := send(ctx)
		require.Error(t, err, "%s of map %s", what, name)
		require.NotEqual(t, problem.BadRequest, problem.CodeOf(err), "%v", err)
	}
	for _, level := range []kv.Consistency{kv.Linearizable, kv.Stale} {
		requireRejected("a read", func(ctx context.Context) error {
			_, err := s.Range(ctx, &kv.RangeRequest{Map: id, Key: "k", Consistency: level})
			return err
		})
	}
	requireRejected("a write", func(ctx context.Context) error {
		_, err := s.Txn(ctx, &kv.Txn{Map: id, Then: []kv.Op{{Kind: kv.OpPut, Key: "lock"}}})
		return err
	})
}

func TestForcedRestore_MapUnavailableUntilRestored(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		file := bc.backUpThenOverwrite()
		replaceMachines(c, "app3", "app4")
		waiting := make(chan string, 1)
		bc.Progress = func(verb, name string, _, _ int) {
			if verb != "checking" {
				return
			}
			bc.requireUnavailable(name)
			if name == protocol.DefaultMapName {
				go func() { waiting <- c.read(name, "k") }()
				time.Sleep(100 * time.Millisecond)
			}
		}
		bc.restore(file, forcedTarget())
		require.Equal(t, "saved", <-waiting)
		require.Equal(t, []string{"default", "orders"}, mapNames(c))
	})
}

// interruptAt runs a restore until it starts sending the keys of mapName, and then aborts without cleanup, as if the
// client had been killed.
func (b *backupClient) interruptAt(mapName string, file []byte, to backup.Target) {
	b.c.t.Helper()
	killed, dead := b.Cluster, false
	killed.Request = func(ctx context.Context, method, path string, message, response any) error {
		if dead {
			return errKilled
		}
		return b.Request(ctx, method, path, message, response)
	}
	remaining := 1000
	killed.Primary = func(id protocol.MapID) (kv.Service, func()) {
		s, end := b.Primary(id)
		return killedService{s, &remaining}, end
	}
	killed.Progress = func(_, name string, _, _ int) {
		if name == mapName {
			dead, remaining = true, 0
		}
	}
	_, err := killed.Restore(b.c.t.Context(), bytes.NewReader(file), to)
	require.ErrorIs(b.c.t, err, errKilled)
}

func replaceMonitorAndRebuild(c *cluster) {
	c.crashFirstMonitor()
	c.wipeMonitor(monitorName)
	c.startFirstMonitor()
	time.Sleep(3 * time.Second)
	c.mustRebuild("", false)
	c.waitMaps("all replicas", fullyReplicated)
}

func TestClusterRestore_StaysUnfinishedAfterRebuild(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, to := range []backup.Target{{}, forcedTarget()} {
		withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
			bc := c.backupClient()
			file := bc.backUpThenOverwrite()
			c.deleteMap("orders")
			if to.Force != nil {
				replaceMachines(c, "app1", "app2")
			} else {
				bc.do("default", kv.Op{Kind: kv.OpDelete, Key: "k"})
			}
			bc.interruptAt("orders", file, to)
			replaceMonitorAndRebuild(c)
			require.True(t, bc.isRestoring())
			bc.requireUnavailable("orders")
			bc.restore(file, to)
			require.False(t, bc.isRestoring())
			require.Equal(t, []string{"default", "orders"}, mapNames(c))
			require.Equal(t, "saved", c.read("default", "k"))
			require.Equal(t, "saved", c.read("orders", "k"))
			require.Equal(t, problem.BadRequest, c.admin(http.MethodPost, wire.PathMaps, `{"name":"restore-progress"}`).code())
		})
	}
}

func TestBackup_ReportsUnfinishedRestoreWithoutMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		file := bc.backUpThenOverwrite()
		c.deleteMap("orders")
		bc.do("default", kv.Op{Kind: kv.OpDelete, Key: "k"})
		bc.interruptAt("orders", file, backup.Target{})
		c.crashFirstMonitor()
		for range 2 {
			_, err := bc.saveAt("app1")
			require.ErrorIs(t, err, backup.ErrIncomplete)
			require.ErrorContains(t, err, "restore")
			c.crash("app1")
			c.start("app1")
			time.Sleep(time.Second)
		}
	})
}
