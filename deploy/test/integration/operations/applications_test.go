package operations

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

const mib = 1 << 20

func setLimit(c *framework.Cluster, name string, limit int) framework.Response {
	return c.Admin.SendToLeader(http.MethodPatch, wire.PathMaps+"/"+name, fmt.Sprintf(`{"limit":%d}`, limit))
}

// leak writes keys of 100 kB until one is rejected for lack of memory, and returns how many it has added.
func leak(c *framework.Cluster, name string) (added int) {
	for ; ; added++ {
		resp := c.Clients.PutBytes(framework.MonitorAddress, name, fmt.Sprint(time.Now().UnixNano(), "-", added), 100_000)
		if resp.Code() != "" {
			require.Equal(c.T, problem.OutOfMemory, resp.Code(), "%s", resp.Body)
			return added
		}
	}
}

// One application leaks, and one is copied three times. The standby has less memory than the primary.
func TestApplications_AreKeptApart(t *testing.T) {
	t.Parallel()
	o := framework.Options{Nodes: 2, Node: func(name string, o *appnode.Options) {
		if name == "app2" {
			o.AllMapsBytes = 4 * mib
		}
	}}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		for _, name := range []string{"shop", "blog", "leaky"} {
			c.Admin.CreateMap(name)
		}
		b := c.Clients.Backup()
		b.Fill("shop", "a")
		writers, stop := c.Clients.StartWriters("shop", "blog")
		defer stop()

		require.Empty(t, setLimit(c, "leaky", mib).Code())
		require.Equal(t, 10, leak(c, "leaky"))
		time.Sleep(time.Second)
		full := c.Finding(diagnose.MemoryFull)
		require.Equal(t, "understudy map set leaky --limit SIZE", full.Command)
		require.Contains(t, full.Impact, "The other maps are served")

		primary, _ := c.Roles()
		for i := range 3 {
			if i == 2 {
				b.OnHalfway("restoring", "staging", func() { c.Nodes.Crash(primary) })
			}
			_, err := b.Copy(t.Context(), "shop", "staging", i > 0)
			require.NoError(t, err)
			require.Len(t, b.State("staging"), 21)
		}
		require.Zero(t, leak(c, "leaky"))
		c.Nodes.Start(primary)
		c.WaitMaps("all are in sync", framework.FullyReplicated)
		require.Len(t, c.AllMaps(), 5, "no map retains previous keys")

		require.Contains(t, string(setLimit(c, "leaky", 5*mib).Body), "the limits add up to 5.0 MiB")
		require.Empty(t, setLimit(c, "leaky", 2*mib).Code())
		require.Equal(t, 10, leak(c, "leaky"))

		stop()
		require.Empty(t, writers["shop"].Failed)
		require.Empty(t, writers["blog"].Failed)
	})
}

func TestLimit_RejectsInvalidRequests(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	l := levels{"m1": 5, "m2": 5, "m3": 5, "app1": 5, "app2": 4}
	framework.WithCluster(t, l.options(), func(t *testing.T, c *framework.Cluster) {
		require.Equal(t, problem.UnsupportedVersion, setLimit(c, "default", mib).Code())
		require.Equal(t, problem.UnsupportedVersion, c.Admin.Send(http.MethodPost, wire.PathMaps, `{"name":"a","limit":2000000}`).Code())
		require.Empty(t, setLimit(c, "default", 0).Code())
		require.Len(t, c.AllMaps(), 1)

		l.install(c, "app2", 5)
		require.Empty(t, finishUpgrade(c).Code())
		require.Equal(t, problem.NoSuchMap, setLimit(c, "missing", mib).Code())
		require.Equal(t, problem.BadRequest, setLimit(c, "default", mib-1).Code())
		require.Equal(t, problem.BadRequest, c.Admin.Send(http.MethodPatch, wire.PathMaps+"/default", "{}").Code())

		require.Empty(t, setLimit(c, "default", 2*mib).Code())
		leak(c, "default")
		time.Sleep(time.Second)
		size := int(c.AllMaps()["default"].Size.Bytes)
		require.ErrorContains(t, setLimit(c, "default", size-1).Failure(), "without its caches")
		require.EqualValues(t, 2*mib, c.AllMaps()["default"].Limit)
		require.Empty(t, setLimit(c, "default", size).Code())
	})
}

func TestLimit_SurvivesRegistryRebuild(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, restarts := range map[string]bool{"nodes keep running": false, "nodes restart": true} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				require.Empty(t, setLimit(c, "default", mib).Code())
				time.Sleep(2 * time.Second)
				c.Monitors.LoseRegistry()
				if restarts {
					for _, node := range c.Nodes.Names() {
						c.Nodes.Crash(node)
						c.Nodes.Start(node)
					}
					time.Sleep(2 * time.Second)
				}

				c.Admin.MustRebuild("", restarts)
				c.WaitInSync(c.Nodes.Names()...)
				require.Equal(t, 10, leak(c, "default"))
			})
		})
	}
}

func TestMaxBytes_AppliesLowestOfMembers(t *testing.T) {
	t.Parallel()
	o := framework.Options{Nodes: 2, Node: func(name string, o *appnode.Options) {
		if name == "app2" {
			o.MaxBytes = mib
		}
	}}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		require.Equal(t, 10, leak(c, "default"))
		c.Admin.Switchover()
		require.ErrorContains(t, c.Clients.PutBytes(framework.MonitorAddress, "default", "k", 100_000).Failure(), "the --max-bytes of app2")
	})
}

func TestRestore_SetsSavedLimit(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var file []byte
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.MustSend(http.MethodPost, wire.PathMaps, `{"name":"shop","limit":1048576}`)
		require.Empty(t, setLimit(c, "default", 3*mib).Code())
		b := c.Clients.Backup()
		b.Fill("shop", "a")
		file, _ = b.MustSave("")

		require.Empty(t, setLimit(c, "shop", 2*mib).Code())
		b.MustRestore(file, backup.Target{Map: "shop", Replace: true})
		b.MustRestore(file, backup.Target{Map: "other", From: "shop"})
		require.Equal(t, map[string]int64{"default": 3 * mib, "shop": 2 * mib, "shop-old-1": 0, "other": 0}, limitsOf(c))

		c.Admin.DeleteMap("shop")
		b.MustRestore(file, backup.Target{Map: "shop"})
		require.EqualValues(t, mib, limitsOf(c)["shop"])
	})

	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Clients.Backup().MustRestore(file, backup.Target{})
		require.Equal(t, map[string]int64{"default": 3 * mib, "shop": mib}, limitsOf(c))
	})

	unfinalized := levels{"m1": 5, "m2": 5, "m3": 5, "app1": 5, "app2": protocol.MinLevel}
	framework.WithCluster(t, unfinalized.options(), func(t *testing.T, c *framework.Cluster) {
		result, err := c.Clients.Backup().Restore(t.Context(), bytes.NewReader(file), backup.Target{Map: "shop"})
		require.NoError(t, err)
		require.Len(t, result.Notes, 1)
		require.Contains(t, result.Notes[0], "understudy map set shop --limit 1MiB")
		require.Zero(t, limitsOf(c)["shop"])
	})
}

func limitsOf(c *framework.Cluster) map[string]int64 {
	limits := map[string]int64{}
	for name, m := range c.AllMaps() {
		limits[name] = m.Limit
	}
	return limits
}

func TestCopy_FailsBeforeItStarts(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.Options{Nodes: 2, Node: func(_ string, o *appnode.Options) { o.AllMapsBytes = 3 * mib }}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.MustSend(http.MethodPost, wire.PathMaps, `{"name":"shop","limit":2097152}`)
		c.Admin.MustSend(http.MethodPost, wire.PathMaps, `{"name":"small","limit":1048576}`)
		leak(c, "shop")
		time.Sleep(time.Second)

		b, events := c.Clients.Backup(), len(c.Monitors.History())
		for _, test := range []struct {
			from, to string
			replace  bool
			want     string
		}{
			{"missing", "new", false, `there is no map "missing"`},
			{"shop", "small", false, "add --replace --yes small"},
			{"shop", "small", true, "the limit of map small is 1.0 MiB"},
			{"shop", "new", false, "would need 3.8 MiB during the copy"},
		} {
			_, err := b.Copy(t.Context(), test.from, test.to, test.replace)
			require.ErrorContains(t, err, test.want)
		}
		require.Len(t, c.Monitors.History(), events)
	})
}

// failingStep is a primary that fails one step of a restore.
type failingStep struct {
	kv.Service
	step kv.Step
}

func (f failingStep) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if step := t.Then[0]; step.Kind == kv.OpRestore && kv.Step(step.Value[0]) >= f.step {
		return nil, context.Canceled
	}
	return f.Service.Txn(ctx, t)
}

func TestCopy_RerunCleansUp(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("shop")
		c.Admin.MustSend(http.MethodPost, wire.PathMaps, `{"name":"staging","limit":1048576}`)
		b := c.Clients.Backup()
		previous := b.Fill("staging", "a")

		for i, step := range []kv.Step{kv.StepSwap, kv.StepRelease} {
			latest := b.Fill("shop", fmt.Sprint(i))
			interrupted := b.Cluster
			interrupted.Primary = func(id protocol.MapID) (kv.Service, func()) {
				primary, release := b.Primary(id)
				return failingStep{primary, step}, release
			}
			_, err := interrupted.Copy(t.Context(), "shop", "staging", true)
			require.ErrorIs(t, err, context.Canceled)
			b.RequireState("staging", map[kv.Step]map[string]string{kv.StepSwap: previous, kv.StepRelease: latest}[step])

			_, err = b.Copy(t.Context(), "shop", "staging", true)
			require.NoError(t, err)
			b.RequireState("staging", latest)
			previous = latest
		}
		require.Equal(t, map[string]int64{"default": 0, "shop": 0, "staging": mib}, limitsOf(c))

		// The previous keys of an interrupted restore are not the copy's to delete.
		file, _ := b.MustSave("shop")
		interrupted := b.Cluster
		interrupted.Primary = func(id protocol.MapID) (kv.Service, func()) {
			primary, release := b.Primary(id)
			return failingStep{primary, kv.StepRelease}, release
		}
		_, err := interrupted.Restore(t.Context(), bytes.NewReader(file), backup.Target{Map: "staging", From: "shop", Replace: true})
		require.ErrorIs(t, err, context.Canceled)
		_, err = b.Copy(t.Context(), "shop", "staging", true)
		require.ErrorContains(t, err, "Its previous keys are now in map staging-old-")
	})
}
