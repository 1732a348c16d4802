package integration

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/health"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// putBytes writes an n-byte value to the named map through at.
func putBytes(c *cluster, addr, name, key string, n int) response {
	return c.http.send(http.MethodPut, addr+"/v1/maps/"+name+"/kv/"+key, strings.Repeat("x", n))
}

func requireOutOfMemory(c *cluster, resp response, node string) {
	c.t.Helper()
	require.Equal(c.t, problem.OutOfMemory, resp.code(), "%s", resp.body)
	require.ErrorContains(c.t, resp.failure(), "memory limit exceeded on "+node)
}

func TestMemoryLimit_FollowsSmallestMember(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoNodes()
	o.node = func(name string, n *appnode.Options) {
		if name == "app2" {
			n.AllMapsBytes = 100_000
		}
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		c.mustAdmin(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
		require.NotEqual(t, c.allMaps()["default"].Primary, c.allMaps()["orders"].Primary)
		require.Empty(t, putBytes(c, c.loadTarget, "default", "a", 45_000).code())
		require.Empty(t, putBytes(c, c.loadTarget, "orders", "a", 45_000).code())
		time.Sleep(2 * time.Second)
		isFull := func(addr string) {
			t.Helper()
			for _, name := range []string{"default", "orders"} {
				requireOutOfMemory(c, putBytes(c, addr, name, "b", 20_000), "app2")
				require.Empty(t, putBytes(c, addr, name, "a", 45_000).code(), "a write that does not grow the map should succeed")
			}
		}
		isFull(c.loadTarget)
		c.awaitProblem("the maps of app2 take 8")

		c.crashFirstMonitor()
		isFull(address("app1"))
		c.startFirstMonitor()
		c.waitMaps("all replicas", fullyReplicated)

		c.crash("app2")
		isFull(c.loadTarget)
		c.crash("app1")
		c.start("app1")
		isFull(c.loadTarget)

		require.Empty(t, c.http.send(http.MethodDelete, c.loadTarget+"/v1/maps/orders/kv/a", "").code())
		require.Empty(t, putBytes(c, c.loadTarget, "default", "b", 45_000).code(), "freed memory should be available to other maps immediately")
		c.mustAdmin(http.MethodDelete, "/v1/nodes/app2", "")
		c.eventually("app2's limit no longer applies", func() bool { return putBytes(c, c.loadTarget, "orders", "a", 45_000).code() == "" })
	})
}

func TestMemoryFull_IsCriticalUntilRollingRestart(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	limit := int64(100_000)
	o := twoNodes()
	o.node = func(_ string, n *appnode.Options) { n.AllMapsBytes = limit }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.createMap("reports")
		c.waitMaps("all replicas", fullyReplicated)
		require.Empty(t, putBytes(c, c.loadTarget, "reports", "a", 95_000).code())
		writeAndAssess := func() health.Report {
			time.Sleep(2 * time.Second)
			putBytes(c, c.loadTarget, "default", "session", 10_000)
			time.Sleep(2 * time.Second)
			return health.Assess(c.http.cluster(), health.Process{}, nil)
		}

		limit *= 2
		for _, node := range []string{"app1", "app2"} {
			report := writeAndAssess()
			require.Equal(t, health.Unavailable, report.ExitCode)
			require.Contains(t, report.Summary, "the largest map is reports")
			require.Contains(t, report.Summary, "otherwise healthy")
			for _, path := range []string{"/health", "/readyz", "/livez"} {
				require.Equal(t, http.StatusOK, c.http.send(http.MethodGet, address(node)+path, "").status, path)
				require.Equal(t, http.StatusOK, c.http.send(http.MethodGet, monitorAddress+path, "").status, path)
			}

			c.crash(node)
			require.NotContains(t, writeAndAssess().Summary, "otherwise healthy")
			c.start(node)
			c.waitMaps("all replicas", fullyReplicated)
		}
		require.Equal(t, health.Healthy, writeAndAssess().ExitCode)
	})
}

func TestMemoryFull_NamesOnlyMapAtMaxBytes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoNodes()
	o.node = func(_ string, n *appnode.Options) { n.MaxBytes = 64 << 10 }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.createMap("reports")
		c.waitMaps("all replicas", fullyReplicated)
		require.Empty(t, putBytes(c, c.loadTarget, "reports", "a", 60_000).code())

		require.Equal(t, problem.OutOfMemory, putBytes(c, c.loadTarget, "reports", "b", 10_000).code())
		require.Empty(t, putBytes(c, c.loadTarget, "default", "b", 10_000).code())
		c.awaitProblem("is reached in map reports")
	})
}

// With three nodes and a replication factor of two, a primary does not replicate all of its standby's maps.
func TestMemoryLimit_CountsMapsOfOtherPrimaries(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := clusterOptions{nodes: 3, replicas: 2, node: func(_ string, n *appnode.Options) { n.AllMapsBytes = 100_000 }}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.createMap("second")
		c.createMap("third")
		c.waitMaps("all replicas", fullyReplicated)
		require.Empty(t, putBytes(c, c.loadTarget, "default", "a", 60_000).code())
		time.Sleep(5 * time.Second)
		for _, name := range []string{"second", "third"} {
			require.NotEqual(t, c.allMaps()["default"].Members, c.allMaps()[name].Members)
			require.Equal(t, problem.OutOfMemory, putBytes(c, c.loadTarget, name, "a", 60_000).code(), name)
			require.Empty(t, putBytes(c, c.loadTarget, name, "a", 30_000).code())
		}
	})
}

func TestMemoryLimit_DefaultRejectsWrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoNodes()
	o.node = func(_ string, n *appnode.Options) { n.Memory = 128 << 20 }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		for i := range 7 {
			require.Empty(t, putBytes(c, c.loadTarget, "default", fmt.Sprint(i), 1<<20).code())
		}

		last := putBytes(c, c.loadTarget, "default", "last", 1<<20)
		require.ErrorContains(t, last.failure(), "maps use 7.0 MiB, request needs 1.0 MiB more, limit is 8.0 MiB")
		c.awaitProblem("its limit is 8.0 MiB. Writes that would exceed the limit are rejected")
	})
}

func TestHistoryLimit_FollowsSmallAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoNodes()
	o.node = func(name string, n *appnode.Options) {
		if name == asyncName {
			n.Async, n.HistoryBytes, n.AllMapsBytes = true, 1<<20, 1000
		}
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		for range 10 {
			require.Empty(t, putBytes(c, c.loadTarget, "default", "k", 400_000).code())
		}
		earlyRead := func() problem.Code { return c.http.send(http.MethodGet, c.loadTarget+"/v1/kv/k?revision=2", "").code() }
		require.Empty(t, earlyRead())
		c.addAsyncStandby(asyncName, memnet.Link{})
		c.waitAsyncCaughtUp(asyncName)
		require.Equal(t, problem.Compacted, earlyRead())
		require.Empty(t, putBytes(c, c.loadTarget, "default", "more", 1000).code(), "an asynchronous standby must not block writes")
		c.awaitProblem("the maps of " + asyncName + " take")
	})
}
