package integration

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
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				primary, standby := c.roles()
				c.setLink(primary, standby, memnet.Link{Delay: roundTrip / 2})
				time.Sleep(7 * time.Second)
				c.awaitNoProblem()
				version := c.mapStatus().Version
				l := c.startLoad("load", 2)
				time.Sleep(8 * time.Second)
				require.Equal(t, version, c.mapStatus().Version, "the in-sync set has changed")
				c.awaitProblem(fmt.Sprintf("standby %s is slow. It adds about %d ms to writes in map default",
					standby, roundTrip.Milliseconds()))
				require.Equal(t, health.Healthy, health.Assess(c.http.cluster(), health.Process{}, nil).ExitCode)

				c.setMaintenance(standby, true)
				c.waitInSync(primary)
				require.NotContains(t, strings.Join(c.problems(), "\n"), "is slow")
				c.setMaintenance(standby, false)
				c.waitInSync(primary, standby)

				c.awaitProblem("is slow")
				l.stop()
				c.pauseFailover(true)
				c.crash(primary)
				c.awaitProblem(primary + " is down")
				require.NotContains(t, strings.Join(c.problems(), "\n"), "is slow", "the report is out of date")
				c.net.HealAll()
				c.pauseFailover(false)
				c.start(primary)
				c.verify()
			})
		})
	}
}

// A standby whose responses take longer than the timeout is removed from the in-sync set.
func TestSlowStandby_LeavesInSyncSet(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.net.SetLink(standby, primary, memnet.Link{Delay: 600 * time.Millisecond})
		start := time.Now()
		pause := c.measurePause("p", func() { c.waitInSync(primary) })
		require.Less(t, time.Since(start), 5*time.Second)
		require.Less(t, pause, 700*time.Millisecond)
		start = time.Now()
		c.mustPut("quick", "v")
		require.Less(t, time.Since(start), 10*time.Millisecond)
		c.net.HealAll()
		c.verify()
	})
}

// A standby on a 1 KiB/s link is removed from the in-sync set.
func TestThrottledStandby_LeavesInSyncSet(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.net.SetLink(primary, standby, memnet.Link{Rate: 1 << 10})
		pause := c.measurePause("p", func() { c.waitInSync(primary) })
		require.Less(t, pause, 700*time.Millisecond)
		c.net.HealAll()
		c.verify()
	})
}

// A flapping standby rejoins with exponential backoff.
func TestFlappingStandby_RejoinsWithBackoff(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		var exclusions []time.Duration
		for range 5 {
			c.waitInSync(c.nodeNames()...)
			c.freeze(standby)
			c.waitInSync(primary)
			c.unfreeze(standby)
			excludedAt := time.Now()
			c.waitInSync(c.nodeNames()...)
			exclusions = append(exclusions, time.Since(excludedAt))
		}
		for i, want := range []time.Duration{1, 2, 4, 8, 16} {
			require.InDelta(t, (want * time.Second).Seconds(), exclusions[i].Seconds(), 0.7, "rejoin %d took %s", i+1, exclusions[i])
		}
		require.EqualValues(t, 1, c.mapStatus().Epoch)
		c.verify()
	})
}

// halfSegmentValue returns a value that fills half a journal segment.
func halfSegmentValue() string { return strings.Repeat("x", segmentBytes/2) }

// A standby reports its full disk and is removed from the in-sync set immediately, so writes continue.
func TestFullDisk_StandbyLeavesInSyncSet(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.nodes[standby].disk.FailAlways("journal prepare", syscall.ENOSPC)
		for i := range 10 { // more than its allocated segments hold
			c.mustPut(fmt.Sprintf("big-%d", i), halfSegmentValue())
		}
		c.waitInSync(primary)
		c.mustPut("alone", "v")
		require.False(t, c.mapStatus().Failover.Possible)
		c.nodes[standby].disk.Heal("journal prepare")
		c.verify()
	})
}

// When the primary's disk is full, writes wait until a standby with free space takes over.
func TestFullDisk_PrimaryIsReplaced(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.mustPut("before", "v")
		c.nodes[primary].disk.FailAlways("journal prepare", syscall.ENOSPC)
		for i := range 10 { // more than its allocated segments hold
			c.mustPut(fmt.Sprintf("big-%d", i), halfSegmentValue())
		}
		require.Equal(t, "v", string(c.http.get(monitorAddress, "before").body))
		require.Equal(t, standby, c.mapStatus().Primary)
		c.nodes[primary].disk.Heal("journal prepare")
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch)
	})
}

// A replica with a full disk is promoted if there is no alternative, so that reads continue.
func TestFullDisk_LastReplicaIsPromoted(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		full, other := c.roles()
		c.mustPut("before", "v")
		c.nodes[full].disk.FailAlways("journal prepare", syscall.ENOSPC)

		// A write with so short a deadline does not wait for the failover, so both nodes stay in sync.
		library := c.library()
		defer library.Close()
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		code := problem.Code("")
		for i := 0; i < 10 && code == ""; i++ {
			_, err := library.Put(ctx, fmt.Sprint(sharedPrefix, i), []byte(halfSegmentValue()))
			code = problem.CodeOf(err)
		}
		require.Equal(t, problem.DiskFull, code)
		require.Equal(t, http.StatusOK, c.http.send(http.MethodPost, monitorAddress+"/v1/switchover", "{}").status)
		require.Equal(t, other, c.waitInSync(full, other).Primary)
		c.crash(other)
		require.Equal(t, full, c.waitInSync(full).Primary)
		require.Equal(t, "v", string(c.http.get(monitorAddress, "before").body))
		c.nodes[full].disk.Heal("journal prepare")
		c.start(other)
		c.verify()
	})
}

// A failed fsync stops the primary. It acknowledges no further writes, and its journal is not trusted until it has been
// resynchronized.
func TestFsyncError_StopsPrimary(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		l := c.startLoad("load", 3)
		time.Sleep(500 * time.Millisecond)
		c.nodes[primary].disk.Fail("journal sync", 1, syscall.EIO)
		c.waitInSync(standby)
		l.stop()
		<-c.nodes[primary].done
		require.ErrorContains(t, c.nodes[primary].err, syscall.EIO.Error())
		c.net.Crash(primary)
		c.start(primary)
		c.verify()
		require.Equal(t, 1, c.logs.count("quarantining its data"))
	})
}

func TestFsyncError_StopsStandby(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		pause := c.measurePause("p", func() {
			c.nodes[standby].disk.Fail("journal sync", 1, syscall.EIO)
			c.waitInSync(primary)
		})
		require.Less(t, pause, 150*time.Millisecond)
		<-c.nodes[standby].done
		c.net.Crash(standby)
		c.start(standby)
		c.verify()
	})
}

// A primary whose disk stalls for 2 s is treated as dead if another node can take over.
func TestStalledDisk_PrimaryIsReplaced(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		release := c.nodes[primary].disk.Stall("journal sync")
		pause := c.measurePause("p", func() {
			c.eventually("the standby takes over", func() bool { m := c.mapStatus(); return m.Serving && m.Primary == standby })
			time.Sleep(time.Second)
		})
		require.Less(t, pause, 3*time.Second)
		hb, err := c.http.heartbeat(primary)
		require.NoError(t, err, "a heartbeat never waits for a disk")
		require.Greater(t, hb.Disk.OldestUnsyncedMS, int64(2000))
		release()
		c.verify()
	})
}

func TestStalledDisk_StandbyLeavesInSyncSet(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		release := c.nodes[standby].disk.Stall("journal sync")
		pause := c.measurePause("p", func() {
			c.waitInSync(primary)
			time.Sleep(time.Second)
		})
		require.Less(t, pause, 700*time.Millisecond)
		release()
		c.verify()
	})
}

// A node restarts before its heartbeat expires. The new incarnation must not continue in the old epoch.
func TestRestart_FasterThanHeartbeatExpiry(t *testing.T) {
	t.Parallel()
	run := sampledRunner(t)
	for _, wiped := range []bool{false, true} {
		for _, role := range []string{"primary", "standby"} {
			name := role + " with its data"
			if wiped {
				name = role + " with an empty disk"
			}
			run(name, func(t *testing.T) {
				withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
					c.setLANLatency()
					primary, standby := c.roles()
					node, other := primary, standby
					if role == "standby" {
						node, other = standby, primary
					}
					l := c.startLoad("load", 3)
					time.Sleep(500 * time.Millisecond)
					c.crash(node)
					if wiped {
						c.wipe(node)
					}
					c.start(node)
					time.Sleep(time.Second)
					l.stop()
					require.Equal(t, other, c.mapStatus().Primary)
					c.verify()
					require.Equal(t, other, c.mapStatus().Primary)
				})
			})
		}
	}
}

// Both nodes crash and return in either order, with or without a monitor restart.
func TestRestart_BothNodesInEitherOrder(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, first := range []int{0, 1} {
		for _, monitor := range testsize.Choose([]bool{true}, []bool{false, true}) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				names := c.nodeNames()
				l := c.startLoad("load", 3)
				time.Sleep(300 * time.Millisecond)
				for _, name := range names {
					c.crash(name)
				}
				if monitor {
					c.crashFirstMonitor()
					c.startFirstMonitor()
				}
				time.Sleep(time.Second)
				c.start(names[first])
				c.eventually("the returning node serves, since it has all writes", func() bool { return c.mapStatus().Serving })
				l.stop()
				c.start(names[1-first])
				c.verify()
			})
		}
	}
}

// The last in-sync replica is lost. Its stale standby returns first and must not be promoted.
func TestFailover_RejectsStaleStandby(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.crash(standby)
		c.waitInSync(primary)
		c.mustPut("alone", "v")
		c.crash(primary)
		c.start(standby)
		time.Sleep(5 * time.Second)
		m := c.mapStatus()
		require.False(t, m.Serving)
		require.Contains(t, m.Failover.Reason.Error(), primary)
		require.Equal(t, http.StatusServiceUnavailable, c.http.get(monitorAddress, "alone").status)
		c.start(primary)
		c.verify()
		require.Equal(t, "v", string(c.http.get(monitorAddress, "alone").body))
	})
}

// The standby is promoted, serves alone and dies. The former primary returns alone and must not be promoted.
func TestFailover_RejectsFormerPrimary(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.crash(primary)
		c.waitInSync(standby)
		c.mustPut("in-epoch-2", "v")
		c.crash(standby)
		c.start(primary)
		time.Sleep(5 * time.Second)
		m := c.mapStatus()
		require.False(t, m.Serving)
		require.Contains(t, m.Failover.Reason.Error(), standby)
		c.start(standby)
		c.verify()
	})
}

// Records that never reached the standby are quarantined when the former primary returns.
func TestFormerPrimary_QuarantinesDivergentRecords(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.mustPut("both", "v")
		c.net.Cut(primary, standby)
		resp := c.http.sendWithin(50*time.Millisecond, http.MethodPut, monitorAddress+"/v1/kv/one", "v")
		require.Error(t, resp.err)
		c.ledger.record("one", "v", resp)
		c.crash(primary)
		c.waitInSync(standby)
		c.net.HealAll()
		c.start(primary)
		c.verify()
		require.Equal(t, 1, c.logs.count("quarantined divergent records"))
		c.eventually("the former primary learns that it is in sync", func() bool {
			hb, err := c.http.heartbeat(primary)
			return err == nil && hb.State == protocol.StateStandby
		})
	})
}
