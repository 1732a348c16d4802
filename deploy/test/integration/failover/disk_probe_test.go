package failover

import (
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
)

// These are the disk operations of an idle node in one minute.
const (
	generationSteps = 2 // write, sync
	rehearsalSteps  = 6 // create, write, sync, rename, sync the directory, remove
)

// A node overwrites and fsyncs one file, and rehearses a promotion. A monitor persists the generation and, if it has
// peers, their log positions.
func TestIdleCluster_WritesOnlyGenerationsAndRehearsals(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for monitors, logWrites := range map[int]int64{1: 1, 3: 2} {
		t.Run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: monitors}, func(t *testing.T, c *framework.Cluster) {
				c.Monitors.WaitReady(c.Monitors.Names()...)
				c.Clients.MustPut("before", "v")
				time.Sleep(2 * framework.LastWriteDelay)
				steps, lines := map[string]int{}, c.Logs.Count("")
				for name, n := range c.Nodes.ByName {
					steps[name] = n.Mem.Steps()
				}
				for _, d := range c.LogDisks {
					d.Writes.Store(0)
				}
				time.Sleep(time.Minute)
				for name, n := range c.Nodes.ByName {
					require.Equal(t, generationSteps+rehearsalSteps, n.Mem.Steps()-steps[name], "writes and syncs of %s", name)
				}
				for name, d := range c.LogDisks {
					require.Equal(t, logWrites, d.Writes.Load(), "Raft log writes of %s", name)
				}
				require.Equal(t, lines, c.Logs.Count(""), "log lines")
			})
		})
	}
}

// The failover candidate's disk has failed since its last write, which only another write can reveal.
func TestDiskProbe_RunsBeforeFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		time.Sleep(framework.LastWriteDelay)
		before := c.AllMaps()[protocol.DefaultMapName]
		broken := before.Failover.Candidate
		c.Disks.Break(broken)
		c.Nodes.Crash(before.Primary)
		c.Eventually("another node is the primary", func() bool { return c.MapStatus().Primary != before.Primary })
		require.NotEqual(t, broken, c.MapStatus().Primary)
		require.Equal(t, before.Epoch+1, c.MapStatus().Epoch)
		require.Contains(t, strings.Join(c.Problems(), "\n"), broken+" has a failed disk")
	})
}

func TestSwitchover_RejectsStandbyWithBadDisk(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for want, fault := range map[string]func(*framework.Cluster, string){
		syscall.EIO.Error():      func(c *framework.Cluster, name string) { c.Disks.Break(name) },
		"is blocked on disk I/O": func(c *framework.Cluster, name string) { c.Disks.Stall(name) },
	} {
		framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
			time.Sleep(framework.LastWriteDelay)
			_, standby := c.Roles()
			fault(c, standby)
			require.Contains(t, string(c.Admin.Send(http.MethodPost, "/v1/switchover", "").Body), want)
			require.EqualValues(t, 1, c.MapStatus().Epoch)
			require.Zero(t, c.Logs.Count("primary quiesced"))
		})
	}
}

// The disk hangs only after the probe, so the promoted node cannot persist its epoch.
func TestFailover_ReplacesNewPrimaryWithHungDisk(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		time.Sleep(framework.LastWriteDelay)
		time.Sleep(wake.Until(disk.CheckInterval) + disk.CheckInterval/2) // The next probe follows the promotion.
		before := c.AllMaps()[protocol.DefaultMapName]
		next := c.Nodes.ByName[before.Failover.Candidate].Disk
		t.Cleanup(next.Stall("datadir"))
		c.Nodes.Crash(before.Primary)
		time.Sleep(100 * time.Millisecond)
		require.Equal(t, before.Failover.Candidate, c.MapStatus().Primary)
		t.Cleanup(next.Stall("disk probe"))
		time.Sleep(3500 * time.Millisecond)
		require.NotContains(t, []string{before.Primary, before.Failover.Candidate}, c.MapStatus().Primary)
		c.Clients.MustPut("after", "v")
	})
}

// A manual failover skips the disk probe, so the node with the bad disk is promoted. Clients see only a delay.
func TestManualFailover_ToBadDiskFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("before", "v")
		time.Sleep(framework.LastWriteDelay)
		primary, standby := c.Roles()
		c.Disks.Stall(standby)
		done := c.Admin.SendAsync("/v1/failover", "{}")
		c.Eventually("the standby is promoted", func() bool { return c.MapStatus().Primary == standby })
		c.Clients.MustPut("meanwhile", "v")
		// The request times out just when the stall is detected, so the next heartbeat decides which is reported.
		require.Regexp(t, "took over in epoch 2 (and cannot serve|but is not serving)", string((<-done).Body))
		require.Equal(t, primary, c.MapStatus().Primary)
		c.CheckServed()
	})
}

// The leader's disk has failed since its last write. The failover exposes this, and another monitor completes it.
func TestLeader_ReplacedImmediatelyIfDiskFailed(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Monitors.WaitReady(c.Monitors.Names()...)
		time.Sleep(framework.LastWriteDelay)
		leader, other := c.Monitors.Leader(), c.Monitors.Followers()[0]
		primary, standby := c.Roles()
		c.Disks.Break(leader)
		c.Nodes.Crash(primary)
		time.Sleep(framework.TakeoverTimeout)
		require.True(t, c.IsServingPrimary(standby))
		require.Contains(t, c.ProblemsAt(other), "monitor "+leader+" has a failed disk")
	})
}
