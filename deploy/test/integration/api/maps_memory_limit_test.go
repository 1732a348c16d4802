package api

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

func requireOutOfMemory(c *framework.Cluster, resp framework.Response, node string) {
	c.T.Helper()
	require.Equal(c.T, problem.OutOfMemory, resp.Code(), "%s", resp.Body)
	require.ErrorContains(c.T, resp.Failure(), "memory limit exceeded on "+node)
}

func TestMemoryLimit_FollowsSmallestMember(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.TwoNodes()
	o.Node = func(name string, n *appnode.Options) {
		if name == "app2" {
			n.AllMapsBytes = 100_000
		}
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
		require.NotEqual(t, c.AllMaps()["default"].Primary, c.AllMaps()["orders"].Primary)
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "a", 45_000).Code())
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "orders", "a", 45_000).Code())
		time.Sleep(2 * time.Second)
		isFull := func(addr string) {
			t.Helper()
			for _, name := range []string{"default", "orders"} {
				requireOutOfMemory(c, c.Clients.PutBytes(addr, name, "b", 20_000), "app2")
				require.Empty(t, c.Clients.PutBytes(addr, name, "a", 45_000).Code(), "a write that does not grow the map should succeed")
			}
		}
		isFull(c.LoadTarget)
		c.AwaitProblem("the maps of app2 take 8")

		c.Monitors.CrashFirst()
		isFull(framework.NodeAt("app1"))
		c.Monitors.StartFirst()
		c.WaitMaps("all replicas", framework.FullyReplicated)

		c.Nodes.Crash("app2")
		isFull(c.LoadTarget)
		c.Nodes.Crash("app1")
		c.Nodes.Start("app1")
		isFull(c.LoadTarget)

		require.Empty(t, c.HTTP.Send(http.MethodDelete, c.LoadTarget+"/v1/maps/orders/kv/a", "").Code())
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "b", 45_000).Code(), "freed memory should be available to other maps immediately")
		c.Admin.MustSend(http.MethodDelete, "/v1/nodes/app2", "")
		c.Eventually("app2's limit no longer applies", func() bool { return c.Clients.PutBytes(c.LoadTarget, "orders", "a", 45_000).Code() == "" })
	})
}

func TestMemoryFull_IsCriticalUntilRollingRestart(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	limit := int64(100_000)
	o := framework.TwoNodes()
	o.Node = func(_ string, n *appnode.Options) { n.AllMapsBytes = limit }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("reports")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "reports", "a", 95_000).Code())
		writeAndAssess := func() health.Report {
			time.Sleep(2 * time.Second)
			c.Clients.PutBytes(c.LoadTarget, "default", "session", 10_000)
			time.Sleep(2 * time.Second)
			return health.Assess(c.HTTP.Cluster(), health.Process{}, nil)
		}

		limit *= 2
		for _, node := range []string{"app1", "app2"} {
			report := writeAndAssess()
			require.Equal(t, health.Unavailable, report.ExitCode)
			require.Contains(t, report.Summary, "the largest map is reports")
			require.Contains(t, report.Summary, "otherwise healthy")
			for _, path := range []string{"/health", "/readyz", "/livez"} {
				require.Equal(t, http.StatusOK, c.HTTP.Send(http.MethodGet, framework.NodeAt(node)+path, "").Status, path)
				require.Equal(t, http.StatusOK, c.HTTP.Send(http.MethodGet, framework.MonitorAddress+path, "").Status, path)
			}

			c.Nodes.Crash(node)
			require.NotContains(t, writeAndAssess().Summary, "otherwise healthy")
			c.Nodes.Start(node)
			c.WaitMaps("all replicas", framework.FullyReplicated)
		}
		require.Equal(t, health.Healthy, writeAndAssess().ExitCode)
	})
}

// The standby returns on a smaller machine, with a limit below the size of its data. It must remain a standby.
func TestMemoryLimit_LoweredStandbyStillTakesOver(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "a", 200_000).Code())

		c.Opts.Node = func(_ string, n *appnode.Options) {
			n.RequestedMemory = 2 << 30
			n.Memory = 256 << 20
			n.AllMapsBytes = 100_000 // Spares the test from writing 50 MiB.
		}
		c.Nodes.Crash(standby)
		c.Nodes.Start(standby)
		time.Sleep(framework.SettleDelay)
		c.WaitMaps("all replicas", framework.FullyReplicated)
		require.Len(t, c.Findings(diagnose.MemoryLimitLowered), 1)

		c.Nodes.Crash(primary)
		c.Eventually("the standby takes over", func() bool { return c.IsServingPrimary(standby) })
		requireOutOfMemory(c, c.Clients.PutBytes(c.LoadTarget, "default", "b", 1000), standby)
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "a", 1000).Code(), "a write that shrinks the map should succeed")
	})
}

func TestMemoryFull_NamesOnlyMapAtMaxBytes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.TwoNodes()
	o.Node = func(_ string, n *appnode.Options) { n.MaxBytes = 64 << 10 }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("reports")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "reports", "a", 60_000).Code())

		require.Equal(t, problem.OutOfMemory, c.Clients.PutBytes(c.LoadTarget, "reports", "b", 10_000).Code())
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "b", 10_000).Code())
		c.AwaitProblem("is reached in map reports")
	})
}

// With three nodes and a replication factor of two, a primary does not replicate all of its standby's maps.
func TestMemoryLimit_CountsMapsOfOtherPrimaries(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.Options{Nodes: 3, Replicas: 2, Node: func(_ string, n *appnode.Options) { n.AllMapsBytes = 100_000 }}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("second")
		c.Admin.CreateMap("third")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "a", 60_000).Code())
		time.Sleep(5 * time.Second)
		for _, name := range []string{"second", "third"} {
			require.NotEqual(t, c.AllMaps()["default"].Members, c.AllMaps()[name].Members)
			require.Equal(t, problem.OutOfMemory, c.Clients.PutBytes(c.LoadTarget, name, "a", 60_000).Code(), name)
			require.Empty(t, c.Clients.PutBytes(c.LoadTarget, name, "a", 30_000).Code())
		}
	})
}

func TestMemoryLimit_DefaultRejectsWrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.TwoNodes()
	o.Node = func(_ string, n *appnode.Options) { n.Memory = 128 << 20 }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		for i := range 7 {
			require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", fmt.Sprint(i), 1<<20).Code())
		}

		last := c.Clients.PutBytes(c.LoadTarget, "default", "last", 1<<20)
		require.ErrorContains(t, last.Failure(), "maps use 7.0 MiB, request needs 1.0 MiB more, limit is 8.0 MiB")
		c.AwaitProblem("its limit is 8.0 MiB. Writes that would exceed the limit are rejected")
	})
}

func TestHistoryLimit_FollowsSmallAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.TwoNodes()
	o.Node = func(name string, n *appnode.Options) {
		if name == framework.AsyncName {
			n.Async, n.HistoryBytes, n.AllMapsBytes = true, 1<<20, 1000
		}
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		for range 10 {
			require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "k", 400_000).Code())
		}
		earlyRead := func() problem.Code { return c.HTTP.Send(http.MethodGet, c.LoadTarget+"/v1/kv/k?revision=2", "").Code() }
		require.Empty(t, earlyRead())
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		require.Equal(t, problem.Compacted, earlyRead())
		require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", "more", 1000).Code(), "an asynchronous standby must not block writes")
		c.AwaitProblem("the maps of " + framework.AsyncName + " take")
	})
}
