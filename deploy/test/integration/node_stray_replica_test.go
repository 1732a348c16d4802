package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
)

// countFiles returns the number of entries in a node's directory, or 0 if it does not exist.
func countFiles(c *cluster, name, dir string) int {
	entries, _ := c.nodes[name].mem.ReadDir("look", dir)
	return len(entries)
}

// addAsyncStandbyWithOrders adds an asynchronous standby that has replicated one key of the map "orders".
func addAsyncStandbyWithOrders(c *cluster, l memnet.Link) {
	c.createMap("orders")
	c.waitMaps("all replicas", fullyReplicated)
	c.addAsyncStandby(asyncName, l)
	c.timedPut("/v1/maps/orders/kv/order", "paid")
	c.waitAsyncCaughtUp(asyncName)
}

// restartAsSpare restarts the asynchronous standby as a regular node and gives it time to delete its replicas.
func restartAsSpare(c *cluster) {
	c.crash(asyncName)
	c.opts.node = nil
	c.start(asyncName)
	c.eventually("the node is a spare", func() bool { return c.nodeStatus(asyncName).State == protocol.StateSpare })
	time.Sleep(3 * time.Second)
}

func strayReplicaProblem(maps string) string {
	return asyncName + " is a spare, but keeps its replica of " + maps + ". Clients are not affected. Wait until the primary confirms an in-sync set of 2."
}

// The registry still lists both lost nodes as in sync.
func TestStrayReplica_RetainedIfLastReplica(t *testing.T) {
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		addAsyncStandbyWithOrders(c, memnet.Link{})
		c.powerOff("app1")
		c.powerOff("app2")
		restartAsSpare(c)
		require.Equal(t, 2, countFiles(c, asyncName, "/data/maps"))
		require.Contains(t, c.problems(), strayReplicaProblem("maps default, orders"))
		require.Contains(t, string(c.http.send(http.MethodGet, monitorAddress+"/v1/explain", "").body), "with a stray replica")

		c.mustAdmin(http.MethodPost, "/v1/failover",
			fmt.Sprintf(`{"map":"orders","to":%q,"force":true,"confirm_stopped":true,"reason":"fire"}`, asyncName))
		require.Equal(t, "paid", c.read("orders", "order"))
		c.eventually("only the other stray replica is reported", func() bool { return slices.Contains(c.problems(), strayReplicaProblem("map default")) })
	})
}

// An operator can inspect a stray replica before forcing a failover to it. No other read may return such stale data.
func TestStrayReplica_ReadableOnlyByNodeName(t *testing.T) {
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, memnet.Link{})
		page := strings.Repeat("v", 64<<10)
		c.mustPut("first", page)
		c.mustPut("second", page)
		c.mustPut("third", "its record says that the one before is committed")
		c.waitAsyncCaughtUp(asyncName)
		c.powerOff("app1")
		c.powerOff("app2")
		restartAsSpare(c)

		resp := c.http.send(http.MethodGet, monitorAddress+"/v1/state?from="+asyncName, "")
		require.Equal(t, http.StatusOK, resp.status, "%s", resp.body)
		var state map[string]string
		require.NoError(t, json.Unmarshal(resp.body, &state))
		require.Len(t, state["second"], len(page))

		_, err := c.http.replica(asyncName)
		require.Error(t, err, "a stale read must name the node")
	})
}

// The primary responds and reports that it is serving, but its standby is dead and it cannot reach a monitor to remove
// it.
func TestStrayReplica_KeptUntilPrimaryConfirms(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, memnet.Link{})
		c.waitAsyncCaughtUp(asyncName)
		primary, standby := c.roles()
		c.net.CutBoth(asyncName, primary) // until the primary's configuration lists far as a spare
		restartAsSpare(c)
		c.net.CutBoth(primary, monitorName)
		c.powerOff(standby)
		c.net.HealBoth(asyncName, primary)
		time.Sleep(15 * time.Second) // longer than the read timeout
		require.Equal(t, 1, countFiles(c, asyncName, "/data/maps"))
		require.Contains(t, c.problems(), strayReplicaProblem("map default"))
	})
}

// The confirmation crosses a high-latency TLS link. Deleting a map requires no confirmation, and a new map with the
// same name is unrelated to the stray replica.
func TestStrayReplica_DeletedAfterConfirmation(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(true), func(t *testing.T, c *cluster) {
		addAsyncStandbyWithOrders(c, memnet.Link{Delay: 150 * time.Millisecond})
		c.setLink(asyncName, monitorName, memnet.Link{}) // a regular node needs a nearby monitor
		c.net.CutBoth(asyncName, "app1")
		c.net.CutBoth(asyncName, "app2")
		restartAsSpare(c)
		require.Contains(t, c.problems(), strayReplicaProblem("maps default, orders"))

		c.deleteMap("orders")
		c.eventually("the deleted map's replica is removed", func() bool { return slices.Contains(c.problems(), strayReplicaProblem("map default")) })
		require.Equal(t, 1, countFiles(c, asyncName, "/data/maps"))
		c.createMap("orders")
		c.reconnect(asyncName)
		c.eventually("default is deleted", func() bool { return c.logs.count("deleting stray replica") > 0 })
		c.setLink(asyncName, "app1", memnet.Link{}) // it may become a member of the new map
		c.setLink(asyncName, "app2", memnet.Link{})
		c.waitMaps("all replicas", fullyReplicated)
		c.eventually("the cluster is healthy", func() bool { return len(c.problems()) == 0 })
		require.Equal(t, "not_found", c.read("orders", "order"))
		require.Zero(t, countFiles(c, asyncName, "/data/aside"))
	})
}

// A forced failover promoted an empty node, whose confirmation does not cover the earlier writes.
func TestStrayReplica_QuarantinedIfPrimaryIsEmpty(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, replicas: 1}, func(t *testing.T, c *cluster) {
		c.mustPut("k", "1")
		old, empty := c.roles()
		c.powerOff(old)
		c.forceFailover(empty)
		c.eventually("the old primary is no longer a member", func() bool { return slices.Equal(c.mapStatus().Members, []string{empty}) })
		c.start(old)
		c.eventually("its replica is no longer in use", func() bool { return countFiles(c, old, "/data/maps") == 0 })
		time.Sleep(time.Second)
		require.Equal(t, 1, countFiles(c, old, "/data/aside"))
	})
}
