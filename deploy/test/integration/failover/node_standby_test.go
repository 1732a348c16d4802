package failover

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// A standby that responds within the acknowledgement timeout stays in sync and can rejoin under load. The status
// reports it as slow.
func TestDistantStandby_StaysInSyncAndIsReported(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, roundTrip := range []time.Duration{60 * time.Millisecond, 300 * time.Millisecond} {
		t.Run(roundTrip.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				c.Network.SetLink(primary, standby, memnet.Link{Delay: roundTrip / 2})
				time.Sleep(7 * time.Second)
				c.AwaitNoProblem()
				version := c.MapStatus().Version
				l := c.Clients.StartLoad("load", 2)
				time.Sleep(8 * time.Second)
				require.Equal(t, version, c.MapStatus().Version, "the in-sync set has changed")
				c.AwaitProblem(fmt.Sprintf("standby %s is slow. It adds about %d ms to writes in map default",
					standby, roundTrip.Milliseconds()))
				require.Equal(t, health.Healthy, health.Assess(c.HTTP.Cluster(), health.Process{}, nil).ExitCode)

				c.Admin.SetMaintenance(standby, true)
				c.WaitInSync(primary)
				require.NotContains(t, strings.Join(c.Problems(), "\n"), "is slow")
				c.Admin.SetMaintenance(standby, false)
				c.WaitInSync(primary, standby)

				c.AwaitProblem("is slow")
				l.Stop()
				c.Admin.PauseFailover(true)
				c.Nodes.Crash(primary)
				c.AwaitProblem(primary + " is down")
				require.NotContains(t, strings.Join(c.Problems(), "\n"), "is slow", "the report is out of date")
				c.Net.HealAll()
				c.Admin.PauseFailover(false)
				c.Nodes.Start(primary)
				c.Verify()
			})
		})
	}
}

// A standby whose responses take longer than the timeout is removed from the in-sync set.
func TestSlowStandby_LeavesInSyncSet(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Net.SetLink(standby, primary, memnet.Link{Delay: 600 * time.Millisecond})
		start := time.Now()
		pause := c.Clients.MeasurePause("p", func() { c.WaitInSync(primary) })
		require.Less(t, time.Since(start), 5*time.Second)
		require.Less(t, pause, 700*time.Millisecond)
		start = time.Now()
		c.Clients.MustPut("quick", "v")
		require.Less(t, time.Since(start), 10*time.Millisecond)
		c.Net.HealAll()
		c.Verify()
	})
}

// A standby on a 1 KiB/s link is removed from the in-sync set.
func TestThrottledStandby_LeavesInSyncSet(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Net.SetLink(primary, standby, memnet.Link{Rate: 1 << 10})
		pause := c.Clients.MeasurePause("p", func() { c.WaitInSync(primary) })
		require.Less(t, pause, 700*time.Millisecond)
		c.Net.HealAll()
		c.Verify()
	})
}

// A flapping standby rejoins with exponential backoff.
func TestFlappingStandby_RejoinsWithBackoff(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		var exclusions []time.Duration
		for range 5 {
			c.WaitInSync(c.Nodes.Names()...)
			c.Freeze(standby)
			c.WaitInSync(primary)
			c.Unfreeze(standby)
			excludedAt := time.Now()
			c.WaitInSync(c.Nodes.Names()...)
			exclusions = append(exclusions, time.Since(excludedAt))
		}
		for i, want := range []time.Duration{1, 2, 4, 8, 16} {
			require.InDelta(t, (want * time.Second).Seconds(), exclusions[i].Seconds(), 0.7, "rejoin %d took %s", i+1, exclusions[i])
		}
		require.EqualValues(t, 1, c.MapStatus().Epoch)
		c.Verify()
	})
}

// A standby reports its full disk and is removed from the in-sync set immediately, so writes continue.
func TestFullDisk_StandbyLeavesInSyncSet(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Nodes.ByName[standby].Disk.FailAlways("journal prepare", syscall.ENOSPC)
		for i := range 10 { // more than its allocated segments hold
			c.Clients.MustPut(fmt.Sprintf("big-%d", i), framework.HalfSegmentValue())
		}
		c.WaitInSync(primary)
		c.Clients.MustPut("alone", "v")
		require.False(t, c.MapStatus().Failover.Possible)
		c.Nodes.ByName[standby].Disk.Heal("journal prepare")
		c.Verify()
	})
}

// When the primary's disk is full, writes wait until a standby with free space takes over.
func TestFullDisk_PrimaryIsReplaced(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Clients.MustPut("before", "v")
		c.Nodes.ByName[primary].Disk.FailAlways("journal prepare", syscall.ENOSPC)
		for i := range 10 { // more than its allocated segments hold
			c.Clients.MustPut(fmt.Sprintf("big-%d", i), framework.HalfSegmentValue())
		}
		require.Equal(t, "v", string(c.HTTP.Get(framework.MonitorAddress, "before").Body))
		require.Equal(t, standby, c.MapStatus().Primary)
		c.Nodes.ByName[primary].Disk.Heal("journal prepare")
		c.Verify()
		require.EqualValues(t, 2, c.MapStatus().Epoch)
	})
}

// A replica with a full disk is promoted if there is no alternative, so that reads continue.
func TestFullDisk_LastReplicaIsPromoted(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		full, other := c.Roles()
		c.Clients.MustPut("before", "v")
		c.Nodes.ByName[full].Disk.FailAlways("journal prepare", syscall.ENOSPC)

		// A write with so short a deadline does not wait for the failover, so both nodes stay in sync.
		library := c.Clients.Library()
		defer library.Close()
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		code := problem.Code("")
		for i := 0; i < 10 && code == ""; i++ {
			_, err := library.Put(ctx, fmt.Sprint(framework.SharedPrefix, i), []byte(framework.HalfSegmentValue()))
			code = problem.CodeOf(err)
		}
		require.Equal(t, problem.DiskFull, code)
		require.Equal(t, http.StatusOK, c.HTTP.Send(http.MethodPost, framework.MonitorAddress+"/v1/switchover", "{}").Status)
		require.Equal(t, other, c.WaitInSync(full, other).Primary)
		c.Nodes.Crash(other)
		require.Equal(t, full, c.WaitInSync(full).Primary)
		require.Equal(t, "v", string(c.HTTP.Get(framework.MonitorAddress, "before").Body))
		c.Nodes.ByName[full].Disk.Heal("journal prepare")
		c.Nodes.Start(other)
		c.Verify()
	})
}

// A failed fsync stops the primary. It acknowledges no further writes, and its journal is not trusted until it has been
// resynchronized.
func TestFsyncError_StopsPrimary(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		l := c.Clients.StartLoad("load", 3)
		time.Sleep(500 * time.Millisecond)
		c.Nodes.ByName[primary].Disk.Fail("journal sync", 1, syscall.EIO)
		c.WaitInSync(standby)
		l.Stop()
		<-c.Nodes.ByName[primary].Done
		require.ErrorContains(t, c.Nodes.ByName[primary].Err, syscall.EIO.Error())
		c.Net.Crash(primary)
		c.Nodes.Start(primary)
		c.Verify()
		require.Equal(t, 1, c.Logs.Count("quarantining its data"))
	})
}

func TestFsyncError_StopsStandby(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		pause := c.Clients.MeasurePause("p", func() {
			c.Nodes.ByName[standby].Disk.Fail("journal sync", 1, syscall.EIO)
			c.WaitInSync(primary)
		})
		require.Less(t, pause, 150*time.Millisecond)
		<-c.Nodes.ByName[standby].Done
		c.Net.Crash(standby)
		c.Nodes.Start(standby)
		c.Verify()
	})
}

// A primary whose disk stalls for 2 s is treated as dead if another node can take over.
func TestStalledDisk_PrimaryIsReplaced(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		release := c.Nodes.ByName[primary].Disk.Stall("journal sync")
		pause := c.Clients.MeasurePause("p", func() {
			c.Eventually("the standby takes over", func() bool { m := c.MapStatus(); return m.Serving && m.Primary == standby })
			time.Sleep(time.Second)
		})
		require.Less(t, pause, 3*time.Second)
		hb, err := c.HTTP.Heartbeat(primary)
		require.NoError(t, err, "a heartbeat never waits for a disk")
		require.Greater(t, hb.Disk.OldestUnsyncedMS, int64(2000))
		release()
		c.Verify()
	})
}

func TestStalledDisk_StandbyLeavesInSyncSet(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		release := c.Nodes.ByName[standby].Disk.Stall("journal sync")
		pause := c.Clients.MeasurePause("p", func() {
			c.WaitInSync(primary)
			time.Sleep(time.Second)
		})
		require.Less(t, pause, 700*time.Millisecond)
		release()
		c.Verify()
	})
}

// A node restarts before its heartbeat expires. The new incarnation must not continue in the old epoch.
func TestRestart_FasterThanHeartbeatExpiry(t *testing.T) {
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, wiped := range []bool{false, true} {
		for _, role := range []string{"primary", "standby"} {
			name := role + " with its data"
			if wiped {
				name = role + " with an empty disk"
			}
			run(name, func(t *testing.T) {
				framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
					c.Network.SetLANLatency()
					primary, standby := c.Roles()
					node, other := primary, standby
					if role == "standby" {
						node, other = standby, primary
					}
					l := c.Clients.StartLoad("load", 3)
					time.Sleep(500 * time.Millisecond)
					c.Nodes.Crash(node)
					if wiped {
						c.Nodes.Wipe(node)
					}
					c.Nodes.Start(node)
					time.Sleep(time.Second)
					l.Stop()
					require.Equal(t, other, c.MapStatus().Primary)
					c.Verify()
					require.Equal(t, other, c.MapStatus().Primary)
				})
			})
		}
	}
}

// Both nodes crash and return in either order, with or without a monitor restart.
func TestRestart_BothNodesInEitherOrder(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, first := range []int{0, 1} {
		for _, monitor := range testsize.Choose(t, []bool{true}, []bool{false, true}) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				names := c.Nodes.Names()
				l := c.Clients.StartLoad("load", 3)
				time.Sleep(300 * time.Millisecond)
				for _, name := range names {
					c.Nodes.Crash(name)
				}
				if monitor {
					c.Monitors.CrashFirst()
					c.Monitors.StartFirst()
				}
				time.Sleep(time.Second)
				c.Nodes.Start(names[first])
				c.Eventually("the returning node serves, since it has all writes", func() bool { return c.MapStatus().Serving })
				l.Stop()
				c.Nodes.Start(names[1-first])
				c.Verify()
			})
		}
	}
}

// The last in-sync replica is lost. Its stale standby returns first and must not be promoted.
func TestFailover_RejectsStaleStandby(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Nodes.Crash(standby)
		c.WaitInSync(primary)
		c.Clients.MustPut("alone", "v")
		c.Nodes.Crash(primary)
		c.Nodes.Start(standby)
		time.Sleep(5 * time.Second)
		m := c.MapStatus()
		require.False(t, m.Serving)
		require.Contains(t, m.Failover.Reason.Error(), primary)
		require.Equal(t, http.StatusServiceUnavailable, c.HTTP.Get(framework.MonitorAddress, "alone").Status)
		c.Nodes.Start(primary)
		c.Verify()
		require.Equal(t, "v", string(c.HTTP.Get(framework.MonitorAddress, "alone").Body))
	})
}

// The standby is promoted, serves alone and dies. The former primary returns alone and must not be promoted.
func TestFailover_RejectsFormerPrimary(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		c.Clients.MustPut("in-epoch-2", "v")
		c.Nodes.Crash(standby)
		c.Nodes.Start(primary)
		time.Sleep(5 * time.Second)
		m := c.MapStatus()
		require.False(t, m.Serving)
		require.Contains(t, m.Failover.Reason.Error(), standby)
		c.Nodes.Start(standby)
		c.Verify()
	})
}

// Records that never reached the standby are quarantined when the former primary returns.
func TestFormerPrimary_QuarantinesDivergentRecords(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Clients.MustPut("both", "v")
		c.Net.Cut(primary, standby)
		resp := c.HTTP.SendWithin(50*time.Millisecond, http.MethodPut, framework.MonitorAddress+"/v1/kv/one", "v")
		require.Error(t, resp.Err)
		c.Ledger.Record("one", "v", resp)
		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		c.Net.HealAll()
		c.Nodes.Start(primary)
		c.Verify()
		require.Equal(t, 1, c.Logs.Count("quarantined divergent records"))
		c.Eventually("the former primary learns that it is in sync", func() bool {
			hb, err := c.HTTP.Heartbeat(primary)
			return err == nil && hb.State == protocol.StateStandby
		})
	})
}
