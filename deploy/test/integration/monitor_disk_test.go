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
	// hung is the time of a write that does not end within a test.
	hung = 24 * time.Hour
	// stallNoticed bounds the time until every monitor of an idle cluster knows of a disk that hangs, with frequentGenerations.
	stallNoticed = 13*time.Second + 500*time.Millisecond
)

// frequentGenerations makes an idle monitor write every 10 s, which saves a test most of a minute.
func frequentGenerations(o *monitor.Options) { o.Protocol.GenerationInterval = 10 * time.Second }

// logDisk slows down the writes of one monitor's process to its log, or refuses them.
type logDisk struct {
	latency       atomic.Int64
	readOnly      atomic.Bool
	ignoresCancel atomic.Bool // a write goes on when the process is asked to stop, as on a real disk

	broken     atomic.Bool // writes fail, and checks without a write do not
	checkFails atomic.Bool // the probe's check fails, also in the next process
	writes     atomic.Int64

	full atomic.Bool // writes fail as on a full disk whose reserve is used up
}

// checkedFiles is the real file system, as the probe of a monitor sees it.
type checkedFiles struct {
	disk.FS
	log *logDisk
}

func (d *logDisk) probedFiles() disk.FS { return checkedFiles{disk.OS(), d} }

func (f checkedFiles) OpenFile(op, name string, flag int, perm fs.FileMode) (disk.File, error) {
	if f.log.readOnly.Load() || f.log.checkFails.Load() {
		return nil, syscall.EROFS
	}
	return f.FS.OpenFile(op, name, flag, perm)
}

// write waits as long as a write takes now, or until the process ends.
func (d *logDisk) write(ctx context.Context) error {
	d.writes.Add(1)
	if d.ignoresCancel.Load() {
		ctx = context.WithoutCancel(ctx)
	}
	for began := time.Now(); time.Since(began) < time.Duration(d.latency.Load()); {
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

// slowLogs sets how long each write to the logs of these monitors takes, also for those that are under way.
func (c *cluster) slowLogs(each time.Duration, names ...string) {
	c.logs.note(fmt.Sprintf("a write to the logs of %v takes %s", names, each))
	for _, name := range names {
		c.logDisks[name].latency.Store(int64(each))
	}
}

// hangLeaderDisk makes the leading monitor's disk hang for a while, and sometimes another monitor's. The primary may
// end meanwhile.
func (c *chaos) hangLeaderDisk() {
	names := []string{c.anyMonitor()}
	if leader := c.leader(); leader != "" {
		names = append(names[:c.rng.IntN(2)], leader)
	}
	primary := c.mapStatus().Primary
	c.slowLogs(hung, names...)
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

// problemsAt returns the problems on a monitor's page, as one text.
func (c *cluster) problemsAt(name string) string {
	view, ok := c.http.webView(monitorAt(name))
	require.True(c.t, ok)
	return strings.Join(view.Problems, "\n")
}

// The primary dies just after the leader's disk has begun to hang. No request fails, also not at that monitor.
func TestMonitorDisk_HungLeaderIsReplaced(t *testing.T) {
	t.Parallel()
	try := variants(t)
	for _, monitors := range []int{3, 5} {
		try(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: monitors}, func(t *testing.T, c *cluster) {
				c.lanLinks()
				leader, others := c.leader(), c.followers()
				primary, standby := c.roles()
				if monitors == 5 {
					c.slowLogs(hung, others[3])
				}
				c.via = monitorAt(leader)
				pause := c.measurePauseWithInterval(100*time.Millisecond, "p", func() {
					c.slowLogs(hung, leader)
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
				require.Contains(t, c.problemsAt(next.Leader), "the disk of monitor "+leader+" hangs")
				c.start(primary)
				c.eventually("a failover is possible", func() bool { return c.mapStatus().Failover.Possible })

				c.slowLogs(0, c.monitorNames()...)
				c.waitReady(c.monitorNames()...)
				c.eventually("no problem is left", func() bool { return c.problemsAt(next.Leader) == "" })
				require.Equal(t, next.Term, c.http.cluster().Term, "the disk's return causes no election")
				c.verify()
			})
		})
	}
}

// If no election can help, the leader stays, and no monitor predicts a failover. That happens when the disks are back.
func TestMonitorDisk_StatusReportsBlockedFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const leads, noMajority = "is the leader, and its disk has not completed a write", "only 1 of 3 monitors can persist changes"
	// The lists have positions: the leader is 0, and the other monitors follow.
	for name, tc := range map[string]struct {
		monitors   int
		hang, down []int
		fail       []int
		cut        bool // between the monitors 1 and 2
		want       string
	}{
		"the only monitor":            {monitors: 1, hang: []int{0}, want: leads},
		"two of three run":            {monitors: 3, hang: []int{0}, down: []int{2}, want: leads},
		"three of five run":           {monitors: 5, hang: []int{0}, down: []int{3, 4}, want: leads},
		"the others are cut apart":    {monitors: 3, hang: []int{0}, cut: true, want: leads},
		"all disks hang":              {monitors: 3, hang: []int{0, 1, 2}, want: "has not completed a write"},
		"the only other disk hangs":   {monitors: 3, hang: []int{1}, down: []int{2}, want: noMajority},
		"one hangs, one has failed":   {monitors: 3, hang: []int{1}, fail: []int{2}, want: noMajority},
		"all disks but the first one": {monitors: 3, hang: []int{1, 2}, want: noMajority},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: tc.monitors, monitor: frequentGenerations}, func(t *testing.T, c *cluster) {
				before := c.http.cluster()
				all := append([]string{before.Leader}, c.followers()...)
				primary, standby := c.roles()
				for _, i := range tc.down {
					c.crashMonitorOf(all[i])
				}
				if tc.cut {
					c.net.CutBoth(all[1], all[2])
					time.Sleep(3 * time.Second) // for a round
				}
				for _, i := range tc.fail {
					c.makeReadOnly(all[i])
				}
				for _, i := range tc.hang {
					c.slowLogs(hung, all[i])
				}
				time.Sleep(stallNoticed)
				for _, name := range all[:len(all)-len(tc.down)] {
					require.Contains(t, c.http.clusterAt(monitorAt(name)).Maps[0].Failover.Reason, tc.want, name)
				}
				if tc.fail != nil {
					c.slowLogs(0, all...)
					return // Only the probe fails here, and the log would take the change.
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

// The leader must stay at first. It is replaced as soon as the third monitor is back.
func TestMonitorDisk_StalledLeaderReplacedOnceQuorumReturns(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		leader, third := c.leader(), c.followers()[1]
		primary, standby := c.roles()
		c.crashMonitorOf(third)
		c.slowLogs(hung, leader)
		c.crash(primary)
		time.Sleep(5 * time.Second)
		require.Equal(t, leader, c.leader())
		c.startMonitorOf(third)
		c.waitInSync(standby)
	})
}

// Monitors on slow disks could elect no leader. The one that they have stays, and fails over.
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
			time.Sleep(stallNoticed)
			require.Equal(t, before.Term, c.http.cluster().Term)
			require.Zero(t, c.logs.count("suspending Raft traffic"))
		})
	}
}

// Each write ends just after the leader has fallen silent. It is replaced all the same, once.
func TestMonitorDisk_SlowLeaderIsReplacedOnce(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, monitor: frequentGenerations}, func(t *testing.T, c *cluster) {
		leader := c.leader()
		primary, standby := c.roles()
		c.slowLogs(1020*time.Millisecond, leader)
		c.crash(primary)
		c.waitInSync(standby)
		time.Sleep(stallNoticed)
		require.NotContains(t, []string{"", leader}, c.leader())
		require.Equal(t, 1, c.logs.count("suspending Raft traffic"))
	})
}

// The process cannot end before its write does. Meanwhile its heartbeats must not prevent an election.
func TestMonitorDisk_StoppingHungLeaderIsReplaced(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		leader, other := c.leader(), c.followers()[0]
		primary, standby := c.roles()
		c.logDisks[leader].ignoresCancel.Store(true)
		c.slowLogs(hung, leader)
		defer c.slowLogs(0, leader)
		c.crash(primary)
		time.Sleep(500 * time.Millisecond)
		stopping := c.monitors[leader]
		go func() { _ = stopping.stop() }() // The test is about the other monitors.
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
			c.slowLogs(hung, hanging...)
			response := c.http.send(http.MethodPatch, monitorAt(c.leader())+"/v1/config", `{"paused":true}`)
			c.slowLogs(0, hanging...)
			time.Sleep(3 * time.Second)
			require.False(t, c.http.cluster().Settings.Paused)
			require.Equal(t, problem.NoLeader, response.code())
		})
	}
}
