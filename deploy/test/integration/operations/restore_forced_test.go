package operations

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// forcedTarget returns the target for "understudy backup restore --force --confirm-stopped".
func forcedTarget(discard ...string) backup.Target {
	return backup.Target{Force: &backup.Force{Reason: "fire", ConfirmStopped: true, Discard: discard}}
}

// backUpThenOverwrite returns a backup in which k is "saved" in the maps "default" and "orders", and then overwrites
// both values.
func backUpThenOverwrite(b *framework.BackupClient) []byte {
	b.C.Admin.CreateMap("orders")
	putAll(b, "saved", "default", "orders")
	file, _ := b.MustSave("")
	putAll(b, "newer", "default", "orders")
	return file
}

// replaceMachines powers off app1 and app2, and starts empty nodes with the given names.
func replaceMachines(c *framework.Cluster, names ...string) {
	c.Nodes.PowerOff("app1")
	c.Nodes.PowerOff("app2")
	for _, name := range names {
		c.Nodes.ByName[name] = framework.NewNode(c.Disks.NewDisk())
		c.Nodes.Start(name)
	}
	time.Sleep(3 * time.Second)
}

func restoreWarnings(b *framework.BackupClient, file []byte, to backup.Target) string {
	b.C.T.Helper()
	res, err := b.Restore(b.C.T.Context(), bytes.NewReader(file), to)
	require.NoError(b.C.T, err)
	return strings.Join(res.Notes, "\n")
}

func TestForcedRestore_AfterLosingBothNodes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		bc := c.Clients.Backup()
		c.Admin.CreateMap("dropped")
		c.Admin.AddUser(wire.UserRequest{Name: "removed", Permission: "read"})
		file := backUpThenOverwrite(bc)
		requireRejected(bc, file, forcedTarget(), "this restore includes none")
		c.Admin.DeleteMap("dropped")
		c.Admin.CreateMap("later")
		c.Admin.MustSend(http.MethodDelete, wire.PathUsers+"/removed", "")
		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"request_timeout":"7s"}`)
		shop := c.Admin.AddUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "orders"})
		replaceMachines(c, "app1", "app2")

		for _, to := range []backup.Target{{}, {Replace: true}, framework.ReplaceDefault} {
			requireRejected(bc, file, to, "add --force --reason TEXT")
		}
		requireRejected(bc, file, backup.Target{Force: &backup.Force{Reason: "fire"}}, "add --confirm-stopped (nothing was restored)")
		require.False(t, isRestoring(bc))
		warnings := restoreWarnings(bc, file, forcedTarget())
		require.Contains(t, warnings, "map later is not in the backup and is still lost")
		require.Contains(t, warnings, "map dropped was not in the cluster and has been recreated")
		require.Equal(t, []string{"default", "dropped", "later", "orders"}, mapNames(c))
		require.Equal(t, "saved", string(shop.Request(http.MethodGet, framework.MonitorAddress+"/v1/maps/orders/kv/k", "").Body))
		require.Equal(t, "saved", bc.State("default")["k"])

		c.Admin.MustSend(http.MethodDelete, wire.PathMaps+"/later?yes=later&confirm_stopped=true", "")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		require.EqualValues(t, 7*time.Second, c.HTTP.Cluster().Settings.RequestTimeout)
		_, saved := bc.MustSave("")
		require.Equal(t, 1, saved.Users)
	})
}

func TestForcedRestore_LostNodesReturn(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.TwoNodes()
	o.Monitors = 1
	o.Replicas = 2
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		file := backUpThenOverwrite(bc)
		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"min_replicas":2}`)
		replaceMachines(c, "app3", "app4")
		bc.MustRestore(file, forcedTarget())
		c.WaitMaps("all replicas", framework.FullyReplicated)

		c.Nodes.Start("app1")
		c.Nodes.Start("app2")
		for _, name := range []string{"app1", "app2"} {
			c.Eventually(name+" has quarantined its replicas", func() bool { return c.Disks.CountFiles(name, "/data/aside") == 2 })
		}
		require.Equal(t, "saved", c.Clients.Read("default", "k"))
		require.Equal(t, "saved", c.Clients.Read("orders", "k"))
	})
}

func TestForcedRestore_RequiresDiscardingAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		file := backUpThenOverwrite(bc)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		replaceMachines(c, "app1", "app2")
		requireRejected(bc, file, forcedTarget(), "the asynchronous standby far is running and has a replica of map default")
		c.Admin.ForceFailover(framework.AsyncName)
		requireRejected(bc, file, forcedTarget(), "add --discard far")
		require.Contains(t, restoreWarnings(bc, file, forcedTarget(framework.AsyncName)), "map default is not lost and was left unchanged")
		require.Equal(t, "newer", c.Clients.Read("default", "k"))
		require.Equal(t, "saved", c.Clients.Read("orders", "k"))
	})
}

// After the kill, the old nodes either stay lost or return. If they return, any map that has not been forcibly replaced
// yet survives.
func TestForcedRestore_CanBeRetriedAfterKill(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, nodesReturn := range []bool{false, true} {
		for steps, done := 3, false; !done && !t.Failed(); steps++ {
			framework.WithCluster(t, framework.Options{Nodes: 2, Replicas: 2}, func(t *testing.T, c *framework.Cluster) {
				bc := c.Clients.Backup()
				file := backUpThenOverwrite(bc)
				replaceMachines(c, "app3")
				_, err := killedAfter(bc, steps).Restore(t.Context(), bytes.NewReader(file), forcedTarget())
				done = err == nil || (nodesReturn && c.MapStatus().Serving)
				want := map[string]string{"default": "saved", "orders": "saved"}
				for name, m := range c.AllMaps() {
					switch {
					case m.Hidden:
					case !m.Serving && nodesReturn:
						want[name] = "newer"
					case m.Serving && c.Clients.Read(name, "k") == "metadata":
						want[name] = "written since"
						putAll(bc, want[name], name)
					}
				}
				if nodesReturn {
					c.Nodes.Start("app1")
					c.Nodes.Start("app2")
					time.Sleep(2 * time.Second)
				}
				if err != nil {
					require.True(t, isRestoring(bc), "after %d steps", steps)
					restoreWarnings(bc, file, forcedTarget())
				}
				require.False(t, isRestoring(bc))
				require.Equal(t, []string{"default", "orders"}, mapNames(c))
				for name, value := range want {
					require.Equal(t, value, c.Clients.Read(name, "k"), "map %s after %d steps", name, steps)
				}
			})
		}
	}
}

// truncateOrdersMap returns a copy of the backup in which the map "orders" is truncated after its first line.
func truncateOrdersMap(file []byte) []byte {
	lines := bytes.SplitAfter(file, []byte("\n"))
	at := slices.IndexFunc(lines, func(l []byte) bool { return bytes.HasPrefix(l, []byte(`{"type":"map","map":"orders"`)) })
	cut := append(bytes.Join(lines[:at+2], nil), `{"type":"missing","map":"orders","reason":"no answer"}`+"\n"...)
	return fmt.Appendf(cut, `{"type":"sum","sha256":"%x"}`+"\n", sha256.Sum256(cut))
}

func TestForcedRestore_TruncatedMapIsNotRestored(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, checked := range []bool{true, false} {
		framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
			bc, to := c.Clients.Backup(), forcedTarget()
			file := backUpThenOverwrite(bc)
			broken := truncateOrdersMap(file)
			replaceMachines(c, "app1", "app2")
			if checked {
				contents, err := backup.Check(bytes.NewReader(broken))
				require.ErrorIs(t, err, backup.ErrIncomplete)
				to.Force.Missing = contents.Missing
				require.Contains(t, restoreWarnings(bc, broken, to), "map orders is not in the backup and is still lost")
				require.False(t, c.AllMaps()["orders"].Serving)
			} else {
				requireRejected(bc, broken, to, "the backup is missing map orders, which is now empty")
				requireRejected(bc, broken, to, "the backup is missing map orders, which is now empty")
				require.True(t, isRestoring(bc))
				requireUnavailable(bc, "orders")
			}
			bc.MustRestore(file, backup.Target{Map: "orders", Force: forcedTarget().Force})
			if !checked {
				restoreWarnings(bc, broken, to)
			}
			require.False(t, isRestoring(bc))
			require.Equal(t, "saved", c.Clients.Read("default", "k"))
			require.Equal(t, "saved", c.Clients.Read("orders", "k"))
		})
	}
}
