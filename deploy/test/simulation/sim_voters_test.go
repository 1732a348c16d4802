package simulation

import (
	"time"

	"understudy.example/monitor/failover"
)

// monitorDisk is the disk state of one monitor incarnation.
type monitorDisk struct {
	from, until time.Time // duration of the stall
	isolated    bool      // the monitor has isolated itself until the disk recovers
}

// stallMonitorDisks stalls the leader's disk, and sometimes those of other monitors.
func (s *simulation) stallMonitorDisks() {
	for _, m := range s.monitors {
		if !m.isDiskStalled() && (m == s.monitor || s.rng.IntN(4) == 0) {
			s.tracef("the disk of %s stalls", m.name)
			m.disk = monitorDisk{from: s.now, until: s.now.Add(failover.LogStallTimeout/2 + s.downtime())}
		}
	}
}

func (m *monitorProcess) isDiskStalled() bool { return m.sim.now.Before(m.disk.until) }

// watchLeaderDisk lets a leader with a stalled disk isolate itself, which it must do if and only if the others can
// elect a successor.
func (s *simulation) watchLeaderDisk() {
	leader := s.monitor
	if !leader.isDiskStalled() || !leader.isHealthy() {
		return
	}
	var voters failover.Voters
	for _, m := range s.monitors {
		v := failover.Voter{Name: m.name, Responding: m.isHealthy(), FastDisk: m.isHealthy() && !m.isDiskStalled()}
		if m.isHealthy() && m.isDiskStalled() {
			v.OldestWriteAge = s.now.Sub(m.disk.from)
		}
		for _, other := range s.monitors {
			if other != m && other.isHealthy() {
				v.ReachablePeers = append(v.ReachablePeers, other.name)
			}
		}
		voters = append(voters, v)
	}
	leader.disk.isolated = voters.ShouldIsolate(leader.name)
	stalled := s.now.Sub(leader.disk.from) >= failover.LogStallTimeout
	if leader.disk.isolated != (stalled && len(s.electable())*2 > len(s.monitors)) {
		s.check.fail(s, "the leader's disk is stalled, unexpected isolated=%v: %+v", leader.disk.isolated, voters)
	}
	if stalled && voters.CheckCanCommit(leader.name) == nil {
		s.check.fail(s, "the status does not report the leader's stalled disk: %+v", voters)
	}
}

// electable returns the monitors that can take part in an election.
func (s *simulation) electable() (candidates []*monitorProcess) {
	for _, m := range s.monitors {
		if m.isHealthy() && !m.isDiskStalled() {
			candidates = append(candidates, m)
		}
	}
	return candidates
}
