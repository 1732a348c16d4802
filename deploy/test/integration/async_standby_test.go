package integration

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

const asyncName = "far"

// wanLink has an 80 ms round trip and 20 Mbit/s of bandwidth.
var wanLink = memnet.Link{Delay: 40 * time.Millisecond, Rate: 2_500_000}

// withAsyncStandbys returns options for two nodes. Any node added later whose name starts with "far" is an asynchronous
// standby.
func withAsyncStandbys(secret bool) clusterOptions {
	return clusterOptions{nodes: 2, replicas: 2, secret: secret, node: func(name string, o *appnode.Options) {
		o.Async = strings.HasPrefix(name, asyncName)
	}}
}

func TestAsyncStandby_ReplicatesWithoutDelayingWrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(true), func(t *testing.T, c *cluster) {
		c.createMap("before")
		c.addAsyncStandby(asyncName, wanLink)
		c.waitAsyncCaughtUp(asyncName)
		c.createMap("after")
		paths := []string{"/v1/kv/k", "/v1/maps/before/kv/k", "/v1/maps/after/kv/k"}
		for _, path := range paths {
			require.Less(t, c.timedPut(path, path), wanLink.Delay)
			c.timedPut(path+"2", "its record says that the one before is committed")
		}
		c.waitAsyncCaughtUp(asyncName)
		require.Empty(t, c.problems())
		require.Equal(t, http.StatusOK, c.http.send(http.MethodGet, address(asyncName)+"/readyz", "").status)
		require.Equal(t, paths[0], string(c.http.get(address(asyncName), "k").body), "other reads should be forwarded to the primary")

		c.crash(asyncName) // a restart requires a probe across the link
		c.start(asyncName)
		c.crash("app1")
		time.Sleep(time.Minute) // longer than -replace-after
		for name, m := range c.allMaps() {
			require.Equal(t, []string{"app2"}, m.InSync, name)
			require.NotContains(t, append(m.Members, m.Spares...), asyncName, name)
		}
		require.Less(t, c.timedPut(paths[0], paths[0]), wanLink.Delay)
		c.waitAsyncCaughtUp(asyncName)
		require.Equal(t, problem.WouldLoseData, c.admin(http.MethodPost, "/v1/switchover", `{"to":"far"}`).code())

		c.crash("app2")
		time.Sleep(time.Minute)
		require.False(t, c.mapStatus().Serving, "an asynchronous standby must not be promoted automatically")
		c.partitionFromCluster(asyncName)
		c.crash(asyncName)
		c.start(asyncName)
		time.Sleep(time.Second)
		for _, path := range paths {
			require.Equal(t, path, string(c.staleRead(asyncName, path).body), "stale reads must not need another process")
		}
	})
}

func TestAsyncStandby_ReportsLag(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, wanLink)
		c.waitAsyncCaughtUp(asyncName)
		c.partitionFromCluster(asyncName)
		time.Sleep(time.Minute)
		require.Zero(t, c.nodeStatus(asyncName).Maps[0].ReplicaLagMS, "nothing was written")
		for i := range 40 {
			if i == 20 {
				c.mustAdmin(http.MethodPost, "/v1/switchover", `{}`)
			}
			require.Less(t, c.timedPut("/v1/kv/k", strings.Repeat("x", 10_000)), wanLink.Delay)
			time.Sleep(time.Second)
		}
		m := c.nodeStatus(asyncName).Maps[0]
		require.InDelta(t, 40_000, m.ReplicaLagMS, 300)
		require.InEpsilon(t, 400_000, m.LagBytes, 0.05)
		require.Equal(t, m.LagText(), c.finding(diagnose.AsyncStandbyLagging).Detail)
		require.Regexp(t, `understudy_replication_lag_seconds\{map="default",node="far"\} (39|40)`,
			string(c.http.send(http.MethodGet, monitorAddress+"/metrics", "").body))
		c.reconnect(asyncName)
		c.waitAsyncCaughtUp(asyncName)
		m = c.nodeStatus(asyncName).Maps[0]
		require.Zero(t, m.ReplicaLagMS+m.LagBytes)
	})
}

func TestAsyncStandby_ForcedFailoverAndFailback(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(true), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, wanLink)
		c.timedPut("/v1/kv/kept", "1")
		c.waitAsyncCaughtUp(asyncName)
		c.partitionFromCluster(asyncName)
		c.timedPut("/v1/kv/lost", strings.Repeat("x", 2048))
		time.Sleep(time.Second)
		c.powerOff("app1")
		c.powerOff("app2")
		c.reconnect(asyncName)
		time.Sleep(time.Minute)
		require.Equal(t, problem.WouldLoseData, c.admin(http.MethodPost, "/v1/failover", `{"to":"far"}`).code())
		resp := c.admin(http.MethodPost, "/v1/failover", `{"to":"far","force":true,"reason":"fire"}`)
		require.Regexp(t, `at least 1 records are lost \(about 2\.\d KiB, written since 2000-`, string(resp.body))
		require.Equal(t, problem.NotFound, c.http.get(monitorAddress, "lost").code())
		c.timedPut("/v1/kv/after", "1")

		c.crash(asyncName)
		c.start(asyncName)
		c.timedPut("/v1/kv/restarted", "1")

		c.wipe("app1")
		c.start("app1")
		c.start("app2")
		c.waitInSync("app1", "app2")
		c.waitAsyncCaughtUp(asyncName)
		for _, name := range c.nodeNames() {
			s, err := c.http.replica(name)
			require.NoError(t, err)
			require.Equal(t, map[string]string{"kept": "1", "after": "1", "restarted": "1"}, s.values, name)
		}
	})
}

func TestAsyncStandby_RebuildsClusterAsSoleSurvivor(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, wanLink)
		c.timedPut("/v1/kv/kept", "1")
		c.waitAsyncCaughtUp(asyncName)
		c.powerOff("app1")
		c.powerOff("app2")
		c.crashFirstMonitor()
		c.wipeMonitor(monitorName)
		c.startFirstMonitor()
		time.Sleep(15 * time.Second)
		require.Equal(t, problem.WouldLoseData, c.admin(http.MethodPost, "/v1/rebuild", `{"node":"far","reason":"fire"}`).code())
		c.mustAdmin(http.MethodPost, "/v1/rebuild", `{"node":"far","force":true,"reason":"fire"}`)
		c.timedPut("/v1/kv/after", "1")
		for _, name := range []string{"app1", "app2"} {
			c.wipe(name)
			c.start(name)
		}
		c.waitInSync("app1", "app2")
		c.waitAsyncCaughtUp(asyncName)
		require.Equal(t, "1", string(c.http.get(monitorAddress, "kept").body))
	})
}

func TestAsyncStandby_ResumesSnapshotTransfer(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		for i := range 24 { // forces journal trimming
			c.timedPut(fmt.Sprintf("/v1/kv/k%d", i%6), strings.Repeat("x", 512<<10))
			time.Sleep(time.Second)
		}
		c.addAsyncStandby(asyncName, memnet.Link{Delay: wanLink.Delay, Rate: 250_000})
		c.eventually("the snapshot transfer starts", func() bool { return c.logs.count("fetching snapshot") > 0 })
		require.Len(t, c.staleRead(asyncName, "/v1/kv/k0").body, 512<<10, "an empty replica must not serve reads")
		for interruptions := 0; c.logs.count("snapshot installed") == 0; interruptions++ {
			require.Less(t, interruptions, 20)
			c.partitionFromCluster(asyncName)
			time.Sleep(protocol.AsyncStandbyTimeout + 5*time.Second)
			c.reconnect(asyncName)
			time.Sleep(15 * time.Second)
		}
		c.waitAsyncCaughtUp(asyncName)
		require.Greater(t, c.logs.count("snapshot transfer interrupted"), 1)
		require.Equal(t, 1, c.logs.count("fetching snapshot"))
	})
}

func TestAsyncStandby_ConvertsFromAndToRegularNode(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	asyncStandby := ""
	o := clusterOptions{nodes: 3, replicas: 2, node: func(name string, o *appnode.Options) { o.Async = name == asyncStandby }}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		time.Sleep(levelPropagationTime)
		c.timedPut("/v1/kv/k", "1")
		asyncStandby = c.mapStatus().Primary
		c.crash(asyncStandby)
		c.start(asyncStandby)
		c.waitAsyncCaughtUp(asyncStandby)
		m := c.waitReplicas()
		require.NotContains(t, m.Members, asyncStandby)

		previous := asyncStandby
		asyncStandby = ""
		c.stopNode(previous)
		c.start(previous)
		c.eventually("the node is a spare", func() bool { return slices.Equal(c.mapStatus().Spares, []string{previous}) })
		require.Equal(t, "1", string(c.http.get(monitorAddress, "k").body))
	})
}

func TestAsyncStandby_CountIsLimited(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		for i := range protocol.MaxAsyncStandbys {
			c.addAsyncStandby(fmt.Sprint(asyncName, i), memnet.Link{})
			c.waitAsyncCaughtUp(fmt.Sprint(asyncName, i))
		}
		c.addAsyncStandby(asyncName, memnet.Link{})
		time.Sleep(time.Second)
		require.Len(t, c.problems(), 1)
		require.Contains(t, c.finding(diagnose.AsyncStandbyRejected).Detail, "the limit of 4 is reached")
		require.Empty(t, c.mapStatus().Spares)

		c.mustAdmin(http.MethodDelete, "/v1/nodes/far0", "")
		c.waitAsyncCaughtUp(asyncName)
		c.timedPut("/v1/kv/k", "1")
		require.Equal(t, "1", string(c.staleRead("far0", "/v1/kv/k").body), "an outdated replica must not serve reads")
		c.stopNode("far0")
		c.eventually("the node is unregistered", func() bool { return c.nodeStatus("far0").Name == "" })
	})
}
