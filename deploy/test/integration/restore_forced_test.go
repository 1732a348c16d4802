package integration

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
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// forcedTarget returns the target for "understudy backup restore --force --confirm-stopped".
func forcedTarget(discard ...string) backup.Target {
	return backup.Target{Force: &backup.Force{Reason: "fire", ConfirmStopped: true, Discard: discard}}
}

// backUpThenOverwrite returns a backup in which k is "saved" in the maps "default" and "orders", and then overwrites
// both values.
func (b *backupClient) backUpThenOverwrite() []byte {
	b.c.createMap("orders")
	b.putAll("saved", "default", "orders")
	file, _ := b.save("")
	b.putAll("newer", "default", "orders")
	return file
}

// replaceMachines powers off app1 and app2, and starts empty nodes with the given names.
func replaceMachines(c *cluster, names ...string) {
	c.powerOff("app1")
	c.powerOff("app2")
	for _, name := range names {
		c.nodes[name] = newNode(c.newDisk())
		c.start(name)
	}
	time.Sleep(3 * time.Second)
}

func (b *backupClient) restoreWarnings(file []byte, to backup.Target) string {
	b.c.t.Helper()
	res, err := b.Restore(b.c.t.Context(), bytes.NewReader(file), to)
	require.NoError(b.c.t, err)
	return strings.Join(res.Notes, "\n")
}

func TestForcedRestore_AfterLosingBothNodes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		bc := c.backupClient()
		c.createMap("dropped")
		c.addUser(wire.UserRequest{Name: "removed", Permission: "read"})
		file := bc.backUpThenOverwrite()
		bc.requireRejected(file, forcedTarget(), "this restore includes none")
		c.deleteMap("dropped")
		c.createMap("later")
		c.mustAdmin(http.MethodDelete, wire.PathUsers+"/removed", "")
		c.mustAdmin(http.MethodPatch, wire.PathConfig, `{"request_timeout":"7s"}`)
		shop := c.addUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "orders"})
		replaceMachines(c, "app1", "app2")

		for _, to := range []backup.Target{{}, {Replace: true}, replaceDefault} {
			bc.requireRejected(file, to, "add --force --reason TEXT")
		}
		bc.requireRejected(file, backup.Target{Force: &backup.Force{Reason: "fire"}}, "add --confirm-stopped (nothing was restored)")
		require.False(t, bc.isRestoring())
		warnings := bc.restoreWarnings(file, forcedTarget())
		require.Contains(t, warnings, "map later is not in the backup and is still lost")
		require.Contains(t, warnings, "map dropped was not in the cluster and has been recreated")
		require.Equal(t, []string{"default", "dropped", "later", "orders"}, mapNames(c))
		require.Equal(t, "saved", string(shop.request(http.MethodGet, monitorAddress+"/v1/maps/orders/kv/k", "").body))
		require.Equal(t, "saved", bc.state("default")["k"])

		c.mustAdmin(http.MethodDelete, wire.PathMaps+"/later?yes=later&confirm_stopped=true", "")
		c.waitMaps("all replicas", fullyReplicated)
		require.EqualValues(t, 7*time.Second, c.http.cluster().Settings.RequestTimeout)
		_, saved := bc.save("")
		require.Equal(t, 1, saved.Users)
	})
}

func TestForcedRestore_LostNodesReturn(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoNodes()
	o.monitors = 1
	o.replicas = 2
	withCluster(t, o, func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		file := bc.backUpThenOverwrite()
		c.mustAdmin(http.MethodPatch, wire.PathConfig, `{"min_replicas":2}`)
		replaceMachines(c, "app3", "app4")
		bc.restore(file, forcedTarget())
		c.waitMaps("all replicas", fullyReplicated)

		c.start("app1")
		c.start("app2")
		for _, name := range []string{"app1", "app2"} {
			c.eventually(name+" has quarantined its replicas", func() bool { return countFiles(c, name, "/data/aside") == 2 })
		}
		require.Equal(t, "saved", c.read("default", "k"))
		require.Equal(t, "saved", c.read("orders", "k"))
	})
}

func TestForcedRestore_RequiresDiscardingAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		c.addAsyncStandby(asyncName, wanLink)
		file := bc.backUpThenOverwrite()
		c.waitAsyncCaughtUp(asyncName)
		replaceMachines(c, "app1", "app2")
		bc.requireRejected(file, forcedTarget(), "the asynchronous standby far is running and has a replica of map default")
		c.forceFailover(asyncName)
		bc.requireRejected(file, forcedTarget(), "add --discard far")
		require.Contains(t, bc.restoreWarnings(file, forcedTarget(asyncName)), "map default is not lost and was left unchanged")
		require.Equal(t, "newer", c.read("default", "k"))
		require.Equal(t, "saved", c.read("orders", "k"))
	})
}

// After the kill, the old nodes either stay lost or return. If they return, any map that has not been forcibly replaced
// yet survives.
func TestForcedRestore_CanBeRetriedAfterKill(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, nodesReturn := range []bool{false, true} {
		for steps, done := 3, false; !done && !t.Failed(); steps++ {
			withCluster(t, clusterOptions{nodes: 2, replicas: 2}, func(t *testing.T, c *cluster) {
				bc := c.backupClient()
				file := bc.backUpThenOverwrite()
				replaceMachines(c, "app3")
				_, err := bc.killedAfter(steps).Restore(t.Context(), bytes.NewReader(file), forcedTarget())
				done = err == nil || (nodesReturn && c.mapStatus().Serving)
				want := map[string]string{"default": "saved", "orders": "saved"}
				for name, m := range c.allMaps() {
					switch {
					case m.Hidden:
					case !m.Serving && nodesReturn:
						want[name] = "newer"
					case m.Serving && c.read(name, "k") == "metadata":
						want[name] = "written since"
						bc.putAll(want[name], name)
					}
				}
				if nodesReturn {
					c.start("app1")
					c.start("app2")
					time.Sleep(2 * time.Second)
				}
				if err != nil {
					require.True(t, bc.isRestoring(), "after %d steps", steps)
					bc.restoreWarnings(file, forcedTarget())
				}
				require.False(t, bc.isRestoring())
				require.Equal(t, []string{"default", "orders"}, mapNames(c))
				for name, value := range want {
					require.Equal(t, value, c.read(name, "k"), "map %s after %d steps", name, steps)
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
		withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
			bc, to := c.backupClient(), forcedTarget()
			file := bc.backUpThenOverwrite()
			broken := truncateOrdersMap(file)
			replaceMachines(c, "app1", "app2")
			if checked {
				contents, err := backup.Check(bytes.NewReader(broken))
				require.ErrorIs(t, err, backup.ErrIncomplete)
				to.Force.Missing = contents.Missing
				require.Contains(t, bc.restoreWarnings(broken, to), "map orders is not in the backup and is still lost")
				require.False(t, c.allMaps()["orders"].Serving)
			} else {
				bc.requireRejected(broken, to, "the backup is missing map orders, which is now empty")
				bc.requireRejected(broken, to, "the backup is missing map orders, which is now empty")
				require.True(t, bc.isRestoring())
				bc.requireUnavailable("orders")
			}
			bc.restore(file, backup.Target{Map: "orders", Force: forcedTarget().Force})
			if !checked {
				bc.restoreWarnings(broken, to)
			}
			require.False(t, bc.isRestoring())
			require.Equal(t, "saved", c.read("default", "k"))
			require.Equal(t, "saved", c.read("orders", "k"))
		})
	}
}
