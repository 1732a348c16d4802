package operations

import (
	"bytes"
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// requireUnavailable asserts that every kind of request to a map fails, even from a client that knows its ID.
func requireUnavailable(b *framework.BackupClient, name string) {
	t, id := b.C.T, b.C.AllMaps()[name].Map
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
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		file := backUpThenOverwrite(bc)
		replaceMachines(c, "app3", "app4")
		waiting := make(chan string, 1)
		bc.Progress = func(verb, name string, _, _ int) {
			if verb != "checking" {
				return
			}
			requireUnavailable(bc, name)
			if name == protocol.DefaultMapName {
				go func() { waiting <- c.Clients.Read(name, "k") }()
				time.Sleep(100 * time.Millisecond)
			}
		}
		bc.MustRestore(file, forcedTarget())
		require.Equal(t, "saved", <-waiting)
		require.Equal(t, []string{"default", "orders"}, mapNames(c))
	})
}

// interruptAt runs a restore until it starts sending the keys of mapName, and then aborts without cleanup, as if the
// client had been killed.
func interruptAt(b *framework.BackupClient, mapName string, file []byte, to backup.Target) {
	b.C.T.Helper()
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
	_, err := killed.Restore(b.C.T.Context(), bytes.NewReader(file), to)
	require.ErrorIs(b.C.T, err, errKilled)
}

func replaceMonitorAndRebuild(c *framework.Cluster) {
	c.Monitors.CrashFirst()
	c.Monitors.Wipe(framework.MonitorName)
	c.Monitors.StartFirst()
	time.Sleep(3 * time.Second)
	c.Admin.MustRebuild("", false)
	c.WaitMaps("all replicas", framework.FullyReplicated)
}

func TestClusterRestore_StaysUnfinishedAfterRebuild(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, to := range []backup.Target{{}, forcedTarget()} {
		framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
			bc := c.Clients.Backup()
			file := backUpThenOverwrite(bc)
			c.Admin.DeleteMap("orders")
			if to.Force != nil {
				replaceMachines(c, "app1", "app2")
			} else {
				bc.Do("default", kv.Op{Kind: kv.OpDelete, Key: "k"})
			}
			interruptAt(bc, "orders", file, to)
			replaceMonitorAndRebuild(c)
			require.True(t, isRestoring(bc))
			requireUnavailable(bc, "orders")
			bc.MustRestore(file, to)
			require.False(t, isRestoring(bc))
			require.Equal(t, []string{"default", "orders"}, mapNames(c))
			require.Equal(t, "saved", c.Clients.Read("default", "k"))
			require.Equal(t, "saved", c.Clients.Read("orders", "k"))
			require.Equal(t, problem.BadRequest, c.Admin.Send(http.MethodPost, wire.PathMaps, `{"name":"restore-progress"}`).Code())
		})
	}
}

func TestBackup_ReportsUnfinishedRestoreWithoutMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		file := backUpThenOverwrite(bc)
		c.Admin.DeleteMap("orders")
		bc.Do("default", kv.Op{Kind: kv.OpDelete, Key: "k"})
		interruptAt(bc, "orders", file, backup.Target{})
		c.Monitors.CrashFirst()
		for range 2 {
			_, err := saveAt(bc, "app1")
			require.ErrorIs(t, err, backup.ErrIncomplete)
			require.ErrorContains(t, err, "restore")
			c.Nodes.Crash("app1")
			c.Nodes.Start("app1")
			time.Sleep(time.Second)
		}
	})
}
