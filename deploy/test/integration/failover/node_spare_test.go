package failover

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
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// replaceAfter is the delay before a dead member is replaced. catchUpTime bounds the time for a spare to get in sync.
const (
	replaceAfter = 30 * time.Second
	catchUpTime  = 5 * time.Second
)

// startLightLoad writes ten times per second until stop is called, a rate suited to the long scenarios with spares. No
// write may fail.
func startLightLoad(c *framework.Cluster) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			key := fmt.Sprintf("trickle-%d", i)
			resp := c.HTTP.Put(c.LoadTarget, key, "v")
			if code := c.Ledger.Record(key, "v", resp); code != "" {
				c.T.Errorf("write %d failed with %s: %s", i, code, resp.Body)
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
	stop = func() {
		cancel()
		wg.Wait()
	}
	c.T.Cleanup(stop) // avoid leaking goroutines if the test fails
	return stop
}

// Two standbys die in turn, and two spares replace them automatically.
func TestSpare_ReplacesDeadStandbys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithSpares(t, 5, 3, func(t *testing.T, c *framework.Cluster) {
		stop := startLightLoad(c)
		for range 2 {
			victim := c.Standbys()[0]
			c.Nodes.Crash(victim)
			start := time.Now()
			c.Eventually("the node has left the map", func() bool { return len(c.MapStatus().InSync) == 2 })
			m := c.WaitReplicas()
			require.NotContains(t, m.Members, victim)
			elapsed := time.Since(start)
			require.GreaterOrEqual(t, elapsed, replaceAfter-time.Second, "replacement should wait for replaceAfter")
			require.Less(t, elapsed, replaceAfter+catchUpTime)
		}
		require.Empty(t, c.MapStatus().Spares)
		stop()
		c.Verify()
		require.EqualValues(t, 1, c.MapStatus().Epoch, "no failover was needed")
		for _, name := range c.Nodes.Names() {
			c.Revive(name)
		}
		c.Eventually("the revived nodes are spares", func() bool { return len(c.MapStatus().Spares) == 2 })
		time.Sleep(replication.ReadLeaseDuration) // A restarted replica applies no configuration before then.
		for _, name := range c.MapStatus().Spares {
			hb, err := c.HTTP.Heartbeat(name)
			require.NoError(t, err)
			require.Equal(t, protocol.StateSpare, hb.State)
		}
		c.Verify()
		require.Equal(t, 2, countEvents(c, registry.KindReplaced))
	})
}

// countEvents returns the number of history events of the given kind.
func countEvents(c *framework.Cluster, kind registry.EventKind) int {
	n := 0
	for _, e := range history(c.HTTP) {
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
	framework.WithSpares(t, 4, 2, func(t *testing.T, c *framework.Cluster) {
		stop := startLightLoad(c)
		old := c.MapStatus().Primary
		c.Nodes.PowerOff(old)
		c.Eventually("a standby is promoted", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != old })
		c.WaitReplicas()
		stop()
		c.Revive(old)
		c.Eventually("the node is a spare", func() bool { return slices.Contains(c.MapStatus().Spares, old) })
		c.Verify()
		require.EqualValues(t, 2, c.MapStatus().Epoch)
	})
}

// An in-sync standby is partitioned from the monitor. The spare must be in sync before that standby is removed, and no
// write may block.
func TestSpare_ReplacesStandbyPartitionedFromMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithSpares(t, 3, 2, func(t *testing.T, c *framework.Cluster) {
		standby := c.Standbys()[0]
		c.Net.CutBoth(standby, framework.MonitorName)
		stop := startLightLoad(c)
		minInSync := 2
		c.Eventually("the spare replaces the removed node", func() bool {
			m := c.MapStatus()
			minInSync = min(minInSync, len(m.InSync))
			return len(m.Members) == 2 && len(m.InSync) == 2 && !slices.Contains(m.Members, standby)
		})
		require.Equal(t, 2, minInSync, "two replicas must stay in sync throughout")
		require.True(t, c.MapStatus().Failover.Possible)
		stop()
		c.Net.HealAll()
		c.Network.SetLANLatency()
		c.Eventually("the node is a spare", func() bool { return slices.Contains(c.MapStatus().Spares, standby) })
		c.Verify()
		require.EqualValues(t, 1, c.MapStatus().Epoch)
	})
}

func TestRemoveNode_SpareReplacesIt(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithSpares(t, 3, 2, func(t *testing.T, c *framework.Cluster) {
		primary, leavingNode := c.MapStatus().Primary, c.Standbys()[0]
		require.Equal(t, problem.StaleVersion, c.Admin.RemoveNode(primary).Code())
		require.Equal(t, problem.NotFound, c.Admin.RemoveNode("nobody").Code())
		stop := startLightLoad(c)
		resp := c.Admin.RemoveNode(leavingNode)
		require.Equal(t, http.StatusOK, resp.Status, "%s", resp.Body)
		c.Eventually("the spare replaces the removed node", func() bool {
			m := c.MapStatus()
			require.GreaterOrEqual(t, len(m.InSync), 2)
			return len(m.Members) == 2 && len(m.InSync) == 2 && !slices.Contains(m.Members, leavingNode)
		})
		stop()
		c.Nodes.Stop(leavingNode)
		c.Eventually("the node is unregistered", func() bool { return len(c.HTTP.Cluster().Nodes) == 2 })
		c.Nodes.Start(leavingNode) // with its old disk
		time.Sleep(3 * time.Second)
		require.Len(t, c.HTTP.Cluster().Nodes, 2)
		require.Positive(t, c.Logs.Count("start it with an empty one"))
		c.Nodes.Stop(leavingNode)
		c.Nodes.Wipe(leavingNode)
		c.Nodes.Start(leavingNode)
		c.Eventually("the node has rejoined", func() bool { return slices.Equal(c.MapStatus().Spares, []string{leavingNode}) })
		c.Verify()
	})
}

// The only other replica cannot be removed while the primary is dead, and a removal during a failover must not leave
// the map stuck.
func TestRemoveNode_DuringFailover(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithSpares(t, 3, 2, func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("before", "1")
		old, standby := c.MapStatus().Primary, c.Standbys()[0]
		c.Nodes.Crash(old)
		time.Sleep(30 * time.Millisecond)
		require.NotEqual(t, http.StatusOK, c.Admin.RemoveNode(standby).Status, "the last replica must not be removable")
		c.Eventually("the standby is promoted", func() bool { m := c.MapStatus(); return m.Serving && m.Primary == standby })
		require.Equal(t, http.StatusOK, c.Admin.RemoveNode(old).Status)
		c.WaitReplicas()
		c.Eventually("the node is unregistered", func() bool { return len(c.HTTP.Cluster().Nodes) == 2 })
		c.Verify()
	})
}

// Each node reports which peers it can reach, and the status shows any disagreement.
func TestNodes_ReportPeerReachability(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithSpares(t, 5, 3, func(t *testing.T, c *framework.Cluster) {
		c.Eventually("all nodes reach each other", func() bool {
			for _, n := range c.HTTP.Cluster().Nodes {
				if len(n.PeerStatus) != 4 {
					return false
				}
			}
			return len(c.HTTP.Cluster().Disagreements()) == 0
		})
		primary := c.MapStatus().Primary
		c.Net.CutBoth(primary, "app5")
		c.Eventually("the partition is reported", func() bool { return len(c.HTTP.Cluster().Disagreements()) == 2 })
		peers := peers(c.HTTP, "app5")
		require.Len(t, peers, 4)
		for _, p := range peers {
			require.Equal(t, p.Name == primary, p.Status == wire.PeerDown, "%+v", p)
			require.NotEqual(t, p.Status == wire.PeerUp, p.Reason != "", "%+v", p)
		}
		c.Net.HealAll()
		c.Network.SetLANLatency()
		c.Eventually("all nodes reach each other again", func() bool { return len(c.HTTP.Cluster().Disagreements()) == 0 })

		// The history records whether the new primary could still reach the old one.
		c.Net.CutBoth(primary, framework.MonitorName)
		c.Eventually("a standby is promoted", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != primary })
		next := c.MapStatus().Primary
		c.Eventually("the history records the failover", func() bool { return hasFailoverEvent(c, next+" was in contact with it") })
		c.Net.HealAll()
		c.Network.SetLANLatency()
		c.WaitReplicas()
		c.Nodes.PowerOff(next)
		c.Eventually("another standby is promoted", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != next })
		last := c.MapStatus().Primary
		c.Eventually("the history records the failover", func() bool { return hasFailoverEvent(c, "was down, confirmed by "+last) })
	})
}

// history returns the cluster's event history.
func history(c *framework.HTTPClient) []registry.HistoryEvent {
	var h registry.History
	_ = json.Unmarshal(c.Send(http.MethodGet, framework.MonitorAddress+"/v1/history", "").Body, &h) // no events on error
	return h.Events
}

// peers returns a node's view of its peers.
func peers(c *framework.HTTPClient, name string) []wire.Peer {
	var self struct {
		Peers []wire.Peer `json:"peers"`
	}
	_ = json.Unmarshal(c.Send(http.MethodGet, framework.NodeAt(name)+"/status", "").Body, &self) // no peers on error
	return self.Peers
}

// hasFailoverEvent reports whether any failover event contains text.
func hasFailoverEvent(c *framework.Cluster, text string) bool {
	return slices.ContainsFunc(history(c.HTTP), func(e registry.HistoryEvent) bool {
		return e.Kind == registry.KindFailover && strings.Contains(eventlog.Describe(e).Message, text)
	})
}
