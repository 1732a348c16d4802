package failover

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// A monitor that lost its disk rejoins as a new voter, even if it was the leader or has the lowest name. The registry
// is never bootstrapped twice.
func TestMembership_WipedMonitorRejoins(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, name := range []string{"m1", "m2", "m3"} {
		run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
				before := c.HTTP.Cluster()
				others := slices.DeleteFunc(c.Monitors.Names(), func(m string) bool { return m == name })
				slow := memnet.Link{Delay: 25 * time.Millisecond} // slows down each step of the membership change
				c.Net.SetLink(others[0], others[1], slow)
				c.Net.SetLink(others[1], others[0], slow)
				c.Monitors.Crash(name)
				c.Monitors.Wipe(name)
				c.Monitors.Start(name)
				c.Monitors.WaitReady(name)
				c.Eventually("a leader", func() bool { return c.Monitors.Leader() != "" })
				after := c.HTTP.ClusterAt(framework.MonitorAt(name))
				require.Equal(t, before.Cluster, after.Cluster)
				require.Len(t, after.Monitors, 3)
				// Once ready, it counts toward the quorum, so another monitor may fail.
				c.Monitors.Crash(others[0])
				c.Eventually("the remaining two elect a leader", func() bool { return c.Monitors.Leader() != "" })
				primary, _ := c.Roles()
				c.Nodes.Crash(primary)
				c.LoadTarget = framework.MonitorAt(name)
				c.Clients.MustPut("after", "v")
				c.Nodes.Start(primary)
				c.Verify()
			})
		})
	}
}

// A monitor votes under the address that its peers have for it, even if they reject the one it reports.
func TestMembership_VoterWithDifferentAddressIsReady(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	o := framework.ThreeMonitors()
	o.Monitor = func(o *monitor.Options) {
		if o.Name == "m3" {
			o.Peers[2].Address = "inside:8080"
		}
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Monitors.WaitReady("m3")
		c.Monitors.Crash("m2")
		primary, _ := c.Roles()
		c.Nodes.Crash(primary)
		c.Clients.MustPut("after", "v")
	})
}

// The monitor with the lowest name has an empty disk and can reach only some or none of its peers. It must not
// bootstrap a new registry while they still have one.
func TestMembership_NoSecondBootstrap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, reachable := range [][]string{nil, {"m2"}} {
		run(fmt.Sprint(reachable), func(t *testing.T) {
			framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
				before := c.HTTP.Cluster().Cluster
				c.Monitors.Crash("m1")
				c.Monitors.Wipe("m1")
				for _, other := range []string{"m2", "m3"} {
					if len(reachable) == 0 || other != reachable[0] {
						c.Net.CutBoth("m1", other)
					}
				}
				c.Monitors.Start("m1")
				time.Sleep(20 * time.Second)
				if len(reachable) == 0 {
					soloStatus := c.HTTP.ClusterAt(framework.MonitorAt("m1"))
					require.Empty(t, soloStatus.Cluster)
					require.Empty(t, soloStatus.Leader)
				}
				c.Net.HealAll()
				c.Monitors.WaitReady(c.Monitors.Names()...)
				require.Equal(t, before, c.HTTP.ClusterAt(framework.MonitorAt("m1")).Cluster)
				c.Verify()
			})
		})
	}
}

// Monitors join and leave under load. With TLS, the resulting messages must be authenticated as the monitors, not as
// the user who sent the admin request.
func TestMembership_AddAndRemoveUnderLoad(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.ThreeMonitors()
	o.Secret = true
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		request := func(method, addr, path, body string) framework.Response {
			return c.HTTP.Send(method, framework.MonitorAt(addr)+path, body)
		}
		follower := c.Monitors.Followers()[0]
		resp := request(http.MethodPost, follower, wire.PathMonitors, `{"name":"m4","address":"m4:8080"}`)
		require.Equal(t, problem.BadRequest, resp.Code(), "m4 is not running yet")
		c.Monitors.Start("m4")
		defer c.Monitors.Stop("m4")
		time.Sleep(2 * time.Second)
		require.False(t, c.Monitors.Ready("m4"), "m4 has not been added yet")
		l := c.Clients.StartLoad("load", 2)
		resp = request(http.MethodPost, follower, wire.PathMonitors, `{"name":"m4","address":"m4:8080"}`)
		require.Empty(t, resp.Code(), string(resp.Body))
		c.Monitors.WaitReady("m4")
		require.Len(t, c.HTTP.ClusterAt(framework.MonitorAt("m4")).Monitors, 4)

		leader := c.Monitors.Leader()
		resp = request(http.MethodDelete, follower, wire.PathMonitors+"/"+leader, "")
		require.Empty(t, resp.Code(), string(resp.Body))
		time.Sleep(5 * time.Second)
		require.False(t, c.Monitors.Ready(leader))
		for _, name := range append(c.Monitors.Names(), "m4") {
			if status := c.HTTP.ClusterAt(framework.MonitorAt(name)); name != leader {
				require.Len(t, status.Monitors, 3)
				require.NotEmpty(t, status.Leader)
				require.NotEqual(t, leader, status.Leader)
			}
		}
		require.Equal(t, problem.NotFound, request(http.MethodDelete, follower, wire.PathMonitors+"/m9", "").Code())
		l.Stop()
	})
}

// A removal that would destroy the quorum is rejected.
func TestMembership_RemovalMustPreserveQuorum(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		followers := c.Monitors.Followers()
		c.Monitors.Crash(followers[0])
		resp := c.HTTP.Send(http.MethodDelete, framework.MonitorAt(c.Monitors.Leader())+wire.PathMonitors+"/"+followers[1], "")
		require.Equal(t, problem.WouldLoseData, resp.Code())
		resp = c.HTTP.Send(http.MethodDelete, framework.MonitorAt(c.Monitors.Leader())+wire.PathMonitors+"/"+followers[0], "")
		require.Empty(t, resp.Code(), string(resp.Body))
		c.Monitors.Start(followers[0])
		c.Verify()
	})
}

// Without a quorum, no failover is decided, but requests are still served, including through the remaining monitor.
func TestQuorumLoss_KeepsServingWithoutFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		survivor := c.Monitors.Followers()[0]
		for _, name := range c.Monitors.Names() {
			if name != survivor {
				c.Monitors.Crash(name)
			}
		}
		c.LoadTarget = framework.MonitorAt(survivor)
		time.Sleep(2 * time.Second)
		c.Clients.MustPut("without-a-majority", "v")
		status := c.HTTP.ClusterAt(framework.MonitorAt(survivor))
		require.Empty(t, status.Leader)
		require.Len(t, status.Monitors, 3)
		resp := c.HTTP.Send(http.MethodPost, framework.MonitorAt(survivor)+"/v1/switchover", "{}")
		require.Equal(t, problem.NoLeader, resp.Code())
		require.Contains(t, string(resp.Body), "no leader")
		require.False(t, c.Monitors.Ready(survivor))

		c.Nodes.Crash(standby)
		c.Nodes.Crash(primary)
		time.Sleep(5 * time.Second)
		require.EqualValues(t, 1, c.HTTP.ClusterAt(framework.MonitorAt(survivor)).Maps[0].Epoch, "a minority must not fail over")
		for _, name := range c.Monitors.Names() {
			if name != survivor {
				c.Monitors.Start(name)
			}
		}
		c.Eventually("app3 takes over", func() bool { return c.MapStatus().Serving })
		c.Nodes.Start(primary)
		c.Nodes.Start(standby)
		c.Verify()
	})
}

// A leader isolated together with the primary changes nothing. The other monitors fail over to a standby within the
// guaranteed time.
func TestPartition_LeaderIsolatedWithPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, _ := c.Roles()
		leader, others := c.Monitors.Leader(), c.Monitors.Followers()
		c.LoadTarget = framework.MonitorAt(others[0])
		pause := c.Clients.MeasurePause("p", func() {
			time.Sleep(300 * time.Millisecond)
			for _, minority := range []string{primary, leader} {
				for _, host := range append(c.Nodes.Names(), others...) {
					if host != primary {
						c.Net.CutBoth(minority, host)
					}
				}
				c.Net.CutBoth(minority, framework.ClientHost)
			}
			time.Sleep(3 * time.Second)
		})
		t.Logf("pause %s", pause)
		require.Less(t, pause, 1500*time.Millisecond)
		require.EqualValues(t, 2, c.MapStatus().Epoch)
		c.Net.HealBoth(leader, framework.ClientHost)
		cut := c.HTTP.ClusterAt(framework.MonitorAt(leader))
		require.Empty(t, cut.Leader)
		require.EqualValues(t, 1, cut.Maps[0].Epoch, "the minority changes nothing")
		c.Net.HealAll()
		c.Verify()
		require.EqualValues(t, 2, c.MapStatus().Epoch)
	})
}

// A leader that is frozen beyond its term resumes as a follower.
func TestLeader_ResumesAsFollowerAfterFreeze(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, frozen := range []time.Duration{100 * time.Millisecond, 300 * time.Millisecond, 5 * time.Second} {
		framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
			leader := c.Monitors.Leader()
			c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
			l := c.Clients.StartLoad("load", 2)
			time.Sleep(500 * time.Millisecond)
			c.Freeze(leader)
			time.Sleep(frozen)
			c.Unfreeze(leader)
			time.Sleep(3 * time.Second)
			l.Stop()
			require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
			c.Monitors.WaitReady(c.Monitors.Names()...)
			c.Verify()
			require.EqualValues(t, 1, c.MapStatus().Epoch)
		})
	}
}

// The leader crashes between any two steps of a failover, and its successor completes it.
func TestLeaderCrash_DuringFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, after := range []time.Duration{0, 60, 70, 90, 100, 110, 120, 130, 150, 200} {
		after *= time.Millisecond
		run(after.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetHighLatency()
				primary, _ := c.Roles()
				leader := c.Monitors.Leader()
				c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
				c.Clients.MustPut("before", "v")
				c.Nodes.Crash(primary)
				time.Sleep(after)
				c.Monitors.Crash(leader)
				c.Clients.MustPut("after", "v")
				c.Eventually("a leader is elected", func() bool { return c.Monitors.Leader() != "" })
				require.EqualValues(t, 2, c.MapStatus().Epoch)
				c.Monitors.Start(leader)
				c.Nodes.Start(primary)
				c.Verify()
			})
		})
	}
}

// All monitors and then all nodes are restarted one at a time under load. No request fails.
func TestRollingRestart_FailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		for _, name := range c.Monitors.Names() {
			for _, other := range c.Monitors.Names() {
				if other != name {
					c.LoadTarget = framework.MonitorAt(other)
				}
			}
			l := c.Clients.StartLoad("load-"+name, 2)
			time.Sleep(500 * time.Millisecond)
			c.Monitors.Stop(name)
			time.Sleep(500 * time.Millisecond)
			c.Monitors.Start(name)
			c.Monitors.WaitReady(c.Monitors.Names()...)
			l.Stop()
		}
		l := c.Clients.StartLoad("load", 2)
		for _, name := range c.Nodes.Names() {
			time.Sleep(500 * time.Millisecond)
			c.Nodes.Stop(name)
			c.Nodes.Start(name)
			c.WaitInSync(c.Nodes.Names()...)
		}
		l.Stop()
		require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
		c.Verify()
	})
}

// Conflicting admin requests are sent concurrently through two monitors. One succeeds and the other is rejected.
func TestAdminRequest_ConflictAcrossMonitorsHasOneWinner(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		primary, _ := c.Roles()
		var others []string
		for _, name := range c.Nodes.Names() {
			if name != primary {
				others = append(others, name)
				c.Net.SetLink(primary, name, memnet.Link{Delay: 5 * time.Millisecond})
			}
		}
		responses := make(chan framework.Response, 2) // these links make the two switchovers overlap
		for i, via := range c.Monitors.Followers() {
			go func() {
				responses <- c.HTTP.Send(http.MethodPost, framework.MonitorAt(via)+"/v1/switchover", fmt.Sprintf(`{"to":%q}`, others[i]))
			}()
		}
		resp, b := <-responses, <-responses
		codes := []problem.Code{resp.Code(), b.Code()}
		require.ElementsMatch(t, []problem.Code{"", problem.StaleVersion}, codes, "%s %s", resp.Body, b.Body)
		c.Verify()
		require.EqualValues(t, 2, c.MapStatus().Epoch)
	})
}
