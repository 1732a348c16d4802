package failover

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

func TestAsyncStandby_ReplicatesWithoutDelayingWrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(true), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("before")
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Admin.CreateMap("after")
		paths := []string{"/v1/kv/k", "/v1/maps/before/kv/k", "/v1/maps/after/kv/k"}
		for _, path := range paths {
			require.Less(t, c.Clients.TimedPut(path, path), framework.WANLink.Delay)
			c.Clients.TimedPut(path+"2", "its record says that the one before is committed")
		}
		c.WaitAsyncCaughtUp(framework.AsyncName)
		require.Empty(t, c.Problems())
		require.Equal(t, http.StatusOK, c.HTTP.Send(http.MethodGet, framework.NodeAt(framework.AsyncName)+"/readyz", "").Status)
		require.Equal(t, paths[0], string(c.HTTP.Get(framework.NodeAt(framework.AsyncName), "k").Body), "other reads should be forwarded to the primary")

		c.Nodes.Crash(framework.AsyncName) // a restart requires a probe across the link
		c.Nodes.Start(framework.AsyncName)
		c.Nodes.Crash("app1")
		time.Sleep(time.Minute) // longer than -replace-after
		for name, m := range c.AllMaps() {
			require.Equal(t, []string{"app2"}, m.InSync, name)
			require.NotContains(t, append(m.Members, m.Spares...), framework.AsyncName, name)
		}
		require.Less(t, c.Clients.TimedPut(paths[0], paths[0]), framework.WANLink.Delay)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		require.Equal(t, problem.WouldLoseData, c.Admin.Send(http.MethodPost, "/v1/switchover", `{"to":"far"}`).Code())

		c.Nodes.Crash("app2")
		time.Sleep(time.Minute)
		require.False(t, c.MapStatus().Serving, "an asynchronous standby must not be promoted automatically")
		c.Network.PartitionFromCluster(framework.AsyncName)
		c.Nodes.Crash(framework.AsyncName)
		c.Nodes.Start(framework.AsyncName)
		time.Sleep(time.Second)
		for _, path := range paths {
			require.Equal(t, path, string(c.Clients.StaleRead(framework.AsyncName, path).Body), "stale reads must not need another process")
		}
	})
}

func TestAsyncStandby_ReportsLag(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Network.PartitionFromCluster(framework.AsyncName)
		time.Sleep(time.Minute)
		require.Zero(t, c.NodeStatus(framework.AsyncName).Maps[0].ReplicaLagMS, "nothing was written")
		for i := range 40 {
			if i == 20 {
				c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{}`)
			}
			require.Less(t, c.Clients.TimedPut("/v1/kv/k", strings.Repeat("x", 10_000)), framework.WANLink.Delay)
			time.Sleep(time.Second)
		}
		m := c.NodeStatus(framework.AsyncName).Maps[0]
		require.InDelta(t, 40_000, m.ReplicaLagMS, 300)
		require.InEpsilon(t, 400_000, m.LagBytes, 0.05)
		require.Equal(t, m.LagText(), c.Finding(diagnose.AsyncStandbyLagging).Detail)
		require.Regexp(t, `understudy_replication_lag_seconds\{map="default",node="far"\} (39|40)`,
			string(c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/metrics", "").Body))
		c.Network.Reconnect(framework.AsyncName)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		m = c.NodeStatus(framework.AsyncName).Maps[0]
		require.Zero(t, m.ReplicaLagMS+m.LagBytes)
	})
}

func TestAsyncStandby_ForcedFailoverAndFailback(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(true), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.Clients.TimedPut("/v1/kv/kept", "1")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Network.PartitionFromCluster(framework.AsyncName)
		c.Clients.TimedPut("/v1/kv/lost", strings.Repeat("x", 2048))
		time.Sleep(time.Second)
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		c.Network.Reconnect(framework.AsyncName)
		time.Sleep(time.Minute)
		require.Equal(t, problem.WouldLoseData, c.Admin.Send(http.MethodPost, "/v1/failover", `{"to":"far"}`).Code())
		resp := c.Admin.Send(http.MethodPost, "/v1/failover", `{"to":"far","force":true,"reason":"fire"}`)
		require.Regexp(t, `at least 1 records are lost \(about 2\.\d KiB, written since 2000-`, string(resp.Body))
		require.Equal(t, problem.NotFound, c.HTTP.Get(framework.MonitorAddress, "lost").Code())
		c.Clients.TimedPut("/v1/kv/after", "1")

		c.Nodes.Crash(framework.AsyncName)
		c.Nodes.Start(framework.AsyncName)
		c.Clients.TimedPut("/v1/kv/restarted", "1")

		c.Nodes.Wipe("app1")
		c.Nodes.Start("app1")
		c.Nodes.Start("app2")
		c.WaitInSync("app1", "app2")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		for _, name := range c.Nodes.Names() {
			s, err := c.HTTP.Replica(name)
			require.NoError(t, err)
			require.Equal(t, map[string]string{"kept": "1", "after": "1", "restarted": "1"}, s.Values, name)
		}
	})
}

func TestAsyncStandby_RebuildsClusterAsSoleSurvivor(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.Clients.TimedPut("/v1/kv/kept", "1")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		c.Monitors.CrashFirst()
		c.Monitors.Wipe(framework.MonitorName)
		c.Monitors.StartFirst()
		time.Sleep(15 * time.Second)
		require.Equal(t, problem.WouldLoseData, c.Admin.Send(http.MethodPost, "/v1/rebuild", `{"node":"far","reason":"fire"}`).Code())
		c.Admin.MustSend(http.MethodPost, "/v1/rebuild", `{"node":"far","force":true,"reason":"fire"}`)
		c.Clients.TimedPut("/v1/kv/after", "1")
		for _, name := range []string{"app1", "app2"} {
			c.Nodes.Wipe(name)
			c.Nodes.Start(name)
		}
		c.WaitInSync("app1", "app2")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "kept").Body))
	})
}

func TestAsyncStandby_ResumesSnapshotTransfer(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		for i := range 24 { // forces journal trimming
			c.Clients.TimedPut(fmt.Sprintf("/v1/kv/k%d", i%6), strings.Repeat("x", 512<<10))
			time.Sleep(time.Second)
		}
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{Delay: framework.WANLink.Delay, Rate: 250_000})
		c.Eventually("the snapshot transfer starts", func() bool { return c.Logs.Count("fetching snapshot") > 0 })
		require.Len(t, c.Clients.StaleRead(framework.AsyncName, "/v1/kv/k0").Body, 512<<10, "an empty replica must not serve reads")
		for interruptions := 0; c.Logs.Count("snapshot installed") == 0; interruptions++ {
			require.Less(t, interruptions, 20)
			c.Network.PartitionFromCluster(framework.AsyncName)
			time.Sleep(protocol.AsyncStandbyTimeout + 5*time.Second)
			c.Network.Reconnect(framework.AsyncName)
			time.Sleep(15 * time.Second)
		}
		c.WaitAsyncCaughtUp(framework.AsyncName)
		require.Greater(t, c.Logs.Count("snapshot transfer interrupted"), 1)
		require.Equal(t, 1, c.Logs.Count("fetching snapshot"))
	})
}

func TestAsyncStandby_ConvertsFromAndToRegularNode(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	asyncStandby := ""
	o := framework.Options{Nodes: 3, Replicas: 2, Node: func(name string, o *appnode.Options) { o.Async = name == asyncStandby }}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		time.Sleep(framework.LevelPropagationTime)
		c.Clients.TimedPut("/v1/kv/k", "1")
		asyncStandby = c.MapStatus().Primary
		c.Nodes.Crash(asyncStandby)
		c.Nodes.Start(asyncStandby)
		c.WaitAsyncCaughtUp(asyncStandby)
		m := c.WaitReplicas()
		require.NotContains(t, m.Members, asyncStandby)

		previous := asyncStandby
		asyncStandby = ""
		c.Nodes.Stop(previous)
		c.Nodes.Start(previous)
		c.Eventually("the node is a spare", func() bool { return slices.Equal(c.MapStatus().Spares, []string{previous}) })
		require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "k").Body))
	})
}

func TestAsyncStandby_CountIsLimited(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		for i := range protocol.MaxAsyncStandbys {
			c.Nodes.AddAsyncStandby(fmt.Sprint(framework.AsyncName, i), memnet.Link{})
			c.WaitAsyncCaughtUp(fmt.Sprint(framework.AsyncName, i))
		}
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
		time.Sleep(time.Second)
		require.Len(t, c.Problems(), 1)
		require.Contains(t, c.Finding(diagnose.AsyncStandbyRejected).Detail, "the limit of 4 is reached")
		require.Empty(t, c.MapStatus().Spares)

		c.Admin.MustSend(http.MethodDelete, "/v1/nodes/far0", "")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Clients.TimedPut("/v1/kv/k", "1")
		require.Equal(t, "1", string(c.Clients.StaleRead("far0", "/v1/kv/k").Body), "an outdated replica must not serve reads")
		c.Nodes.Stop("far0")
		c.Eventually("the node is unregistered", func() bool { return c.NodeStatus("far0").Name == "" })
	})
}
