package replication

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// timelessLimits returns limits with no timeouts and no backoff. In their place, disconnects and fault
// reports can occur at any time.
func timelessLimits(b *bounds) Limits {
	const never = 10000 * time.Hour
	c := DefaultLimits()
	c.AckTimeout, c.BacklogTimeout, c.BackoffResetDelay = never, never, never
	c.RequestInterval, c.SuspendThreshold, c.KeepaliveInterval = never, never, never
	c.ReconnectTimeout, c.MinBackoff, c.MaxBackoff = 0, 0, 0
	c.MaxEnterLagBytes = 1 << 40
	c.OverlapDelay, c.MaxRounds = 0, 1+b.overlaps
	return c
}

// start starts node i's process from the data in its directory.
func (s *clusterState) start(i int) {
	m := s.mutableMachine(i)
	count := m.self.Incarnation.Count + 1
	if m.self.UUID != directoryUUID(i, m.directories) {
		count = 1
	}
	m.self = protocol.ReplicaIncarnation{UUID: directoryUUID(i, m.directories), Incarnation: protocol.Incarnation{Count: count, Nonce: "n"}}
	m.durable = len(m.journal)
	m.core = New(timelessLimits(s.b), 0, m.self, m.saved())
	if s.b.readLeases {
		m.core.OnStart(s.now(), true)
		m.standbyReads = nil
	}
	m.pendingEffects, m.primaryEpoch, m.acked, m.reads, m.conns, m.truncateTo = nil, 0, 0, nil, 0, nil
	m.checkedCommit = m.core.Commit()
	if !s.b.fineGrained {
		s.register(i)
	}
}

// register registers node i's current incarnation.
func (s *clusterState) register(i int) bool {
	m := s.machines[i]
	if e, ok := s.reg.Nodes[nodeName(i)]; ok && e.UUID == m.self.UUID && e.Incarnation == m.self.Incarnation {
		return false
	}
	return s.apply(registry.Command{Register: &registry.Register{
		Node: registry.NodeEntry{
			Name: nodeName(i), UUID: m.self.UUID, Incarnation: m.self.Incarnation, Address: nodeAddress(i),
			Priority: protocol.DefaultPriority,
		},
		Epoch: m.accepted, Empty: len(m.journal) == 0,
	}})
}

// kill crashes node i's process. Unsynced records survive only if keep is true.
func (s *clusterState) kill(i int, keep bool) {
	m := s.mutableMachine(i)
	if !keep {
		m.journal = slices.Clip(m.journal[:m.durable])
	}
	for k, conn := range s.conns {
		if conn.from == i {
			conn = s.mutableConn(k)
			conn.broken, conn.down, conn.sid = true, nil, 0
		}
		if conn.to == i {
			conn = s.mutableConn(k)
			conn.broken, conn.primaryClosed, conn.up = true, true, nil
		}
	}
}

// advance performs the work that the last event at node i has unblocked.
func (s *clusterState) advance(i int) {
	m := s.mutableMachine(i)
	if !s.b.fineGrained && m.core.primary != nil {
		m.core.Tick(s.now())
	}
	for progress := true; progress; {
		s.checkProgress(i)
		progress = m.core.HasEffects()
		for _, e := range slices.Clone(m.core.Effects()) {
			s.handleEffect(i, e)
		}
		for !s.b.fineGrained && len(m.pendingEffects) > 0 {
			s.runRoleEffect(i)
			progress = true
		}
	}
	s.replicate(i)
	if s.b.readLeases {
		s.checkStandbyReads(m)
		s.sendReadLeaseMessages(i)
	}
}

// checkProgress checks the replica's newly committed records and confirmed reads.
func (s *clusterState) checkProgress(i int) {
	m := s.mutableMachine(i)
	if c := m.core.Commit(); c != m.checkedCommit {
		s.checker.checkCommit(m, m.checkedCommit, c)
		m.checkedCommit = c
	}
	if m.primaryEpoch == 0 || m.core.primary == nil {
		return
	}
	if done := min(m.checkedCommit, m.last().Seq); done > m.acked && s.checker.violation == "" {
		m.acked = done
		s.checker.recordAck(m.journal[done-1].at)
	}
	done := m.core.Primary().EndRound(s.now())
	m.reads = slices.DeleteFunc(m.reads, func(r pendingRead) bool {
		if !m.core.Serving() || r.round > done {
			return false
		}
		s.checker.checkRead(m, r)
		return true
	})
}

// handleEffect queues the effects of a role change and executes all others immediately.
func (s *clusterState) handleEffect(i int, e Effect) {
	switch e.Kind {
	case EffectPropose:
		s.addRequest(e.Change)
	case EffectDropPeer:
		for k, conn := range s.conns {
			if conn.to == i && conn.pid == e.Conn && !conn.primaryClosed {
				conn = s.mutableConn(k)
				conn.broken, conn.primaryClosed, conn.up = true, true, nil
			}
		}
	case EffectLog, EffectServe, EffectQuiesced, EffectResume:
	case EffectEndRole, EffectPersistEpoch, EffectCompleteRoleChange, EffectBeginPrimary, EffectBeginStandby:
		s.mutableMachine(i).pendingEffects = append(s.mutableMachine(i).pendingEffects, e)
	}
}

// runRoleEffect executes the next effect of a role change.
func (s *clusterState) runRoleEffect(i int) {
	m := s.mutableMachine(i)
	e := m.pendingEffects[0]
	m.pendingEffects = m.pendingEffects[1:]
	switch e.Kind {
	case EffectEndRole:
		s.endRole(i)
	case EffectPersistEpoch:
		if e.Epoch < m.accepted {
			s.checker.fail("%s accepts epoch %d after %d", m.self, e.Epoch, m.accepted)
		}
		m.accepted = e.Epoch
	case EffectCompleteRoleChange:
		m.core.CompleteRoleChange(m.accepted, s.now())
	case EffectBeginPrimary:
		m.primaryEpoch, m.acked = e.Epoch, m.last().Seq
		s.checker.checkEpochStart(m)
		s.appendRecord(i)
	case EffectBeginStandby, EffectServe, EffectPropose, EffectDropPeer, EffectLog, EffectQuiesced, EffectResume:
	}
}

// endRole closes node i's connections and waits for its disk.
func (s *clusterState) endRole(i int) {
	m := s.mutableMachine(i)
	m.primaryEpoch, m.acked, m.reads = 0, 0, nil
	for k, conn := range s.conns {
		switch {
		case conn.to == i && !conn.primaryClosed:
			conn = s.mutableConn(k)
			conn.broken, conn.primaryClosed, conn.up = true, true, nil
		case conn.from == i && !conn.broken:
			s.mutableConn(k).broken = true
		}
	}
	s.sync(i)
}

// appendRecord appends a record at a primary.
func (s *clusterState) appendRecord(i int) {
	m := s.mutableMachine(i)
	at := protocol.Position{Epoch: m.primaryEpoch, Seq: m.last().Seq + 1}
	s.checker.checkAppend(m, at)
	m.journal = append(m.journal, journalEntry{at, m.core.Commit()})
	m.core.OnAppend(at, s.now())
	if !s.b.fineGrained {
		s.sync(i)
	}
}

// sync syncs node i's journal, and sends an acknowledgement if it is a connected standby.
func (s *clusterState) sync(i int) {
	m := s.mutableMachine(i)
	if m.truncateTo != nil {
		s.truncate(i)
		return
	}
	if m.durable == len(m.journal) {
		return
	}
	before := m.durable
	m.durable = len(m.journal)
	m.core.OnSync(protocol.Seq(m.durable), s.now())
	k := s.current(i)
	if k < 0 || m.core.Role() != protocol.RoleStandby {
		return
	}
	var commit protocol.Seq
	for _, r := range m.journal[before:] {
		commit = max(commit, r.commit)
	}
	conn := s.conns[k]
	_ = m.core.HandleCommit(conn.sid, conn.epoch, commit) // fails if the epoch has changed
	s.ack(k)
}
