package integration

import (
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
)

// lastWriteDelay is how long processes may keep writing to disk after the last cluster change.
const lastWriteDelay = 2500 * time.Millisecond

// A node overwrites and fsyncs one file. A monitor persists the generation and, if it has peers, their log positions.
func TestIdleCluster_WritesOnlyGenerations(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for monitors, logWrites := range map[int]int64{1: 1, 3: 2} {
		t.Run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: monitors}, func(t *testing.T, c *cluster) {
				c.waitReady(c.monitorNames()...)
				c.mustPut("before", "v")
				time.Sleep(2 * lastWriteDelay)
				steps, lines := map[string]int{}, c.logs.count("")
				for name, n := range c.nodes {
					steps[name] = n.mem.Steps()
				}
				for _, d := range c.logDisks {
					d.writes.Store(0)
				}
				time.Sleep(time.Minute)
				for name, n := range c.nodes {
					require.Equal(t, 2, n.mem.Steps()-steps[name], "writes and syncs of %s", name)
				}
				for name, d := range c.logDisks {
					require.Equal(t, logWrites, d.writes.Load(), "Raft log writes of %s", name)
				}
				require.Equal(t, lines, c.logs.count(""), "log lines")
			})
		})
	}
}

// The failover candidate's disk has failed since its last write, which only another write can reveal.
func TestDiskProbe_RunsBeforeFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		time.Sleep(lastWriteDelay)
		before := c.allMaps()[protocol.DefaultMapName]
		broken := before.Failover.Candidate
		c.breakDisk(broken)
		c.crash(before.Primary)
		c.eventually("another node is the primary", func() bool { return c.mapStatus().Primary != before.Primary })
		require.NotEqual(t, broken, c.mapStatus().Primary)
		require.Equal(t, before.Epoch+1, c.mapStatus().Epoch)
		require.Contains(t, strings.Join(c.problems(), "\n"), broken+" has a failed disk")
	})
}

func TestSwitchover_RejectsStandbyWithBadDisk(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for want, fault := range map[string]func(*cluster, string){
		syscall.EIO.Error():      (*cluster).breakDisk,
		"is blocked on disk I/O": (*cluster).stallDisk,
	} {
		withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
			time.Sleep(lastWriteDelay)
			_, standby := c.roles()
			fault(c, standby)
			require.Contains(t, string(c.admin(http.MethodPost, "/v1/switchover", "").body), want)
			require.EqualValues(t, 1, c.mapStatus().Epoch)
			require.Zero(t, c.logs.count("primary quiesced"))
		})
	}
}

// The disk hangs only after the probe, so the promoted node cannot persist its epoch.
func TestFailover_ReplacesNewPrimaryWithHungDisk(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		time.Sleep(lastWriteDelay)
		time.Sleep(wake.Until(disk.CheckInterval) + disk.CheckInterval/2) // The next probe follows the promotion.
		before := c.allMaps()[protocol.DefaultMapName]
		next := c.nodes[before.Failover.Candidate].disk
		t.Cleanup(next.Stall("datadir"))
		c.crash(before.Primary)
		time.Sleep(100 * time.Millisecond)
		require.Equal(t, before.Failover.Candidate, c.mapStatus().Primary)
		t.Cleanup(next.Stall("disk probe"))
		time.Sleep(3500 * time.Millisecond)
		require.NotContains(t, []string{before.Primary, before.Failover.Candidate}, c.mapStatus().Primary)
		c.mustPut("after", "v")
	})
}

// A manual failover skips the disk probe, so the node with the bad disk is promoted. Clients see only a delay.
func TestManualFailover_ToBadDiskFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.mustPut("before", "v")
		time.Sleep(lastWriteDelay)
		primary, standby := c.roles()
		c.stallDisk(standby)
		done := c.adminAsync("/v1/failover", "{}")
		c.eventually("the standby is promoted", func() bool { return c.mapStatus().Primary == standby })
		c.mustPut("meanwhile", "v")
		// The request times out just when the stall is detected, so the next heartbeat decides which is reported.
		require.Regexp(t, "took over in epoch 2 (and cannot serve|but is not serving)", string((<-done).body))
		require.Equal(t, primary, c.mapStatus().Primary)
		c.checkServed()
	})
}

// The leader's disk has failed since its last write. The failover exposes this, and another monitor completes it.
func TestLeader_ReplacedImmediatelyIfDiskFailed(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.waitReady(c.monitorNames()...)
		time.Sleep(lastWriteDelay)
		leader, other := c.leader(), c.followers()[0]
		primary, standby := c.roles()
		c.breakDisk(leader)
		c.crash(primary)
		time.Sleep(takeoverTimeout)
		require.True(t, isServingPrimary(c, standby))
		require.Contains(t, problemsAt(c, other), "monitor "+leader+" has a failed disk")
	})
}
