package integration

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// A monitor that lost its disk rejoins as a new voter, even if it was the leader or has the lowest name. The registry
// is never bootstrapped twice.
func TestMembership_WipedMonitorRejoins(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, name := range []string{"m1", "m2", "m3"} {
		run(name, func(t *testing.T) {
			withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
				before := c.http.cluster()
				others := slices.DeleteFunc(c.monitorNames(), func(m string) bool { return m == name })
				slow := memnet.Link{Delay: 25 * time.Millisecond} // slows down each step of the membership change
				c.net.SetLink(others[0], others[1], slow)
				c.net.SetLink(others[1], others[0], slow)
				c.crashMonitor(name)
				c.wipeMonitor(name)
				c.startMonitor(name)
				c.waitReady(name)
				c.eventually("a leader", func() bool { return c.leader() != "" })
				after := c.http.clusterAt(monitorAt(name))
				require.Equal(t, before.Cluster, after.Cluster)
				require.Len(t, after.Monitors, 3)
				// Once ready, it counts toward the quorum, so another monitor may fail.
				c.crashMonitor(others[0])
				c.eventually("the remaining two elect a leader", func() bool { return c.leader() != "" })
				primary, _ := c.roles()
				c.crash(primary)
				c.loadTarget = monitorAt(name)
				c.mustPut("after", "v")
				c.start(primary)
				c.verify()
			})
		})
	}
}

// A monitor votes under the address that its peers have for it, even if they reject the one it reports.
func TestMembership_VoterWithDifferentAddressIsReady(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	o := threeMonitors()
	o.monitor = func(o *monitor.Options) {
		if o.Name == "m3" {
			o.Peers[2].Address = "inside:8080"
		}
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.waitReady("m3")
		c.crashMonitor("m2")
		primary, _ := c.roles()
		c.crash(primary)
		c.mustPut("after", "v")
	})
}

// The monitor with the lowest name has an empty disk and can reach only some or none of its peers. It must not
// bootstrap a new registry while they still have one.
func TestMembership_NoSecondBootstrap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, reachable := range [][]string{nil, {"m2"}} {
		run(fmt.Sprint(reachable), func(t *testing.T) {
			withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
				before := c.http.cluster().Cluster
				c.crashMonitor("m1")
				c.wipeMonitor("m1")
				for _, other := range []string{"m2", "m3"} {
					if len(reachable) == 0 || other != reachable[0] {
						c.net.CutBoth("m1", other)
					}
				}
				c.startMonitor("m1")
				time.Sleep(20 * time.Second)
				if len(reachable) == 0 {
					soloStatus := c.http.clusterAt(monitorAt("m1"))
					require.Empty(t, soloStatus.Cluster)
					require.Empty(t, soloStatus.Leader)
				}
				c.net.HealAll()
				c.waitReady(c.monitorNames()...)
				require.Equal(t, before, c.http.clusterAt(monitorAt("m1")).Cluster)
				c.verify()
			})
		})
	}
}

// Monitors join and leave under load. With TLS, the resulting messages must be authenticated as the monitors, not as
// the user who sent the admin request.
func TestMembership_AddAndRemoveUnderLoad(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := threeMonitors()
	o.secret = true
	withCluster(t, o, func(t *testing.T, c *cluster) {
		request := func(method, addr, path, body string) response {
			return c.http.send(method, monitorAt(addr)+path, body)
		}
		follower := c.followers()[0]
		resp := request(http.MethodPost, follower, wire.PathMonitors, `{"name":"m4","address":"m4:8080"}`)
		require.Equal(t, problem.BadRequest, resp.code(), "m4 is not running yet")
		c.startMonitor("m4")
		defer c.stopMonitor("m4")
		time.Sleep(2 * time.Second)
		require.False(t, c.ready("m4"), "m4 has not been added yet")
		l := c.startLoad("load", 2)
		resp = request(http.MethodPost, follower, wire.PathMonitors, `{"name":"m4","address":"m4:8080"}`)
		require.Empty(t, resp.code(), string(resp.body))
		c.waitReady("m4")
		require.Len(t, c.http.clusterAt(monitorAt("m4")).Monitors, 4)

		leader := c.leader()
		resp = request(http.MethodDelete, follower, wire.PathMonitors+"/"+leader, "")
		require.Empty(t, resp.code(), string(resp.body))
		time.Sleep(5 * time.Second)
		require.False(t, c.ready(leader))
		for _, name := range append(c.monitorNames(), "m4") {
			if status := c.http.clusterAt(monitorAt(name)); name != leader {
				require.Len(t, status.Monitors, 3)
				require.NotEmpty(t, status.Leader)
				require.NotEqual(t, leader, status.Leader)
			}
		}
		require.Equal(t, problem.NotFound, request(http.MethodDelete, follower, wire.PathMonitors+"/m9", "").code())
		l.stop()
	})
}

// A removal that would destroy the quorum is rejected.
func TestMembership_RemovalMustPreserveQuorum(t *testing.T) {
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		followers := c.followers()
		c.crashMonitor(followers[0])
		resp := c.http.send(http.MethodDelete, monitorAt(c.leader())+wire.PathMonitors+"/"+followers[1], "")
		require.Equal(t, problem.WouldLoseData, resp.code())
		resp = c.http.send(http.MethodDelete, monitorAt(c.leader())+wire.PathMonitors+"/"+followers[0], "")
		require.Empty(t, resp.code(), string(resp.body))
		c.startMonitor(followers[0])
		c.verify()
	})
}

// Without a quorum, no failover is decided, but requests are still served, including through the remaining monitor.
func TestQuorumLoss_KeepsServingWithoutFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		survivor := c.followers()[0]
		for _, name := range c.monitorNames() {
			if name != survivor {
				c.crashMonitor(name)
			}
		}
		c.loadTarget = monitorAt(survivor)
		time.Sleep(2 * time.Second)
		c.mustPut("without-a-majority", "v")
		status := c.http.clusterAt(monitorAt(survivor))
		require.Empty(t, status.Leader)
		require.Len(t, status.Monitors, 3)
		resp := c.http.send(http.MethodPost, monitorAt(survivor)+"/v1/switchover", "{}")
		require.Equal(t, problem.NoLeader, resp.code())
		require.Contains(t, string(resp.body), "no leader")
		require.False(t, c.ready(survivor))

		c.crash(standby)
		c.crash(primary)
		time.Sleep(5 * time.Second)
		require.EqualValues(t, 1, c.http.clusterAt(monitorAt(survivor)).Maps[0].Epoch, "a minority must not fail over")
		for _, name := range c.monitorNames() {
			if name != survivor {
				c.startMonitor(name)
			}
		}
		c.eventually("app3 takes over", func() bool { return c.mapStatus().Serving })
		c.start(primary)
		c.start(standby)
		c.verify()
	})
}

// A leader isolated together with the primary changes nothing. The other monitors fail over to a standby within the
// guaranteed time.
func TestPartition_LeaderIsolatedWithPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, _ := c.roles()
		leader, others := c.leader(), c.followers()
		c.loadTarget = monitorAt(others[0])
		pause := c.measurePause("p", func() {
			time.Sleep(300 * time.Millisecond)
			for _, minority := range []string{primary, leader} {
				for _, host := range append(c.nodeNames(), others...) {
					if host != primary {
						c.net.CutBoth(minority, host)
					}
				}
				c.net.CutBoth(minority, clientHost)
			}
			time.Sleep(3 * time.Second)
		})
		t.Logf("pause %s", pause)
		require.Less(t, pause, 1500*time.Millisecond)
		require.EqualValues(t, 2, c.mapStatus().Epoch)
		c.net.HealBoth(leader, clientHost)
		cut := c.http.clusterAt(monitorAt(leader))
		require.Empty(t, cut.Leader)
		require.EqualValues(t, 1, cut.Maps[0].Epoch, "the minority changes nothing")
		c.net.HealAll()
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch)
	})
}

// A leader that is frozen beyond its term resumes as a follower.
func TestLeader_ResumesAsFollowerAfterFreeze(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, frozen := range []time.Duration{100 * time.Millisecond, 300 * time.Millisecond, 5 * time.Second} {
		withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
			leader := c.leader()
			c.loadTarget = monitorAt(c.followers()[0])
			l := c.startLoad("load", 2)
			time.Sleep(500 * time.Millisecond)
			c.freeze(leader)
			time.Sleep(frozen)
			c.unfreeze(leader)
			time.Sleep(3 * time.Second)
			l.stop()
			require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
			c.waitReady(c.monitorNames()...)
			c.verify()
			require.EqualValues(t, 1, c.mapStatus().Epoch)
		})
	}
}

// The leader crashes between any two steps of a failover, and its successor completes it.
func TestLeaderCrash_DuringFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, after := range []time.Duration{0, 60, 70, 90, 100, 110, 120, 130, 150, 200} {
		after *= time.Millisecond
		run(after.String(), func(t *testing.T) {
			withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
				c.setHighLatency()
				primary, _ := c.roles()
				leader := c.leader()
				c.loadTarget = monitorAt(c.followers()[0])
				c.mustPut("before", "v")
				c.crash(primary)
				time.Sleep(after)
				c.crashMonitor(leader)
				c.mustPut("after", "v")
				c.eventually("a leader is elected", func() bool { return c.leader() != "" })
				require.EqualValues(t, 2, c.mapStatus().Epoch)
				c.startMonitor(leader)
				c.start(primary)
				c.verify()
			})
		})
	}
}

// All monitors and then all nodes are restarted one at a time under load. No request fails.
func TestRollingRestart_FailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		for _, name := range c.monitorNames() {
			for _, other := range c.monitorNames() {
				if other != name {
					c.loadTarget = monitorAt(other)
				}
			}
			l := c.startLoad("load-"+name, 2)
			time.Sleep(500 * time.Millisecond)
			c.stopMonitor(name)
			time.Sleep(500 * time.Millisecond)
			c.startMonitor(name)
			c.waitReady(c.monitorNames()...)
			l.stop()
		}
		l := c.startLoad("load", 2)
		for _, name := range c.nodeNames() {
			time.Sleep(500 * time.Millisecond)
			c.stopNode(name)
			c.start(name)
			c.waitInSync(c.nodeNames()...)
		}
		l.stop()
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
		c.verify()
	})
}

// Conflicting admin requests are sent concurrently through two monitors. One succeeds and the other is rejected.
func TestAdminRequest_ConflictAcrossMonitorsHasOneWinner(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		primary, _ := c.roles()
		var others []string
		for _, name := range c.nodeNames() {
			if name != primary {
				others = append(others, name)
				c.net.SetLink(primary, name, memnet.Link{Delay: 5 * time.Millisecond})
			}
		}
		responses := make(chan response, 2) // these links make the two switchovers overlap
		for i, via := range c.followers() {
			go func() {
				responses <- c.http.send(http.MethodPost, monitorAt(via)+"/v1/switchover", fmt.Sprintf(`{"to":%q}`, others[i]))
			}()
		}
		resp, b := <-responses, <-responses
		codes := []problem.Code{resp.code(), b.code()}
		require.ElementsMatch(t, []problem.Code{"", problem.StaleVersion}, codes, "%s %s", resp.body, b.body)
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch)
	})
}
