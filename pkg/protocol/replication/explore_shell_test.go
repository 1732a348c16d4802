package replication

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// stillConfig has time limits that never expire, and no pauses. The exploration has no
// clock. Instead, broken connections and reported trouble are possible at any time.
func stillConfig() Config {
	const never = 10000 * time.Hour
	c := DefaultConfig()
	c.AckTimeout, c.EnterWithin, c.SlowAfter, c.QuietAfter = never, never, never, never
	c.AskAgain, c.SleptAfter, c.ConfirmEvery = never, never, never
	c.ReturnGrace, c.OutMin, c.OutMax = 0, 0, 0
	c.EnterBytes = 1 << 40
	return c
}

// starts starts a process with the data of its directory.
func (s *spot) starts(i int) {
	m := s.machine(i)
	count := m.me.Boot.Count + 1
	if m.me.UUID != uuidOf(i, m.lives) {
		count = 1
	}
	m.me = protocol.ReplicaBoot{UUID: uuidOf(i, m.lives), Boot: protocol.Boot{Count: count, Nonce: "n"}}
	m.durable = len(m.journal)
	m.core = New(stillConfig(), 0, m.me, m.saved())
	m.work, m.lead, m.told, m.reading, m.conns, m.cut = nil, 0, 0, nil, 0, nil
	m.seen = m.core.Commit()
	if !s.b.fine {
		s.registers(i)
	}
}

// registers registers the present boot of a node.
func (s *spot) registers(i int) bool {
	m := s.machines[i]
	if e, ok := s.reg.Nodes[nameOf(i)]; ok && e.UUID == m.me.UUID && e.Boot == m.me.Boot {
		return false
	}
	return s.applies(registry.Command{Register: &registry.Register{
		Node:  registry.NodeEntry{Name: nameOf(i), UUID: m.me.UUID, Boot: m.me.Boot, Address: addressOf(i), Priority: protocol.DefaultPriority},
		Epoch: m.accepted, Empty: len(m.journal) == 0,
	}})
}

// dies ends a process. Records that were not synced are kept if keep is true, otherwise
// lost.
func (s *spot) dies(i int, keep bool) {
	m := s.machine(i)
	if !keep {
		m.journal = slices.Clip(m.journal[:m.durable])
	}
	for k, w := range s.wires {
		if w.from == i {
			w = s.wire(k)
			w.broken, w.down, w.sid = true, nil, 0
		}
		if w.to == i {
			w = s.wire(k)
			w.broken, w.deaf, w.up = true, true, nil
		}
	}
}

// then carries out what an event at node i has made possible.
func (s *spot) then(i int) {
	m := s.machine(i)
	if !s.b.fine && m.core.primary != nil {
		m.core.Tick(wall)
	}
	for again := true; again; {
		s.look(i)
		again = m.core.Pending()
		for _, e := range slices.Clone(m.core.Effects()) {
			s.notes(i, e)
		}
		for !s.b.fine && len(m.work) > 0 {
			s.works(i)
			again = true
		}
	}
	s.feeds(i)
}

// look checks what the replica has newly committed or confirmed.
func (s *spot) look(i int) {
	m := s.machine(i)
	if c := m.core.Commit(); c != m.seen {
		s.ledger.committed(m, m.seen, c)
		m.seen = c
	}
	if m.lead == 0 || m.core.primary == nil {
		return
	}
	if done := min(m.seen, m.last().Seq); done > m.told && s.ledger.broken == "" {
		m.told = done
		s.ledger.acknowledged(m.journal[done-1].at)
	}
	done := m.core.Primary().EndRound(wall)
	m.reading = slices.DeleteFunc(m.reading, func(r reading) bool {
		if !m.core.Serving() || r.round > done {
			return false
		}
		s.ledger.answered(m, r)
		return true
	})
}

// notes postpones the effects of a role change, and carries out all others at once.
func (s *spot) notes(i int, e Effect) {
	switch e.Kind {
	case EffectPropose:
		s.asks(e.Change)
	case EffectDropPeer:
		for k, w := range s.wires {
			if w.to == i && w.pid == e.Conn && !w.deaf {
				w = s.wire(k)
				w.broken, w.deaf, w.up = true, true, nil
			}
		}
	case EffectLog, EffectServe, EffectSealed, EffectReopen:
	case EffectEndRole, EffectPersistEpoch, EffectSettle, EffectBeginPrimary, EffectBeginStandby:
		s.machine(i).work = append(s.machine(i).work, e)
	}
}

// works carries out one effect of a role change.
func (s *spot) works(i int) {
	m := s.machine(i)
	e := m.work[0]
	m.work = m.work[1:]
	switch e.Kind {
	case EffectEndRole:
		s.ends(i)
	case EffectPersistEpoch:
		if e.Epoch < m.accepted {
			s.ledger.fail("%s accepts epoch %d after %d", m.me, e.Epoch, m.accepted)
		}
		m.accepted = e.Epoch
	case EffectSettle:
		m.core.Settled(m.accepted, wall)
	case EffectBeginPrimary:
		m.lead, m.told = e.Epoch, m.last().Seq
		s.ledger.begins(m)
		s.appends(i)
	case EffectBeginStandby, EffectServe, EffectPropose, EffectDropPeer, EffectLog, EffectSealed, EffectReopen:
	}
}

// ends ends a role: it closes the connections and waits for the disk.
func (s *spot) ends(i int) {
	m := s.machine(i)
	m.lead, m.told, m.reading = 0, 0, nil
	for k, w := range s.wires {
		switch {
		case w.to == i && !w.deaf:
			w = s.wire(k)
			w.broken, w.deaf, w.up = true, true, nil
		case w.from == i && !w.broken:
			s.wire(k).broken = true
		}
	}
	s.syncs(i)
}

// appends appends a record at a primary.
func (s *spot) appends(i int) {
	m := s.machine(i)
	at := protocol.Position{Epoch: m.lead, Seq: m.last().Seq + 1}
	s.ledger.makes(m, at)
	m.journal = append(m.journal, written{at, m.core.Commit()})
	m.core.Appended(at, wall)
	if !s.b.fine {
		s.syncs(i)
	}
}

// syncs syncs a journal, and acknowledges that if there is a stream.
func (s *spot) syncs(i int) {
	m := s.machine(i)
	if m.cut != nil {
		s.cuts(i)
		return
	}
	if m.durable == len(m.journal) {
		return
	}
	before := m.durable
	m.durable = len(m.journal)
	m.core.Synced(protocol.Seq(m.durable), wall)
	k := s.current(i)
	if k < 0 || m.core.Role() != protocol.RoleStandby {
		return
	}
	var commit protocol.Seq
	for _, r := range m.journal[before:] {
		commit = max(commit, r.commit)
	}
	w := s.wires[k]
	_ = m.core.LearnCommit(w.sid, w.epoch, commit) // refused in another epoch
	s.acks(k)
}
