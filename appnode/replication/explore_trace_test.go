package replication

import (
	"fmt"
	"strings"

	"understudy.example/pkg/protocol"
)

// describe formats mv for a trace.
func (s *clusterState) describe(mv move) string {
	subject := func() string { return nodeName(int(mv.a)) }
	connName := func() string {
		conn := s.conns[mv.a]
		return fmt.Sprintf("%s-%s", nodeName(conn.from), nodeName(conn.to))
	}
	switch mv.kind {
	case moveDown, moveUp:
		conn := s.conns[mv.a]
		to, queue := nodeName(conn.to), conn.up
		if mv.kind == moveDown {
			to, queue = nodeName(conn.from), conn.down
		}
		if s.b.fineGrained {
			queue = queue[:1]
		}
		return fmt.Sprintf("%s receives from %s: %s", to, strings.Trim(strings.Replace(connName(), to, "", 1), "-"), formatMessages(queue))
	case moveDial:
		return subject() + " dials " + string(s.machines[mv.a].core.config.Primary.UUID)
	case moveConfig:
		return subject() + " receives " + formatConfig(s.configs[mv.b])
	case moveApply:
		c := s.requests[mv.a]
		return fmt.Sprintf("the registry receives from %s on v%d: in sync %v", c.Primary, c.Version, c.InSync)
	case movePromote:
		return fmt.Sprintf("the monitor promotes %s on v%d, down: %s", subject(), s.configs[mv.b].Version,
			[...]string{"none", "the old primary", "all others"}[mv.c])
	case moveClock:
		return "the clocks advance"
	case moveCrash:
		return fmt.Sprintf("%s crashes and restarts, unsynced tail %s", subject(), [...]string{"lost", "kept"}[mv.b])
	case moveBreak:
		return "the connection " + connName() + " breaks"
	case moveNoticeBreak:
		return "the primary learns that " + connName() + " is broken"
	case moveFault:
		return "the standby of " + connName() + " reports a full disk"
	}
	return subject() + map[uint8]string{
		moveWrite: " writes", moveRead: " starts a read", moveSync: " completes a sync", moveWork: " continues its role change",
		moveTick: " checks its standbys", moveRegister: " registers", moveLoseDisk: " loses its disk and starts empty",
	}[mv.kind]
}

func formatConfig(r protocol.MapConfig) string {
	return fmt.Sprintf("v%d: epoch %d of %s, in sync %v, down %v", r.Version, r.Epoch, r.Primary, r.InSync, r.Down)
}

func formatMessages(messages []message) string {
	var out []string
	for _, p := range messages {
		switch {
		case p.hello != nil:
			out = append(out, fmt.Sprintf("hello, epoch %d, %d records", p.hello.Epoch, p.hello.Last))
		case p.helloResponse:
			out = append(out, fmt.Sprintf("hello response, epoch %d, common end %d", p.epoch, p.commonEnd))
		}
		for _, r := range p.records {
			out = append(out, "record "+r.at.String())
		}
		if p.ack {
			out = append(out, fmt.Sprintf("ack %d", p.durable))
		}
		if p.commit > 0 {
			out = append(out, fmt.Sprintf("commit %d", p.commit))
		}
		if p.confirm > 0 {
			out = append(out, fmt.Sprintf("confirm %d", p.confirm))
		}
		if p.leaseRequest.SentAt > 0 {
			out = append(out, fmt.Sprintf("read lease request %s", p.leaseRequest.SentAt))
		}
		if p.hasLeaseResponse() {
			out = append(out, fmt.Sprintf("read lease response %+v", p.leaseResponse))
		}
	}
	return strings.Join(out, ", ")
}

// summary describes a state in one line.
func (s *clusterState) summary() string {
	out := fmt.Sprintf("registry %s", formatConfig(s.config()))
	for i, m := range s.machines[:s.b.nodes] {
		out += fmt.Sprintf("; %s %s", nodeName(i), m.core.Role())
		if m.core.Role() == protocol.RolePrimary {
			out += fmt.Sprintf(" of %d maximal set %v", m.core.AcceptedEpoch(), m.core.Primary().MaximalSet())
		}
		out += fmt.Sprintf(" v%d %s durable %d commit %d", m.core.config.Version, m.last(), m.durable, m.core.Commit())
	}
	return out
}
