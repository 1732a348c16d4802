package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/replication"
	"understudy.example/pkg/daemon/eventlog"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// replaceAfter is the delay before a dead member is replaced. catchUpTime bounds the time for a spare to get in sync.
const (
	replaceAfter = 30 * time.Second
	catchUpTime  = 5 * time.Second
)

// withSpares runs scenario on a cluster with more nodes than replicas.
func withSpares(t *testing.T, nodes, replicas int, scenario func(t *testing.T, c *cluster)) {
	t.Helper()
	withCluster(t, clusterOptions{nodes: nodes, replicas: replicas}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.mustPut("first", "v") // initializes the proxy's starting revision
		scenario(t, c)
	})
}

// startLightLoad writes ten times per second until stop is called, a rate suited to the long scenarios with spares. No
// write may fail.
func startLightLoad(c *cluster) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			key := fmt.Sprintf("trickle-%d", i)
			resp := c.http.put(c.loadTarget, key, "v")
			if code := c.ledger.record(key, "v", resp); code != "" {
				c.t.Errorf("write %d failed with %s: %s", i, code, resp.body)
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
	stop = func() {
		cancel()
		wg.Wait()
	}
	c.t.Cleanup(stop) // avoid leaking goroutines if the test fails
	return stop
}

// Two standbys die in turn, and two spares replace them automatically.
func TestSpare_ReplacesDeadStandbys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 5, 3, func(t *testing.T, c *cluster) {
		stop := startLightLoad(c)
		for range 2 {
			victim := c.standbys()[0]
			c.crash(victim)
			start := time.Now()
			c.eventually("the node has left the map", func() bool { return len(c.mapStatus().InSync) == 2 })
			m := c.waitReplicas()
			require.NotContains(t, m.Members, victim)
			elapsed := time.Since(start)
			require.GreaterOrEqual(t, elapsed, replaceAfter-time.Second, "replacement should wait for replaceAfter")
			require.Less(t, elapsed, replaceAfter+catchUpTime)
		}
		require.Empty(t, c.mapStatus().Spares)
		stop()
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch, "no failover was needed")
		for _, name := range c.nodeNames() {
			c.revive(name)
		}
		c.eventually("the revived nodes are spares", func() bool { return len(c.mapStatus().Spares) == 2 })
		time.Sleep(replication.ReadLeaseDuration) // A restarted replica applies no configuration before then.
		for _, name := range c.mapStatus().Spares {
			hb, err := c.http.heartbeat(name)
			require.NoError(t, err)
			require.Equal(t, protocol.StateSpare, hb.State)
		}
		c.verify()
		require.Equal(t, 2, countEvents(c, registry.KindReplaced))
	})
}

// countEvents returns the number of history events of the given kind.
func countEvents(c *cluster, kind registry.EventKind) int {
	n := 0
	for _, e := range c.http.history() {
		if e.Kind == kind {
			n++
		}
	}
	return n
}

// The primary dies permanently. A standby is promoted and a spare restores the replication factor.
func TestSpare_ReplacesDeadPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 4, 2, func(t *testing.T, c *cluster) {
		stop := startLightLoad(c)
		old := c.mapStatus().Primary
		c.powerOff(old)
		c.eventually("a standby is promoted", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != old })
		c.waitReplicas()
		stop()
		c.revive(old)
		c.eventually("the node is a spare", func() bool { return slices.Contains(c.mapStatus().Spares, old) })
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch)
	})
}

// An in-sync standby is partitioned from the monitor. The spare must be in sync before that standby is removed, and no
// write may block.
func TestSpare_ReplacesStandbyPartitionedFromMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		standby := c.standbys()[0]
		c.net.CutBoth(standby, monitorName)
		stop := startLightLoad(c)
		minInSync := 2
		c.eventually("the spare replaces the removed node", func() bool {
			m := c.mapStatus()
			minInSync = min(minInSync, len(m.InSync))
			return len(m.Members) == 2 && len(m.InSync) == 2 && !slices.Contains(m.Members, standby)
		})
		require.Equal(t, 2, minInSync, "two replicas must stay in sync throughout")
		require.True(t, c.mapStatus().Failover.Possible)
		stop()
		c.net.HealAll()
		c.setLANLatency()
		c.eventually("the node is a spare", func() bool { return slices.Contains(c.mapStatus().Spares, standby) })
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch)
	})
}

func TestRemoveNode_SpareReplacesIt(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		primary, leavingNode := c.mapStatus().Primary, c.standbys()[0]
		require.Equal(t, problem.StaleVersion, c.remove(primary).code())
		require.Equal(t, problem.NotFound, c.remove("nobody").code())
		stop := startLightLoad(c)
		resp := c.remove(leavingNode)
		require.Equal(t, http.StatusOK, resp.status, "%s", resp.body)
		c.eventually("the spare replaces the removed node", func() bool {
			m := c.mapStatus()
			require.GreaterOrEqual(t, len(m.InSync), 2)
			return len(m.Members) == 2 && len(m.InSync) == 2 && !slices.Contains(m.Members, leavingNode)
		})
		stop()
		c.stopNode(leavingNode)
		c.eventually("the node is unregistered", func() bool { return len(c.http.cluster().Nodes) == 2 })
		c.start(leavingNode) // with its old disk
		time.Sleep(3 * time.Second)
		require.Len(t, c.http.cluster().Nodes, 2)
		require.Positive(t, c.logs.count("start it with an empty one"))
		c.stopNode(leavingNode)
		c.wipe(leavingNode)
		c.start(leavingNode)
		c.eventually("the node has rejoined", func() bool { return slices.Equal(c.mapStatus().Spares, []string{leavingNode}) })
		c.verify()
	})
}

// The only other replica cannot be removed while the primary is dead, and a removal during a failover must not leave
// the map stuck.
func TestRemoveNode_DuringFailover(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		c.mustPut("before", "1")
		old, standby := c.mapStatus().Primary, c.standbys()[0]
		c.crash(old)
		time.Sleep(30 * time.Millisecond)
		require.NotEqual(t, http.StatusOK, c.remove(standby).status, "the last replica must not be removable")
		c.eventually("the standby is promoted", func() bool { m := c.mapStatus(); return m.Serving && m.Primary == standby })
		require.Equal(t, http.StatusOK, c.remove(old).status)
		c.waitReplicas()
		c.eventually("the node is unregistered", func() bool { return len(c.http.cluster().Nodes) == 2 })
		c.verify()
	})
}

// Each node reports which peers it can reach, and the status shows any disagreement.
func TestNodes_ReportPeerReachability(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 5, 3, func(t *testing.T, c *cluster) {
		c.eventually("all nodes reach each other", func() bool {
			for _, n := range c.http.cluster().Nodes {
				if len(n.PeerStatus) != 4 {
					return false
				}
			}
			return len(c.http.cluster().Disagreements()) == 0
		})
		primary := c.mapStatus().Primary
		c.net.CutBoth(primary, "app5")
		c.eventually("the partition is reported", func() bool { return len(c.http.cluster().Disagreements()) == 2 })
		peers := c.http.peers("app5")
		require.Len(t, peers, 4)
		for _, p := range peers {
			require.Equal(t, p.Name == primary, p.Status == wire.PeerDown, "%+v", p)
			require.NotEqual(t, p.Status == wire.PeerUp, p.Reason != "", "%+v", p)
		}
		c.net.HealAll()
		c.setLANLatency()
		c.eventually("all nodes reach each other again", func() bool { return len(c.http.cluster().Disagreements()) == 0 })

		// The history records whether the new primary could still reach the old one.
		c.net.CutBoth(primary, monitorName)
		c.eventually("a standby is promoted", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != primary })
		next := c.mapStatus().Primary
		c.eventually("the history records the failover", func() bool { return hasFailoverEvent(c, next+" was in contact with it") })
		c.net.HealAll()
		c.setLANLatency()
		c.waitReplicas()
		c.powerOff(next)
		c.eventually("another standby is promoted", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != next })
		last := c.mapStatus().Primary
		c.eventually("the history records the failover", func() bool { return hasFailoverEvent(c, "was down, confirmed by "+last) })
	})
}

// history returns the cluster's event history.
func (c *client) history() []registry.HistoryEvent {
	var h registry.History
	_ = json.Unmarshal(c.send(http.MethodGet, monitorAddress+"/v1/history", "").body, &h) // no events on error
	return h.Events
}

// peers returns a node's view of its peers.
func (c *client) peers(name string) []wire.Peer {
	var self struct {
		Peers []wire.Peer `json:"peers"`
	}
	_ = json.Unmarshal(c.send(http.MethodGet, address(name)+"/status", "").body, &self) // no peers on error
	return self.Peers
}

// hasFailoverEvent reports whether any failover event contains text.
func hasFailoverEvent(c *cluster, text string) bool {
	return slices.ContainsFunc(c.http.history(), func(e registry.HistoryEvent) bool {
		return e.Kind == registry.KindFailover && strings.Contains(eventlog.Describe(e).Message, text)
	})
}
