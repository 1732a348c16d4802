package consensus

import (
	"context"
	"slices"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// stallRoundInterval is the time between rounds on a leader whose disk is stalled, until it isolates itself.
	stallRoundInterval = 500 * time.Millisecond
	// minIsolation is the minimum duration of isolation. It gives the peers time to elect a leader even if the write
	// completes just after isolation starts.
	minIsolation = time.Second
	// keyTest is the stable store key set by test writes. It is never read.
	keyTest = "Test"
)

// watchStalls isolates this monitor while it is the leader and its disk is stalled, until ctx is done. An isolated
// monitor has no Raft connections but still serves HTTP. A disk is stalled while a write has been in flight for at
// least [failover.LogStallTimeout].
//
// Raft writes the log from its main goroutine but sends heartbeats from others, so a leader with a stalled disk commits
// nothing yet suppresses every election. It can neither transfer leadership nor step down, because both need the main
// goroutine. Withholding heartbeats is not enough either, because the empty messages on each follower's pipeline also
// count as contact. The link therefore closes all connections, and the peers hold an election as if the leader had
// crashed. To Raft this is just a network partition, so it is always safe.
//
// It is not always helpful, however. A leader with a slow disk still commits, whereas voters with slow disks never
// complete an election. Past writes do not reveal the peers' speed: all monitors may share storage that has only just
// stalled, and followers receive an entry only after the leader has written it. Each monitor therefore performs a test
// write when a stalled leader queries it, and [failover.Voters.ShouldIsolate] decides based on the results.
//
// Isolation lasts until no write is stalled and Raft has stepped down, regardless of later responses from the peers.
// Otherwise a heartbeat could disrupt their election. See "Monitor disk stalls" in PROTOCOL.md.
func (m *Membership) watchStalls(ctx context.Context) {
	logs := m.Store.logs
	for {
		var retryC <-chan time.Time
		switch writeAge := logs.oldestWriteAge(); {
		case writeAge < failover.LogStallTimeout && m.Store.isIsolatedLeader():
			retryC = time.After(heartbeatInterval) // The disk has recovered, but Raft has not stepped down yet.
		case writeAge < failover.LogStallTimeout:
			m.Store.setIsolated(false)
			if writeAge > 0 {
				retryC = time.After(failover.LogStallTimeout - writeAge)
			}
		case m.Store.LeaderName() == m.Name:
			m.runRound(ctx)
			if writeAge >= failover.LogStallTimeout+stallRoundInterval {
				// An earlier round did not lead to isolation, so the peers' disks may have only just recovered. If the
				// storage is shared, this monitor's write is about to complete too, and isolation is unnecessary.
				_ = wake.Sleep(ctx, failover.FastLogWrite)
			}
			if m.describeVoters().ShouldIsolate(m.Name) {
				m.Store.setIsolated(true)
				_ = wake.Sleep(ctx, minIsolation) // The select below handles cancellation.
			}
			retryC = time.After(stallRoundInterval)
		}
		select {
		case <-ctx.Done():
			return
		case <-logs.writesChanged:
		case <-retryC:
		}
	}
}

// writeLog performs the membership's log writes sequentially until ctx is done. Rounds and handlers delegate writes to
// this goroutine because they must keep running while the disk is stalled.
func (m *Membership) writeLog(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-m.roundDone:
			// A monitor with a failed disk runs five rounds per second, and its probe already logs the cause.
			if err := m.Store.saveProgress(); err != nil && m.DiskErr() == nil {
				m.Log.Warn().Err(err).Msg("failed to persist peer progress")
			}
		case result := <-m.testWrites:
			result <- m.Store.TestWrite()
		}
	}
}

// isDiskFast reports whether a test write succeeds within [failover.FastLogWrite].
func (m *Membership) isDiskFast() bool {
	timeout := time.NewTimer(failover.FastLogWrite)
	defer timeout.Stop()
	result := make(chan error, 1)
	select {
	case m.testWrites <- result:
	case <-timeout.C:
		return false
	}
	select {
	case err := <-result:
		return err == nil
	case <-timeout.C:
		return false
	}
}

// isStalledLeader reports whether report is from a leader with a stalled disk.
func isStalledLeader(report wire.MonitorReport) bool {
	return report.StalledMS > 0 && report.Leader == report.Name
}

// reachablePeers returns the names of the peers that responded in the last round.
func (m *Membership) reachablePeers() (names []string) {
	responses := m.lastResponses()
	for _, peer := range m.remotePeers() {
		if responses[peer.name].isFrom(peer.id) {
			names = append(names, peer.name)
		}
	}
	return names
}

// describeVoters is like describeMonitors but includes the witness, modeled as a voter with a fast disk that is
// connected to the monitors eligible to acquire it.
func (m *Membership) describeVoters() failover.Voters {
	voters, w := m.describeMonitors(), m.Store.witness()
	if w == nil {
		return voters
	}
	witnessVoter := failover.Voter{Name: w.Name, FastDisk: true}
	for _, member := range m.Store.members() {
		i := slices.IndexFunc(voters, func(v failover.Voter) bool { return v.Name == member.Name })
		if i >= 0 && voters[i].CheckDisk() == nil && m.checkCanRunWithoutPeer(member.Name, member.ID) == nil {
			witnessVoter.Responding, witnessVoter.ReachablePeers = true, append(witnessVoter.ReachablePeers, member.Name)
			voters[i].ReachablePeers = append(slices.Clone(voters[i].ReachablePeers), w.Name)
		}
	}
	return append(voters, witnessVoter)
}

// describeMonitors describes the voting monitors, using the last round's responses for peers and the current state for
// this monitor.
func (m *Membership) describeMonitors() failover.Voters {
	responses := m.lastResponses()
	var out failover.Voters
	for _, member := range slices.DeleteFunc(m.Store.members(), func(v Member) bool { return !v.Voter }) {
		v := failover.Voter{Name: member.Name}
		switch resp := responses[member.Name]; {
		case member.ID == m.Store.id():
			v.Responding, v.OldestWriteAge = true, m.Store.logs.oldestWriteAge()
			v.CommitIndex, v.Fault = m.Store.progress().Commit, wire.DiskFault(m.Name, m.DiskErr())
		case resp.isFrom(member.ID):
			v.Responding, v.OldestWriteAge = true, time.Duration(resp.report.StalledMS)*time.Millisecond
			v.CommitIndex = resp.report.Progress.Commit
			v.FastDisk, v.ReachablePeers = resp.report.FastDisk, resp.report.ReachablePeers
			v.Fault = m.peerDiskFault(member.Name)
		}
		out = append(out, v)
	}
	return out
}

// CheckCanCommit returns an error if a disk prevents the registry from committing, or if the witness cannot replace the
// vote of a monitor that is down. leader is the leader's name.
func (m *Membership) CheckCanCommit(leader string) error {
	if err := m.describeVoters().CheckCanCommit(leader); err != nil {
		return err
	}
	return m.checkElectable()
}
