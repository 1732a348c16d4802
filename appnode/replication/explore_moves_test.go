package replication

import (
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// move is a possible event: a kind and up to three arguments.
type move struct{ kind, a, b, c uint8 }

const (
	moveDown        uint8 = iota // the standby receives a message
	moveUp                       // the primary receives a message
	moveDial                     // a standby connects
	moveConfig                   // a node receives a configuration
	moveApply                    // the registry receives a primary's request
	movePromote                  // the registry receives a promotion
	moveWrite                    // a client writes
	moveRead                     // a client reads
	moveSync                     // a sync completes
	moveWork                     // the next effect of a role change runs
	moveTick                     // a primary checks its standbys
	moveRegister                 // a node registers
	moveBreak                    // a connection breaks
	moveNoticeBreak              // the primary notices a broken connection
	moveFault                    // a standby reports that it cannot store records
	moveCrash                    // a node crashes and restarts
	moveLoseDisk                 // a node loses its disk
	moveClock                    // the clocks advance
)

// The choices for which replicas a promotion marks as down.
const (
	downNone   uint8 = iota
	downOld          // the old primary
	downOthers       // all others
	downChoices
)

// moves appends the possible next events to out. Some of them may be no-ops.
func (s *clusterState) moves(out []move) []move {
	b := s.b
	add := func(enabled bool, kind uint8, args ...int) {
		if enabled {
			m := move{kind: kind}
			for i, v := range args {
				*[]*uint8{&m.a, &m.b, &m.c}[i] = uint8(v)
			}
			out = append(out, m)
		}
	}
	for k, conn := range s.conns {
		add(len(conn.down) > 0, moveDown, k)
		add(len(conn.up) > 0 && !conn.primaryClosed, moveUp, k)
		add(!conn.broken && s.breaks < b.breaks, moveBreak, k)
		add(conn.broken && !conn.primaryClosed && conn.pid != 0, moveNoticeBreak, k)
		add(b.fineGrained && !conn.broken && !conn.primaryClosed && conn.pid != 0 && s.breaks < b.breaks, moveFault, k)
	}
	cfg := s.config()
	for i, m := range s.machines[:b.nodes] {
		add(m.core.phase == phaseStandby && len(m.pendingEffects) == 0 && m.durable == len(m.journal) && m.truncateTo == nil && s.current(i) < 0 &&
			s.directory(m.core.config.Primary.UUID) != nil, moveDial, i)
		for k, r := range s.configs {
			add(r.Version != m.core.config.Version, moveConfig, i, k)
		}
		isPrimary := m.primaryEpoch != 0 && m.core.primary != nil && len(m.pendingEffects) == 0
		add(isPrimary && m.core.Serving() && s.writes < b.writes, moveWrite, i)
		add(isPrimary && m.core.Serving() && s.reads < b.reads, moveRead, i)
		add(m.core.standby.readLease.enabled && s.reads < b.reads, moveRead, i)
		add((b.fineGrained && m.durable < len(m.journal)) || m.truncateTo != nil, moveSync, i)
		add(len(m.pendingEffects) > 0, moveWork, i)
		add(b.fineGrained && m.core.primary != nil, moveTick, i)
		add(b.fineGrained, moveRegister, i)
		add(s.crashes < b.crashes, moveCrash, i, 1)
		add(s.crashes < b.crashes && m.durable < len(m.journal), moveCrash, i, 0)
		add(s.losses < b.losses && m.directories == 1 && len(m.journal) > 0 && s.canLoseDisk(i), moveLoseDisk, i)
		for k := range s.configs {
			for down := range int(downChoices) {
				add(cfg.Epoch < b.epochs && cfg.Version < s.maxVersion, movePromote, i, k, down)
			}
		}
	}
	for k := range s.requests {
		add(cfg.Version < s.maxVersion, moveApply, k)
	}
	add(s.clockSteps < b.clockSteps, moveClock)
	return out
}

// canLoseDisk reports whether an in-sync replica would remain if node i lost its disk. Otherwise data loss is expected.
func (s *clusterState) canLoseDisk(i int) bool {
	return slices.ContainsFunc(s.config().InSync, func(u protocol.UUID) bool {
		n, _ := parseUUID(u)
		return n != i && s.directory(u) != nil
	})
}

// step returns the state after mv, or nil if mv is a no-op. A panic, such as a failed assertion, counts as a violation.
func (s *clusterState) step(mv move) (next *clusterState) {
	n := s.copy()
	defer func() {
		if p := recover(); p != nil {
			n.checker.fail("panic: %v", p)
			next = n
		}
	}()
	if !n.applyMove(mv) {
		return nil
	}
	n.dropDeadConns()
	n.checkInvariants()
	return n
}

func (s *clusterState) applyMove(mv move) bool {
	a := int(mv.a)
	switch mv.kind {
	case moveDown, moveUp:
		s.deliver(a, mv.kind == moveDown)
	case moveDial:
		s.dial(a)
		s.advance(a)
	case moveConfig:
		if !s.offerConfig(a, s.configs[mv.b]) {
			return false
		}
		s.advance(a)
	case moveApply:
		c := s.requests[a]
		return s.apply(registry.Command{ChangeInSync: &c})
	case movePromote:
		return s.promote(a, s.configs[mv.b], mv.c)
	case moveWrite:
		s.writes++
		s.appendRecord(a)
		s.advance(a)
	case moveRead:
		s.reads++
		s.startRead(a)
		s.advance(a)
	case moveSync:
		s.sync(a)
		s.advance(a)
	case moveWork:
		s.runRoleEffect(a)
		s.advance(a)
	case moveTick:
		s.mutableMachine(a).core.Tick(s.now())
		s.advance(a)
	case moveClock:
		s.advanceClock()
	case moveRegister:
		return s.register(a)
	case moveBreak:
		s.breaks++
		s.mutableConn(a).broken = true
	case moveNoticeBreak:
		conn := s.mutableConn(a)
		conn.primaryClosed, conn.up = true, nil
		s.mutableMachine(conn.to).core.Primary().HandleDisconnect(conn.pid, s.now())
		s.advance(conn.to)
	case moveFault:
		conn := s.conns[a]
		s.breaks++
		s.mutableMachine(conn.to).core.Primary().HandleFault(conn.pid, conn.epoch, "disk_full", s.now())
		s.advance(conn.to)
	case moveCrash, moveLoseDisk:
		s.crashes++
		orphan := s.lastTable(s.machines[a])
		s.kill(a, mv.b == 1)
		if m := s.mutableMachine(a); mv.kind == moveLoseDisk {
			s.crashes--
			s.losses++
			m.directories, m.accepted, m.journal, m.durable = m.directories+1, 0, nil, 0
		}
		s.start(a)
		s.mutableMachine(a).orphan = orphan
	}
	return true
}

// promote proposes node i's registered incarnation as the primary, based on the configuration base. The registry may
// reject it.
func (s *clusterState) promote(i int, base protocol.MapConfig, down uint8) bool {
	e := s.reg.Nodes[nodeName(i)]
	p := registry.Promote{Version: base.Version, Primary: protocol.ReplicaIncarnation{UUID: e.UUID, Incarnation: e.Incarnation}}
	for _, u := range base.InSync {
		if u != e.UUID && (down == downOthers || (down == downOld && u == base.Primary.UUID)) {
			p.Down = append(p.Down, u)
		}
	}
	if (down != downNone && len(p.Down) == 0) || (down == downOld && len(p.Down) == len(base.InSync)-1) {
		return false // equivalent to another choice
	}
	return s.apply(registry.Command{Promote: &p})
}

// startRead starts a read at node i.
func (s *clusterState) startRead(i int) {
	m := s.mutableMachine(i)
	if m.core.phase == phaseStandby {
		read, _ := m.core.BeginStandbyRead(s.uptime(), m.core.Commit())
		m.standbyReads = append(m.standbyReads, pendingStandbyRead{read, s.checker.readFloor()})
		return
	}

	r := pendingRead{floor: s.checker.readFloor(), readSeq: m.core.Commit()}
	if leased, _ := m.core.Primary().UseReadLease(s.uptime()); leased || m.core.Primary().IsAlone() {
		s.checker.checkRead(m, r)
		return
	}
	r.round = m.core.Primary().JoinRound(s.now())
	m.reads = append(m.reads, r)
}
