package failover

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/memnet"
)

// addAsyncStandbyWithOrders adds an asynchronous standby that has replicated one key of the map "orders".
func addAsyncStandbyWithOrders(c *framework.Cluster, l memnet.Link) {
	c.Admin.CreateMap("orders")
	c.WaitMaps("all replicas", framework.FullyReplicated)
	c.Nodes.AddAsyncStandby(framework.AsyncName, l)
	c.Clients.TimedPut("/v1/maps/orders/kv/order", "paid")
	c.WaitAsyncCaughtUp(framework.AsyncName)
}

// restartAsSpare restarts the asynchronous standby as a regular node and gives it time to delete its replicas.
func restartAsSpare(c *framework.Cluster) {
	c.Nodes.Crash(framework.AsyncName)
	c.Opts.Node = nil
	c.Nodes.Start(framework.AsyncName)
	c.Eventually("the node is a spare", func() bool { return c.NodeStatus(framework.AsyncName).State == protocol.StateSpare })
	time.Sleep(3 * time.Second)
}

func strayReplicaProblem(maps string) string {
	return framework.AsyncName + " is a spare, but keeps its replica of " + maps
}

func strayReplicas(c *framework.Cluster) (summaries []string) {
	for _, f := range c.Findings(diagnose.StrayReplica) {
		summaries = append(summaries, f.Summary)
	}
	return summaries
}

// The registry still lists both lost nodes as in sync.
func TestStrayReplica_RetainedIfLastReplica(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		addAsyncStandbyWithOrders(c, memnet.Link{})
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		restartAsSpare(c)
		require.Equal(t, 2, c.Disks.CountFiles(framework.AsyncName, "/data/maps"))
		require.Contains(t, strayReplicas(c), strayReplicaProblem("maps default, orders"))
		require.Contains(t, string(c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/v1/explain", "").Body), "with a stray replica")

		c.Admin.MustSend(http.MethodPost, "/v1/failover",
			fmt.Sprintf(`{"map":"orders","to":%q,"force":true,"confirm_stopped":true,"reason":"fire"}`, framework.AsyncName))
		require.Equal(t, "paid", c.Clients.Read("orders", "order"))
		c.Eventually("only the other stray replica is reported", func() bool { return slices.Contains(strayReplicas(c), strayReplicaProblem("map default")) })
	})
}

// An operator can inspect a stray replica before forcing a failover to it. No other read may return such stale data.
func TestStrayReplica_ReadableOnlyByNodeName(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
		page := strings.Repeat("v", 64<<10)
		c.Clients.MustPut("first", page)
		c.Clients.MustPut("second", page)
		c.Clients.MustPut("third", "its record says that the one before is committed")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		restartAsSpare(c)

		resp := c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/v1/state?from="+framework.AsyncName, "")
		require.Equal(t, http.StatusOK, resp.Status, "%s", resp.Body)
		var state map[string]string
		require.NoError(t, json.Unmarshal(resp.Body, &state))
		require.Len(t, state["second"], len(page))

		_, err := c.HTTP.Replica(framework.AsyncName)
		require.Error(t, err, "a stale read must name the node")
	})
}

// The primary responds and reports that it is serving, but its standby is dead and it cannot reach a monitor to remove
// it.
func TestStrayReplica_KeptUntilPrimaryConfirms(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		primary, standby := c.Roles()
		c.Net.CutBoth(framework.AsyncName, primary) // until the primary's configuration lists far as a spare
		restartAsSpare(c)
		c.Net.CutBoth(primary, framework.MonitorName)
		c.Nodes.PowerOff(standby)
		c.Net.HealBoth(framework.AsyncName, primary)
		time.Sleep(15 * time.Second) // longer than the read timeout
		require.Equal(t, 1, c.Disks.CountFiles(framework.AsyncName, "/data/maps"))
		require.Contains(t, strayReplicas(c), strayReplicaProblem("map default"))
	})
}

// The confirmation crosses a high-latency TLS link. Deleting a map requires no confirmation, and a new map with the
// same name is unrelated to the stray replica.
func TestStrayReplica_DeletedAfterConfirmation(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(true), func(t *testing.T, c *framework.Cluster) {
		addAsyncStandbyWithOrders(c, memnet.Link{Delay: 150 * time.Millisecond})
		c.Network.SetLink(framework.AsyncName, framework.MonitorName, memnet.Link{}) // a regular node needs a nearby monitor
		c.Net.CutBoth(framework.AsyncName, "app1")
		c.Net.CutBoth(framework.AsyncName, "app2")
		restartAsSpare(c)
		require.Contains(t, strayReplicas(c), strayReplicaProblem("maps default, orders"))

		c.Admin.DeleteMap("orders")
		c.Eventually("the deleted map's replica is removed", func() bool { return slices.Contains(strayReplicas(c), strayReplicaProblem("map default")) })
		require.Equal(t, 1, c.Disks.CountFiles(framework.AsyncName, "/data/maps"))
		c.Admin.CreateMap("orders")
		c.Network.Reconnect(framework.AsyncName)
		c.Eventually("default is deleted", func() bool { return c.Logs.Count("deleting stray replica") > 0 })
		c.Network.SetLink(framework.AsyncName, "app1", memnet.Link{}) // it may become a member of the new map
		c.Network.SetLink(framework.AsyncName, "app2", memnet.Link{})
		c.WaitMaps("all replicas", framework.FullyReplicated)
		c.Eventually("the cluster is healthy", func() bool { return len(c.Problems()) == 0 })
		require.Equal(t, "not_found", c.Clients.Read("orders", "order"))
		require.Zero(t, c.Disks.CountFiles(framework.AsyncName, "/data/aside"))
	})
}

// A forced failover promoted an empty node, whose confirmation does not cover the earlier writes.
func TestStrayReplica_QuarantinedIfPrimaryIsEmpty(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Replicas: 1}, func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("k", "1")
		old, empty := c.Roles()
		c.Nodes.PowerOff(old)
		c.Admin.ForceFailover(empty)
		c.Eventually("the old primary is no longer a member", func() bool { return slices.Equal(c.MapStatus().Members, []string{empty}) })
		c.Nodes.Start(old)
		c.Eventually("its replica is no longer in use", func() bool { return c.Disks.CountFiles(old, "/data/maps") == 0 })
		time.Sleep(time.Second)
		require.Equal(t, 1, c.Disks.CountFiles(old, "/data/aside"))
	})
}
