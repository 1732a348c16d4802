package integration

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

func threeMonitors() clusterOptions { return clusterOptions{nodes: 3, monitors: 3} }

// Three identical monitors that start simultaneously elect a leader within a second, regardless of the randomized
// election timeouts.
func TestElection_CompletesWithinSecondOfStart(t *testing.T) {
	t.Parallel()
	for range testsize.Choose(1, 10) {
		dir := t.TempDir()
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, dir, threeMonitors())
			start := time.Now()
			for _, name := range c.monitorNames() {
				c.startMonitor(name)
			}
			c.eventually("a leader", func() bool { return c.leader() != "" })
			require.Less(t, time.Since(start), time.Second)
		})
	}
}

// The leader crashes while clients use another monitor. No request fails.
func TestLeaderCrash_NoRequestsFail(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		leader := c.leader()
		c.loadTarget = monitorAt(c.followers()[0])
		l := c.startLoad("load", 3)
		time.Sleep(time.Second)
		c.crashMonitor(leader)
		start := time.Now()
		c.eventually("another leader", func() bool { next := c.leader(); return next != "" && next != leader })
		t.Logf("another leader after %s", time.Since(start))
		time.Sleep(time.Second)
		l.stop()
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
		c.startMonitor(leader)
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch)
	})
}

// The leader and the primary crash simultaneously. A new leader is elected and performs the failover.
func TestLeaderCrash_TogetherWithPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for range testsize.Choose(1, 10) {
		withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
			c.setLANLatency()
			leader := c.leader()
			c.loadTarget = monitorAt(c.followers()[0])
			primary, _ := c.roles()
			pause := c.measurePause("p", func() {
				time.Sleep(300 * time.Millisecond)
				c.crashMonitor(leader)
				c.crash(primary)
				time.Sleep(3 * time.Second)
			})
			t.Logf("pause %s", pause)
			require.Less(t, pause, 1500*time.Millisecond)
			require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
			c.startMonitor(leader)
			c.start(primary)
			c.verify()
			require.EqualValues(t, 2, c.mapStatus().Epoch)
		})
	}
}
