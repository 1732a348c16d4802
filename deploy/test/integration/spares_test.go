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

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// replaceAfter is how long a member is waited for, and catchUp how long a spare may
// take to be in sync.
const (
	replaceAfter = 30 * time.Second
	catchUp      = 5 * time.Second
)

// withSpares runs a scenario on more nodes than there are copies.
func withSpares(t *testing.T, nodes, copies int, scenario func(t *testing.T, c *cluster)) {
	t.Helper()
	withCluster(t, clusterOptions{nodes: nodes, replicas: copies}, func(t *testing.T, c *cluster) {
		c.lanLinks()
		c.mustPut("first", "v") // the proxy knows where its requests begin
		scenario(t, c)
	})
}

// trickle writes ten times a second, for as long as a scenario with spares takes. No
// write may fail. It returns what ends it.
func (c *cluster) trickle() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wait sync.WaitGroup
	wait.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			key := fmt.Sprintf("trickle-%d", i)
			a := c.http.put(c.via, key, "v")
			if code := c.ledger.note(key, "v", a); code != "" {
				c.t.Errorf("write %d is answered %s: %s", i, code, a.body)
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
	stop = func() {
		cancel()
		wait.Wait()
	}
	c.t.Cleanup(stop) // a test that has failed leaves nothing behind
	return stop
}

func (c *cluster) standbys() []string {
	g := c.mapStatus()
	return slices.DeleteFunc(slices.Clone(g.InSync), func(name string) bool { return name == g.Primary })
}

// Every standby but one dies, one after the other, and there are two spares: nobody
// has to do anything.
func TestSpare_ReplacesDeadStandbys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 5, 3, func(t *testing.T, c *cluster) {
		stop := c.trickle()
		for range 2 {
			victim := c.standbys()[0]
			c.crash(victim)
			began := time.Now()
			c.eventually("the node has left the map", func() bool { return len(c.mapStatus().InSync) == 2 })
			g := c.waitReplicas()
			require.NotContains(t, g.Members, victim)
			took := time.Since(began)
			require.GreaterOrEqual(t, took, replaceAfter-time.Second, "it is waited for")
			require.Less(t, took, replaceAfter+catchUp)
		}
		require.Empty(t, c.mapStatus().Spares)
		stop()
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch, "no failover was needed")
		for _, name := range c.names() {
			c.revive(name)
		}
		c.eventually("the dead are spares", func() bool { return len(c.mapStatus().Spares) == 2 })
		for _, name := range c.mapStatus().Spares {
			hb, err := c.http.heartbeat(name)
			require.NoError(t, err)
			require.Equal(t, protocol.StateSpare, hb.State)
		}
		c.verify()
		require.Equal(t, 2, c.countEvents(registry.KindReplaced))
	})
}

// countEvents counts the lines of the history that are of a kind.
func (c *cluster) countEvents(kind string) int {
	n := 0
	for _, e := range c.http.history() {
		if e.Kind == kind {
			n++
		}
	}
	return n
}

// The primary dies for good: a standby takes over, and a spare makes up for it.
func TestSpare_ReplacesDeadPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 4, 2, func(t *testing.T, c *cluster) {
		stop := c.trickle()
		old := c.mapStatus().Primary
		c.powerOff(old)
		c.eventually("somebody took over", func() bool { g := c.mapStatus(); return g.Serving && g.Primary != old })
		c.waitReplicas()
		stop()
		c.revive(old)
		c.eventually("the node is a spare", func() bool { return slices.Contains(c.mapStatus().Spares, old) })
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch)
	})
}

// The monitor does not hear a standby that the primary has in sync: the spare is in
// sync before that one leaves, and no write waits.
func TestSpare_ReplacesStandbyPartitionedFromMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		standby := c.standbys()[0]
		c.net.CutBoth(standby, monitorName)
		stop := c.trickle()
		fewest := 2
		c.eventually("the spare replaces the removed node", func() bool {
			g := c.mapStatus()
			fewest = min(fewest, len(g.InSync))
			return len(g.Members) == 2 && len(g.InSync) == 2 && !slices.Contains(g.Members, standby)
		})
		require.Equal(t, 2, fewest, "there were two copies all the time")
		require.True(t, c.mapStatus().Failover.Possible)
		stop()
		c.net.HealAll()
		c.lanLinks()
		c.eventually("the node is a spare", func() bool { return slices.Contains(c.mapStatus().Spares, standby) })
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch)
	})
}

func (c *cluster) remove(name string) response {
	return c.http.send(http.MethodDelete, monitorAddress+"/v1/nodes/"+name, "")
}

func TestRemoveNode_SpareReplacesIt(t *testing.T) {
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		primary, leaver := c.mapStatus().Primary, c.standbys()[0]
		require.Equal(t, problem.StaleVersion, c.remove(primary).code())
		require.Equal(t, problem.NotFound, c.remove("nobody").code())
		stop := c.trickle()
		responded := c.remove(leaver)
		require.Equal(t, http.StatusOK, responded.status, "%s", responded.body)
		c.eventually("the spare replaces the removed node", func() bool {
			g := c.mapStatus()
			require.GreaterOrEqual(t, len(g.InSync), 2)
			return len(g.Members) == 2 && len(g.InSync) == 2 && !slices.Contains(g.Members, leaver)
		})
		stop()
		c.stopNode(leaver)
		c.eventually("the node is unregistered", func() bool { return len(c.http.cluster().Nodes) == 2 })
		c.start(leaver) // with its old disk
		time.Sleep(3 * time.Second)
		require.Len(t, c.http.cluster().Nodes, 2)
		require.Positive(t, c.logs.count("start it with an empty one"))
		c.stopNode(leaver)
		c.wipe(leaver)
		c.start(leaver)
		c.eventually("it has joined anew", func() bool { return slices.Equal(c.mapStatus().Spares, []string{leaver}) })
		c.verify()
	})
}

// The only other copy cannot be removed while the primary is dead, and a removal in
// the middle of a failover ends in no state without an exit.
func TestRemoveNode_DuringFailover(t *testing.T) {
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		c.mustPut("before", "1")
		old, standby := c.mapStatus().Primary, c.standbys()[0]
		c.crash(old)
		time.Sleep(30 * time.Millisecond)
		require.NotEqual(t, http.StatusOK, c.remove(standby).status, "it holds what nobody else does")
		c.eventually("it took over", func() bool { g := c.mapStatus(); return g.Serving && g.Primary == standby })
		require.Equal(t, http.StatusOK, c.remove(old).status)
		c.waitReplicas()
		c.eventually("the node is unregistered", func() bool { return len(c.http.cluster().Nodes) == 2 })
		c.verify()
	})
}

// Each node sees every other one, and tells it; where views differ, it shows.
func TestNodes_ReportPeerReachability(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSpares(t, 5, 3, func(t *testing.T, c *cluster) {
		c.eventually("all see all", func() bool {
			for _, n := range c.http.cluster().Nodes {
				if len(n.Sees) != 4 {
					return false
				}
			}
			return len(c.http.cluster().Differences()) == 0
		})
		primary := c.mapStatus().Primary
		c.net.CutBoth(primary, "app5")
		c.eventually("they do not see each other", func() bool { return len(c.http.cluster().Differences()) == 2 })
		peers := c.http.peers("app5")
		require.Len(t, peers, 4)
		for _, p := range peers {
			require.Equal(t, p.Name == primary, p.Sees == wire.SeesDown, "%+v", p)
			require.NotEqual(t, p.Sees == wire.SeesUp, p.Why != "", "%+v", p)
		}
		c.net.HealAll()
		c.lanLinks()
		c.eventually("all see all again", func() bool { return len(c.http.cluster().Differences()) == 0 })

		// The history says what the next primary saw of the old one.
		c.net.CutBoth(primary, monitorName)
		c.eventually("somebody took over", func() bool { g := c.mapStatus(); return g.Serving && g.Primary != primary })
		next := c.mapStatus().Primary
		c.eventually("it is told", func() bool { return c.hasFailoverEvent(next + " still heard " + primary) })
		c.net.HealAll()
		c.lanLinks()
		c.waitReplicas()
		c.powerOff(next)
		c.eventually("another took over", func() bool { g := c.mapStatus(); return g.Serving && g.Primary != next })
		c.eventually("it is told", func() bool { return c.hasFailoverEvent("did not hear " + next + " any more either") })
	})
}

// history reads the cluster's history.
func (c *client) history() []registry.HistoryEvent {
	var h registry.History
	_ = json.Unmarshal(c.send(http.MethodGet, monitorAddress+"/v1/history", "").body, &h) // no answer: no events
	return h.Events
}

// peers reads what a node sees of the others.
func (c *client) peers(name string) []wire.Peer {
	var self struct {
		Peers []wire.Peer `json:"peers"`
	}
	_ = json.Unmarshal(c.send(http.MethodGet, address(name)+"/status", "").body, &self) // no answer: no peers
	return self.Peers
}

// hasFailoverEvent looks for a text in the history.
func (c *cluster) hasFailoverEvent(text string) bool {
	return slices.ContainsFunc(c.http.history(), func(e registry.HistoryEvent) bool {
		return e.Kind == registry.KindFailover && strings.Contains(e.Detail, text)
	})
}
