package consensus

import (
	"context"
	"slices"
	"time"

	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// stallRoundInterval is the time between two rounds of a leader whose disk is stalled, until it falls silent.
	stallRoundInterval = 500 * time.Millisecond
	// minIsolation is the least time of a silence. It is long enough for the others to elect a leader, also if the
	// write ends just after the silence has begun.
	minIsolation = time.Second
	// keyTest is the key in Raft's stable store that a test write sets. Nothing reads it.
	keyTest = "Test"
)

// watchStalls makes this monitor fall silent while it leads and its disk hangs, until ctx ends. A silent monitor has no
// Raft connections, but still answers HTTP. A disk is stalled while a write has waited for [failover.LogStallTimeout].
//
// Raft writes the log in its main goroutine, and sends heartbeats from others. So a leader whose disk hangs commits
// nothing, and still prevents every election. It cannot transfer the leadership or step down, because both need the
// main goroutine. Holding back the heartbeats is not enough either: the pipeline to each follower carries empty
// messages, which count as contact. So the link closes all connections, and the others elect as after a crash. To Raft
// this is a network fault, so it is always safe.
//
// It is not always useful. A leader on a slow disk still commits, but voters on slow disks never finish an election.
// Earlier writes do not show the others' speed: all may use one storage that has just stalled, and they receive an
// entry only after the leader has written it. So each monitor makes a test write when a stalled leader meets it, and
// [failover.Voters.ShouldIsolate] decides on these answers.
//
// The silence lasts until no write is stalled any more and Raft has stepped down, whatever the others answer meanwhile.
// Otherwise a heartbeat could interrupt their election. See pkg/protocol/DESIGN.md, "A monitor whose disk hangs".
func (m *Membership) watchStalls(ctx context.Context) {
	logs := m.Store.logs
	for {
		var again <-chan time.Time
		switch waited := logs.waited(); {
		case waited < failover.LogStallTimeout && m.Store.isIsolatedLeader():
			again = time.After(heartbeatInterval) // The disk writes again, but Raft has not stepped down yet.
		case waited < failover.LogStallTimeout:
			m.Store.setIsolated(false)
			if waited > 0 {
				again = time.After(failover.LogStallTimeout - waited)
			}
		case m.Store.LeaderName() == m.Name:
			m.runRound(ctx)
			if waited >= failover.LogStallTimeout+stallRoundInterval {
				// An earlier round has led to no silence, so the others' disks may just have come back. If all use one
				// storage, this monitor's write ends in a moment too, and no silence is needed.
				_ = wake.Sleep(ctx, failover.FastLogWrite)
			}
			if m.describeVoters().ShouldIsolate(m.Name) {
				m.Store.setIsolated(true)
				_ = wake.Sleep(ctx, minIsolation) // The select below notices the end of ctx.
			}
			again = time.After(stallRoundInterval)
		}
		select {
		case <-ctx.Done():
			return
		case <-logs.writesChanged:
		case <-again:
		}
	}
}

// writeLog makes the membership's writes to the log, one at a time, until ctx ends. Rounds and handlers leave them to
// this goroutine, because they must go on while the disk hangs.
func (m *Membership) writeLog(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-m.roundEnded:
			// A monitor with a failed disk makes five rounds a second. Its probe logs the cause.
			if err := m.Store.saveProgress(); err != nil && m.DiskErr() == nil {
				m.Log.Warn().Err(err).Msg("failed to persist peer progress")
			}
		case result := <-m.testWrites:
			result <- m.Store.TestWrite()
		}
	}
}

// isDiskFast makes a test write, and reports whether it succeeds within [failover.FastLogWrite].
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

// isStalledLeader reports whether a description is that of a leader whose disk is stalled.
func isStalledLeader(who wire.MonitorSelf) bool { return who.StalledMS > 0 && who.Leader == who.Name }

// reached returns the names of the other monitors that have answered in the last round.
func (m *Membership) reached() (names []string) {
	responses := m.lastResponses()
	for _, o := range m.others() {
		if responses[o.name].isFrom(o.id) {
			names = append(names, o.name)
		}
	}
	return names
}

// describeVoters is describeMonitors, and also describes a bucket. That counts as a voter with a fast disk, which
// reaches the monitors that could get its vote.
func (m *Membership) describeVoters() failover.Voters {
	voters, b := m.describeMonitors(), m.Store.bucket()
	if b == nil {
		return voters
	}
	third := failover.Voter{Name: b.Name, Fast: true}
	for _, member := range m.Store.members() {
		i := slices.IndexFunc(voters, func(v failover.Voter) bool { return v.Name == member.Name })
		if i >= 0 && voters[i].CheckDisk() == nil && m.checkAlone(member.Name, member.ID) == nil {
			third.Responding, third.Reaches = true, append(third.Reaches, member.Name)
			voters[i].Reaches = append(slices.Clone(voters[i].Reaches), b.Name)
		}
	}
	return append(voters, third)
}

// describeMonitors describes the monitors that vote by their answers in the last round, and this one as it is now.
func (m *Membership) describeMonitors() failover.Voters {
	responses := m.lastResponses()
	var out failover.Voters
	for _, member := range slices.DeleteFunc(m.Store.members(), func(o Member) bool { return !o.Voter }) {
		v := failover.Voter{Name: member.Name}
		switch a := responses[member.Name]; {
		case member.ID == m.Store.id():
			v.Responding, v.Waited = true, m.Store.logs.waited()
			v.Entry, v.Fault = m.Store.progress().Entry, wire.DiskFault(m.Name, m.DiskErr())
		case a.isFrom(member.ID):
			v.Responding, v.Waited = true, time.Duration(a.self.StalledMS)*time.Millisecond
			v.Entry, v.Fast, v.Reaches = a.self.Held.Entry, a.self.FastDisk, a.self.Reaches
			v.Fault = m.diskFaultOf(member.Name)
		}
		out = append(out, v)
	}
	return out
}

// CheckCanStore returns an error if a disk keeps the registry from changing, or if the witness cannot replace a
// monitor that is down. leader is the name of the leading monitor.
func (m *Membership) CheckCanStore(leader string) error {
	if err := m.describeVoters().CheckCanStore(leader); err != nil {
		return err
	}
	return m.checkElectable()
}
