package consensus

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// stall starts a log write that takes d, without blocking Raft's own writes.
func (p *process) stall(d time.Duration) {
	go func() { _ = p.Store.logs.write(func() error { time.Sleep(d); return nil }) }()
}

func TestStall_LeaderStepsDownAfterTimeout(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2, _ := startThree(f)
		m1.stall(5 * time.Second)
		time.Sleep(failover.LogStallTimeout - time.Millisecond)
		require.True(t, m1.Store.IsLeader())
		time.Sleep(2*time.Millisecond + 4*skew.Max) // The leader first dials and queries its peers.
		require.False(t, m1.Store.IsLeader())
		require.Empty(t, m1.Store.LeaderName())
		m1.Store.link.mu.Lock()
		open := len(m1.Store.link.conns)
		m1.Store.link.mu.Unlock()
		require.Zero(t, open)
		time.Sleep(10 * time.Second)
		require.Regexp(t, "m[23]", m2.Store.LeaderName())
		require.Equal(t, m2.Store.LeaderName(), m1.Store.LeaderName())
	})
}

// A monitor may respond without reporting the state of its disk.
func TestStall_LeaderStaysIfPeerDiskIsUnknown(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _, m3 := startThree(f)
		m3.stop() // Without Run, m3 does not probe its disk.
		require.NoError(t, <-m3.exited)
		m1.stall(3 * time.Second)
		time.Sleep(2500 * time.Millisecond)
		require.True(t, m1.Store.IsLeader())
		require.ErrorContains(t, m1.CheckCanCommit("m1"), "monitor m1 is the leader, and its disk has not completed a write for 2s")
		time.Sleep(time.Second)
		require.NoError(t, m1.CheckCanCommit("m1"))
	})
}

func TestStall_PeersProbeDiskOnlyForStalledLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		_, m2, _ := startThree(f)
		require.False(t, m2.QueryPeer(wire.MonitorReport{Name: "m1", Leader: "m1"}).FastDisk)
		require.False(t, m2.QueryPeer(wire.MonitorReport{Name: "m3", Leader: "m1", StalledMS: 1000}).FastDisk)
		self := m2.QueryPeer(wire.MonitorReport{Name: "m1", Leader: "m1", StalledMS: 1000})
		require.True(t, self.FastDisk)
		require.Equal(t, []string{"m1", "m3"}, self.ReachablePeers)
	})
}

// A monitor that cannot persist its peers' progress must still report it to a peer whose log was rewound.
func TestStall_StillDetectsRewoundPeer(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		names := []string{"m1", "m2", "m3"}
		m1, _, _ := startThree(f)
		f.stop("m3")
		old := cloneDir(t, f.dirs["m3"])
		f.start("m3", names...)
		time.Sleep(2 * roundInterval)
		defer f.stallLog("m2")()
		require.NoError(t, m1.Store.addHistory(t.Context(), "test", "only m1 and m3 have this"))
		time.Sleep(2 * roundInterval)
		f.stop("m3")
		f.net.CutBoth("m1", "m3")
		f.dirs["m3"] = old
		m3 := f.start("m3", names...)
		time.Sleep(roundInterval)
		require.Len(t, m3.exited, 1)
		require.ErrorIs(t, <-m3.exited, ErrLogRewound)
	})
}

// Each of the leader's attempts leaves a connection blocked on the disk.
func TestStall_BoundsConnections(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2, m3 := startThree(f)
		repair := f.stallLog("m3")
		defer repair()
		f.transferLeadership(m1, "m2") // Heartbeats now block on persisting the new term.
		time.Sleep(time.Minute)
		m3.Store.link.mu.Lock()
		open := len(m3.Store.link.conns)
		m3.Store.link.mu.Unlock()
		require.Equal(t, maxStalledConns, open)
		term := m2.Store.Term()
		repair()
		time.Sleep(15 * time.Second)
		require.True(t, m3.Store.CaughtUpWithLeader())
		require.Equal(t, term, m2.Store.Term())
	})
}

func TestStall_FollowerIsNotCaughtUp(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2, _ := startThree(f)
		defer f.stallLog("m2")()
		require.NoError(t, m1.Store.addHistory(t.Context(), "test", "m2 lacks this"))
		time.Sleep(failover.LogStallTimeout + heartbeatInterval)
		require.False(t, m2.Store.CaughtUpWithLeader())
	})
}

// Every change needs the second voter, including its own removal.
func TestAdd_RejectsMonitorWithStalledDisk(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1 := f.start("m1")
		time.Sleep(time.Second)
		add := func(name string) error {
			return m1.Add(t.Context(), wire.MonitorRequest{Name: name, Address: name + ":80"})
		}
		f.start("m2", "m1", "m2", "m3")
		f.start("m3", "m1", "m2", "m3")
		time.Sleep(time.Second)
		repair := f.stallLog("m2")
		defer repair()
		f.running["m2"].stall(0)
		time.Sleep(failover.LogStallTimeout)
		require.ErrorContains(t, add("m2"), "m2 cannot be added: the disk of monitor m2 has not completed a write for 1s")
		require.Len(t, m1.Store.members(), 1)
		repair()
		time.Sleep(time.Second)
		require.NoError(t, add("m2"))
		require.NoError(t, add("m3"))
		f.stop("m1")
		time.Sleep(3 * time.Second)
		require.Regexp(t, "m[23]", f.running["m2"].Store.LeaderName())
	})
}
