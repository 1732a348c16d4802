package failover

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// The primary dies just after the leader's disk hangs. No request may fail, even through that monitor.
func TestMonitorDisk_HungLeaderIsReplaced(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, monitors := range []int{3, 5} {
		run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: monitors}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				leader, others := c.Monitors.Leader(), c.Monitors.Followers()
				primary, standby := c.Roles()
				if monitors == 5 {
					c.Disks.SlowLogs(framework.HungLatency, others[3])
				}
				c.LoadTarget = framework.MonitorAt(leader)
				pause := c.Clients.MeasurePauseWithInterval(100*time.Millisecond, "p", func() {
					c.Disks.SlowLogs(framework.HungLatency, leader)
					c.Nodes.Crash(primary)
					time.Sleep(6 * time.Second)
				})
				t.Logf("pause %s", pause)
				require.Less(t, pause, 5*time.Second)
				require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
				require.Equal(t, standby, c.MapStatus().Primary)
				require.Empty(t, c.HTTP.ClusterAt(framework.MonitorAt(leader)).Leader, "its status should be stale")
				require.False(t, c.Monitors.Ready(leader))
				next := c.HTTP.Cluster()
				require.Contains(t, c.ProblemsAt(next.Leader), "the disk of monitor "+leader+" is stalled")
				c.Nodes.Start(primary)
				c.Eventually("a failover is possible", func() bool { return c.MapStatus().Failover.Possible })

				c.Disks.SlowLogs(0, c.Monitors.Names()...)
				c.Monitors.WaitReady(c.Monitors.Names()...)
				c.Eventually("all problems are cleared", func() bool { return c.ProblemsAt(next.Leader) == "" })
				require.Equal(t, next.Term, c.HTTP.Cluster().Term, "disk recovery must not cause an election")
				c.Verify()
			})
		})
	}
}

// If an election cannot help, the leader stays and no monitor predicts a failover. The failover happens once the disks
// recover.
func TestMonitorDisk_StatusReportsBlockedFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const leaderText, noMajority = "is the leader, and its disk has not completed a write", "only 1 of 3 monitors can persist changes"
	// The lists contain monitor indexes; the leader is 0.
	for name, tc := range map[string]struct {
		monitors   int
		hang, down []int
		fail       []int
		cut        bool // partition monitors 1 and 2
		want       string
	}{
		"the only monitor":          {monitors: 1, hang: []int{0}, want: leaderText},
		"two of three run":          {monitors: 3, hang: []int{0}, down: []int{2}, want: leaderText},
		"three of five run":         {monitors: 5, hang: []int{0}, down: []int{3, 4}, want: leaderText},
		"followers are partitioned": {monitors: 3, hang: []int{0}, cut: true, want: leaderText},
		"all disks hang":            {monitors: 3, hang: []int{0, 1, 2}, want: "has not completed a write"},
		"the only other disk hangs": {monitors: 3, hang: []int{1}, down: []int{2}, want: noMajority},
		"one hangs, one has failed": {monitors: 3, hang: []int{1}, fail: []int{2}, want: noMajority},
		"all followers' disks hang": {monitors: 3, hang: []int{1, 2}, want: noMajority},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(
				t,
				framework.Options{Nodes: 2, Monitors: tc.monitors, Monitor: framework.FrequentGenerations},
				func(t *testing.T, c *framework.Cluster) {
					before := c.HTTP.Cluster()
					all := append([]string{before.Leader}, c.Monitors.Followers()...)
					primary, standby := c.Roles()
					for _, i := range tc.down {
						c.Monitors.Crash(all[i])
					}
					if tc.cut {
						c.Net.CutBoth(all[1], all[2])
						time.Sleep(3 * time.Second) // one polling round
					}
					for _, i := range tc.fail {
						c.Disks.MakeReadOnly(all[i])
					}
					for _, i := range tc.hang {
						c.Disks.SlowLogs(framework.HungLatency, all[i])
					}
					time.Sleep(framework.StallDetectionTime)
					for _, name := range all[:len(all)-len(tc.down)] {
						require.Contains(t, c.HTTP.ClusterAt(framework.MonitorAt(name)).Maps[0].Failover.Reason.Error(), tc.want, name)
					}
					if tc.fail != nil {
						c.Disks.SlowLogs(0, all...)
						return // Only the probe fails here, so the log would accept the change.
					}
					c.Nodes.Crash(primary)
					time.Sleep(3 * time.Second)
					require.Equal(t, primary, c.MapStatus().Primary)
					c.Disks.SlowLogs(0, all...)
					c.WaitInSync(standby)
					require.Equal(t, before.Term, c.HTTP.Cluster().Term)
				},
			)
		})
	}
}

// The leader must stay until the third monitor returns, and is then replaced.
func TestMonitorDisk_StalledLeaderReplacedOnceQuorumReturns(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		leader, third := c.Monitors.Leader(), c.Monitors.Followers()[1]
		primary, standby := c.Roles()
		c.Monitors.Crash(third)
		c.Disks.SlowLogs(framework.HungLatency, leader)
		c.Nodes.Crash(primary)
		time.Sleep(5 * time.Second)
		require.Equal(t, leader, c.Monitors.Leader())
		c.Monitors.Start(third)
		c.WaitInSync(standby)
	})
}

// Monitors with slow disks could not elect a leader, so the current one stays and performs the failover.
func TestMonitorDisk_AllSlowCausesNoElection(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, others := range []time.Duration{200 * time.Millisecond, 1200 * time.Millisecond} {
		framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Monitor: framework.FrequentGenerations}, func(t *testing.T, c *framework.Cluster) {
			before := c.HTTP.Cluster()
			primary, standby := c.Roles()
			c.Disks.SlowLogs(others, c.Monitors.Followers()...)
			c.Disks.SlowLogs(1200*time.Millisecond, before.Leader)
			c.Nodes.Crash(primary)
			c.WaitInSync(standby)
			time.Sleep(framework.StallDetectionTime)
			require.Equal(t, before.Term, c.HTTP.Cluster().Term)
			require.Zero(t, c.Logs.Count("suspending Raft traffic"))
		})
	}
}

// Each write completes just after the leader suspends Raft traffic. It must still be replaced, exactly once.
func TestMonitorDisk_SlowLeaderIsReplacedOnce(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Monitor: framework.FrequentGenerations}, func(t *testing.T, c *framework.Cluster) {
		leader := c.Monitors.Leader()
		primary, standby := c.Roles()
		c.Disks.SlowLogs(1020*time.Millisecond, leader)
		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		time.Sleep(framework.StallDetectionTime)
		require.NotContains(t, []string{"", leader}, c.Monitors.Leader())
		require.Equal(t, 1, c.Logs.Count("suspending Raft traffic"))
	})
}

// The process cannot exit until its write completes. Its heartbeats must not prevent an election in the meantime.
func TestMonitorDisk_StoppingHungLeaderIsReplaced(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		leader, other := c.Monitors.Leader(), c.Monitors.Followers()[0]
		primary, standby := c.Roles()
		c.LogDisks[leader].IgnoreCancel.Store(true)
		c.Disks.SlowLogs(framework.HungLatency, leader)
		defer c.Disks.SlowLogs(0, leader)
		c.Nodes.Crash(primary)
		time.Sleep(500 * time.Millisecond)
		stopping := c.Monitors.ByName[leader]
		go func() { _ = stopping.Stop() }() // Only the other monitors matter here.
		time.Sleep(5 * time.Second)
		require.Equal(t, standby, c.HTTP.ClusterAt(framework.MonitorAt(other)).Maps[0].Primary)
	})
}

func TestMonitorDisk_FailedAdminRequestIsNeverApplied(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, monitors := range []int{1, 3} {
		framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: monitors}, func(t *testing.T, c *framework.Cluster) {
			hanging := c.Monitors.Followers()
			if monitors == 1 {
				hanging = c.Monitors.Names()
			}
			c.Disks.SlowLogs(framework.HungLatency, hanging...)
			response := c.HTTP.Send(http.MethodPatch, framework.MonitorAt(c.Monitors.Leader())+"/v1/config", `{"paused":true}`)
			c.Disks.SlowLogs(0, hanging...)
			time.Sleep(3 * time.Second)
			require.False(t, c.HTTP.Cluster().Settings.Paused)
			require.Equal(t, problem.NoLeader, response.Code())
		})
	}
}
