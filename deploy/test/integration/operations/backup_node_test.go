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
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// saveAt takes and records a backup through a client that knows only node. It returns the result of checking the file.
func saveAt(b *framework.BackupClient, node string) (backup.Contents, error) {
	t, c := b.C.T, b.C
	t.Helper()
	lib, err := understudy.Open(understudy.Options{
		Monitors: []string{framework.NodeAt(node)}, Dial: c.Net.Host(framework.LibraryHost).Dial, SecretFile: c.Encryption(framework.LibraryHost).SecretFile,
	})
	require.NoError(t, err)
	defer lib.Close()
	at := b.Cluster
	at.Primary = lib.Service
	at.Request = func(ctx context.Context, method, path string, message, response any) error {
		return httpx.Call(ctx, c.HTTP.HTTP, method, framework.NodeAt(node), path, message, response)
	}

	inventory, err := at.Inventory(t.Context(), "")
	require.NoError(t, err)
	require.NotEmpty(t, inventory.Cluster, "backups are named after it")

	var file bytes.Buffer
	saved, saveErr := at.SaveInventory(t.Context(), &file, "", inventory)
	require.NoError(t, at.Record(t.Context(), saved))
	found, err := backup.Check(&file)
	require.Equal(t, saveErr, err)
	require.Equal(t, saved.Gaps, found.Gaps)
	return found, err
}

func TestBackup_ThroughNode(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(true), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
		c.Admin.CreateMap("orders")
		c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "read", Map: "orders"})
		bc := c.Clients.Backup()
		bc.Fill("orders", "a")
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k"})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		requireGaps := func(node string, want backup.Gaps) {
			t.Helper()
			found, err := saveAt(bc, node)
			if len(want.MaybeStale) > 0 {
				require.ErrorIs(t, err, backup.ErrIncomplete)
			} else {
				require.NoError(t, err)
			}
			require.Equal(t, want, found.Gaps)
			require.Equal(t, []int{1, 20, 1}, []int{found.Maps[0].Keys, found.Maps[1].Keys, found.Users})
		}
		requireGaps(framework.AsyncName, backup.Gaps{})
		require.NotZero(t, c.HTTP.Cluster().LastBackup)
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k"}) // Persists the commit position on the async standby.
		bc.Do("orders", kv.Op{Kind: kv.OpPut, Key: "k\xff0"})
		c.WaitAsyncCaughtUp(framework.AsyncName)

		both := []string{"default", "orders"}
		c.Monitors.CrashFirst()
		requireGaps("app1", backup.Gaps{SourceNode: "app1"})
		c.Monitors.Wipe(framework.MonitorName)
		c.Monitors.StartFirst()
		time.Sleep(2 * time.Second)
		requireGaps("app2", backup.Gaps{SourceNode: "app2"})
		c.Monitors.CrashFirst()
		c.Nodes.PowerOff("app1")
		requireGaps("app2", backup.Gaps{SourceNode: "app2", MaybeStale: both})
		c.Nodes.PowerOff("app2")
		requireGaps(framework.AsyncName, backup.Gaps{SourceNode: framework.AsyncName, MaybeStale: both})
		c.Nodes.Crash(framework.AsyncName)
		c.Nodes.Start(framework.AsyncName)
		time.Sleep(time.Second)
		requireGaps(framework.AsyncName, backup.Gaps{SourceNode: framework.AsyncName, NodeRestarted: true, MaybeStale: both})
	})
}

func TestBackup_UsesLatestReplicaWithoutPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
		bc := c.Clients.Backup()
		primary, standby := c.Roles()
		c.Nodes.Crash(standby)
		c.WaitInSync(primary)
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k"})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.PowerOff(primary)
		c.Nodes.Start(standby)
		time.Sleep(time.Second)
		found, err := saveAt(bc, standby)
		require.ErrorIs(t, err, backup.ErrIncomplete)
		require.Equal(t, backup.Gaps{MaybeStale: []string{"default"}}, found.Gaps)
		require.Equal(t, 1, found.Maps[0].Keys)

		c.Nodes.PowerOff(framework.AsyncName)
		c.Nodes.Crash(standby)
		c.Nodes.Wipe(standby)
		c.Nodes.Start(standby)
		time.Sleep(time.Second)
		saved, err := bc.Save(t.Context(), new(bytes.Buffer), "")
		require.ErrorIs(t, err, backup.ErrIncomplete)
		require.Len(t, saved.Missing, 1, "an empty replica must not be saved")
		require.Zero(t, c.HTTP.Cluster().LastBackup)
	})
}

func TestBackup_ReaderIsLimitedToItsMap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		ann := c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "read", Map: "orders"})
		check := func(addr string) {
			got := ann.Request(http.MethodGet, addr+wire.PathMapBackup+"/orders", "")
			require.Contains(t, string(got.Body), `"name":"orders"`, addr)
			require.NotRegexp(t, "ann|passwords|settings|default|record", string(got.Body))
			for _, path := range []string{"", "/maps/default", "/maps/none"} {
				require.Equal(t, problem.Forbidden, ann.Request(http.MethodGet, addr+wire.PathBackup+path, "").Code(), path)
			}
			require.Equal(t, problem.Forbidden, ann.Request(http.MethodPut, addr+wire.PathBackup, "").Code())
		}
		check(framework.MonitorAddress)
		check(framework.NodeAt("app1"))
		c.Monitors.CrashFirst()
		check(framework.NodeAt("app1"))
	})
}
