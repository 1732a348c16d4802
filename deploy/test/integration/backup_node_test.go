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
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// saveAt takes and records a backup through a client that knows only node. It returns the result of checking the file.
func (b *backupClient) saveAt(node string) (backup.Contents, error) {
	t, c := b.c.t, b.c
	t.Helper()
	lib, err := understudy.Open(understudy.Options{
		Monitors: []string{address(node)}, Dial: c.net.Host(libraryHost).Dial, SecretFile: c.encryption(libraryHost).SecretFile,
	})
	require.NoError(t, err)
	defer lib.Close()
	at := b.Cluster
	at.Primary = lib.Service
	at.Request = func(ctx context.Context, method, path string, message, response any) error {
		return httpx.Call(ctx, c.http.http, method, address(node), path, message, response)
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
	withCluster(t, withAsyncStandbys(true), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, memnet.Link{})
		c.createMap("orders")
		c.addUser(wire.UserRequest{Name: "ann", Permission: "read", Map: "orders"})
		bc := c.backupClient()
		bc.fill("orders", "a")
		bc.do("default", kv.Op{Kind: kv.OpPut, Key: "k"})
		c.waitAsyncCaughtUp(asyncName)
		requireGaps := func(node string, want backup.Gaps) {
			t.Helper()
			found, err := bc.saveAt(node)
			require.NoError(t, err)
			require.Equal(t, want, found.Gaps)
			require.Equal(t, []int{1, 20, 1}, []int{found.Maps[0].Keys, found.Maps[1].Keys, found.Users})
		}
		requireGaps(asyncName, backup.Gaps{})
		require.NotZero(t, c.http.cluster().LastBackup)
		bc.do("default", kv.Op{Kind: kv.OpPut, Key: "k"}) // Persists the commit position on the async standby.
		bc.do("orders", kv.Op{Kind: kv.OpPut, Key: "k\xff0"})
		c.waitAsyncCaughtUp(asyncName)

		both := []string{"default", "orders"}
		c.crashFirstMonitor()
		requireGaps("app1", backup.Gaps{SourceNode: "app1"})
		c.wipeMonitor(monitorName)
		c.startFirstMonitor()
		time.Sleep(2 * time.Second)
		requireGaps("app2", backup.Gaps{SourceNode: "app2"})
		c.crashFirstMonitor()
		c.powerOff("app1")
		requireGaps("app2", backup.Gaps{SourceNode: "app2", MaybeStale: both})
		c.powerOff("app2")
		requireGaps(asyncName, backup.Gaps{SourceNode: asyncName, MaybeStale: both})
		c.crash(asyncName)
		c.start(asyncName)
		time.Sleep(time.Second)
		requireGaps(asyncName, backup.Gaps{SourceNode: asyncName, NodeRestarted: true, MaybeStale: both})
	})
}

func TestBackup_UsesLatestReplicaWithoutPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, memnet.Link{})
		bc := c.backupClient()
		primary, standby := c.roles()
		c.crash(standby)
		c.waitInSync(primary)
		bc.do("default", kv.Op{Kind: kv.OpPut, Key: "k"})
		c.waitAsyncCaughtUp(asyncName)
		c.powerOff(primary)
		c.start(standby)
		time.Sleep(time.Second)
		found, err := bc.saveAt(standby)
		require.ErrorIs(t, err, backup.ErrIncomplete)
		require.Equal(t, backup.Gaps{MaybeStale: []string{"default"}}, found.Gaps)
		require.Equal(t, 1, found.Maps[0].Keys)

		c.powerOff(asyncName)
		c.crash(standby)
		c.wipe(standby)
		c.start(standby)
		time.Sleep(time.Second)
		saved, err := bc.Save(t.Context(), new(bytes.Buffer), "")
		require.ErrorIs(t, err, backup.ErrIncomplete)
		require.Len(t, saved.Missing, 1, "an empty replica must not be saved")
		require.Zero(t, c.http.cluster().LastBackup)
	})
}

func TestBackup_ReaderIsLimitedToItsMap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		ann := c.addUser(wire.UserRequest{Name: "ann", Permission: "read", Map: "orders"})
		check := func(addr string) {
			got := ann.request(http.MethodGet, addr+wire.PathMapBackup+"/orders", "")
			require.Contains(t, string(got.body), `"name":"orders"`, addr)
			require.NotRegexp(t, "ann|passwords|settings|default|record", string(got.body))
			for _, path := range []string{"", "/maps/default", "/maps/none"} {
				require.Equal(t, problem.Forbidden, ann.request(http.MethodGet, addr+wire.PathBackup+path, "").code(), path)
			}
			require.Equal(t, problem.Forbidden, ann.request(http.MethodPut, addr+wire.PathBackup, "").code())
		}
		check(monitorAddress)
		check(address("app1"))
		c.crashFirstMonitor()
		check(address("app1"))
	})
}
