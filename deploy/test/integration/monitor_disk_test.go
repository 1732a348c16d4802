package integration

import (
	"context"
	"fmt"
	"io/fs"
	"net/http"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// hungLatency is a write latency longer than any test.
	hungLatency = 24 * time.Hour
	// stallDetectionTime bounds the time until every monitor of an idle cluster knows about a hung disk, given
	// frequentGenerations.
	stallDetectionTime = 13*time.Second + 500*time.Millisecond
)

// frequentGenerations makes an idle monitor write every 10 s, which saves most of a minute per test.
func frequentGenerations(o *monitor.Options) { o.Protocol.GenerationInterval = 10 * time.Second }

// logDisk delays or fails the Raft log writes of one monitor process.
type logDisk struct {
	latency      atomic.Int64
	readOnly     atomic.Bool
	ignoreCancel atomic.Bool // writes continue during shutdown, as on a real disk

	broken    atomic.Bool // writes fail, but read-only checks succeed
	failProbe atomic.Bool // the disk probe's check fails; persists across restarts
	writes    atomic.Int64

	full atomic.Bool // writes fail with ENOSPC, as if the reserve were exhausted
}

// checkedFiles wraps the real file system for a monitor's disk probe.
type checkedFiles struct {
	disk.FS
	log *logDisk
}

func (d *logDisk) probedFiles() disk.FS { return checkedFiles{disk.OS(), d} }

func (f checkedFiles) OpenFile(op, name string, flag int, perm fs.FileMode) (disk.File, error) {
	if f.log.readOnly.Load() || f.log.failProbe.Load() {
		return nil, syscall.EROFS
	}
	return f.FS.OpenFile(op, name, flag, perm)
}

// write blocks for the current write latency or until ctx is done, and returns the injected error.
func (d *logDisk) write(ctx context.Context) error {
	d.writes.Add(1)
	if d.ignoreCancel.Load() {
		ctx = context.WithoutCancel(ctx)
	}
	for start := time.Now(); time.Since(start) < time.Duration(d.latency.Load()); {
		if wake.Sleep(ctx, 10*time.Millisecond) != nil {
			break
		}
	}
	if d.readOnly.Load() {
		return syscall.EROFS
	}
	if d.broken.Load() {
		return syscall.EIO
	}
	if d.full.Load() {
		return syscall.ENOSPC
	}
	return nil
}

// hangLeaderDisk temporarily hangs the leader's disk, and sometimes another monitor's. It may also crash the primary.
func (c *chaos) hangLeaderDisk() {
	names := []string{c.randomMonitor()}
	if leader := c.leader(); leader != "" {
		names = append(names[:c.rng.IntN(2)], leader)
	}
	primary := c.mapStatus().Primary
	c.slowLogs(hungLatency, names...)
	if n := c.nodes[primary]; n != nil && n.running() && c.rng.IntN(2) == 0 {
		c.crash(primary)
	}
	length := time.Duration(c.rng.Int64N(int64(5 * time.Second)))
	for _, name := range names {
		disk := c.logDisks[name]
		c.background.Go(func() {
			time.Sleep(length)
			disk.latency.Store(0)
		})
	}
}

// problemsAt returns the problems shown in a monitor's web UI, one per line.
func problemsAt(c *cluster, name string) string {
	view, ok := c.http.webUIStatus(monitorAt(name))
	require.True(c.t, ok)
	return strings.Join(view.Problems, "\n")
}

// The primary dies just after the leader's disk hangs. No request may fail, even through that monitor.
func TestMonitorDisk_HungLeaderIsReplaced(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, monitors := range []int{3, 5} {
		run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: monitors}, func(t *testing.T, c *cluster) {
				c.setLANLatency()
				leader, others := c.leader(), c.followers()
				primary, standby := c.roles()
				if monitors == 5 {
					c.slowLogs(hungLatency, others[3])
				}
				c.loadTarget = monitorAt(leader)
				pause := c.measurePauseWithInterval(100*time.Millisecond, "p", func() {
					c.slowLogs(hungLatency, leader)
					c.crash(primary)
					time.Sleep(6 * time.Second)
				})
				t.Logf("pause %s", pause)
				require.Less(t, pause, 5*time.Second)
				require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
				require.Equal(t, standby, c.mapStatus().Primary)
				require.Empty(t, c.http.clusterAt(monitorAt(leader)).Leader, "its status should be stale")
				require.False(t, c.ready(leader))
				next := c.http.cluster()
				require.Contains(t, problemsAt(c, next.Leader), "the disk of monitor "+leader+" is stalled")
				c.start(primary)
				c.eventually("a failover is possible", func() bool { return c.mapStatus().Failover.Possible })

				c.slowLogs(0, c.monitorNames()...)
				c.waitReady(c.monitorNames()...)
				c.eventually("all problems are cleared", func() bool { return problemsAt(c, next.Leader) == "" })
				require.Equal(t, next.Term, c.http.cluster().Term, "disk recovery must not cause an election")
				c.verify()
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
			withCluster(t, clusterOptions{nodes: 2, monitors: tc.monitors, monitor: frequentGenerations}, func(t *testing.T, c *cluster) {
				before := c.http.cluster()
				all := append([]string{before.Leader}, c.followers()...)
				primary, standby := c.roles()
				for _, i := range tc.down {
					c.crashMonitor(all[i])
				}
				if tc.cut {
					c.net.CutBoth(all[1], all[2])
					time.Sleep(3 * time.Second) // one polling round
				}
				for _, i := range tc.fail {
					c.makeReadOnly(all[i])
				}
				for _, i := range tc.hang {
					c.slowLogs(hungLatency, all[i])
				}
				time.Sleep(stallDetectionTime)
				for _, name := range all[:len(all)-len(tc.down)] {
					require.Contains(t, c.http.clusterAt(monitorAt(name)).Maps[0].Failover.Reason.Error(), tc.want, name)
				}
				if tc.fail != nil {
					c.slowLogs(0, all...)
					return // Only the probe fails here, so the log would accept the change.
				}
				c.crash(primary)
				time.Sleep(3 * time.Second)
				require.Equal(t, primary, c.mapStatus().Primary)
				c.slowLogs(0, all...)
				c.waitInSync(standby)
				require.Equal(t, before.Term, c.http.cluster().Term)
			})
		})
	}
}

// The leader must stay until the third monitor returns, and is then replaced.
func TestMonitorDisk_StalledLeaderReplacedOnceQuorumReturns(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		leader, third := c.leader(), c.followers()[1]
		primary, standby := c.roles()
		c.crashMonitor(third)
		c.slowLogs(hungLatency, leader)
		c.crash(primary)
		time.Sleep(5 * time.Second)
		require.Equal(t, leader, c.leader())
		c.startMonitor(third)
		c.waitInSync(standby)
	})
}

// Monitors with slow disks could not elect a leader, so the current one stays and performs the failover.
func TestMonitorDisk_AllSlowCausesNoElection(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, others := range []time.Duration{200 * time.Millisecond, 1200 * time.Millisecond} {
		withCluster(t, clusterOptions{nodes: 2, monitors: 3, monitor: frequentGenerations}, func(t *testing.T, c *cluster) {
			before := c.http.cluster()
			primary, standby := c.roles()
			c.slowLogs(others, c.followers()...)
			c.slowLogs(1200*time.Millisecond, before.Leader)
			c.crash(primary)
			c.waitInSync(standby)
			time.Sleep(stallDetectionTime)
			require.Equal(t, before.Term, c.http.cluster().Term)
			require.Zero(t, c.logs.count("suspending Raft traffic"))
		})
	}
}

// Each write completes just after the leader suspends Raft traffic. It must still be replaced, exactly once.
func TestMonitorDisk_SlowLeaderIsReplacedOnce(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, monitor: frequentGenerations}, func(t *testing.T, c *cluster) {
		leader := c.leader()
		primary, standby := c.roles()
		c.slowLogs(1020*time.Millisecond, leader)
		c.crash(primary)
		c.waitInSync(standby)
		time.Sleep(stallDetectionTime)
		require.NotContains(t, []string{"", leader}, c.leader())
		require.Equal(t, 1, c.logs.count("suspending Raft traffic"))
	})
}

// The process cannot exit until its write completes. Its heartbeats must not prevent an election in the meantime.
func TestMonitorDisk_StoppingHungLeaderIsReplaced(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		leader, other := c.leader(), c.followers()[0]
		primary, standby := c.roles()
		c.logDisks[leader].ignoreCancel.Store(true)
		c.slowLogs(hungLatency, leader)
		defer c.slowLogs(0, leader)
		c.crash(primary)
		time.Sleep(500 * time.Millisecond)
		stopping := c.monitors[leader]
		go func() { _ = stopping.stop() }() // Only the other monitors matter here.
		time.Sleep(5 * time.Second)
		require.Equal(t, standby, c.http.clusterAt(monitorAt(other)).Maps[0].Primary)
	})
}

func TestMonitorDisk_FailedAdminRequestIsNeverApplied(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, monitors := range []int{1, 3} {
		withCluster(t, clusterOptions{nodes: 2, monitors: monitors}, func(t *testing.T, c *cluster) {
			hanging := c.followers()
			if monitors == 1 {
				hanging = c.monitorNames()
			}
			c.slowLogs(hungLatency, hanging...)
			response := c.http.send(http.MethodPatch, monitorAt(c.leader())+"/v1/config", `{"paused":true}`)
			c.slowLogs(0, hanging...)
			time.Sleep(3 * time.Second)
			require.False(t, c.http.cluster().Settings.Paused)
			require.Equal(t, problem.NoLeader, response.code())
		})
	}
}
