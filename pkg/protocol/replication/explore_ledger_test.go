package replication

import (
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
)

// ledger checks the invariants after every step. It keeps the past that this requires,
// which no process of the cluster knows.
type ledger struct {
	broken string // the first violation

	leads [maxEpochs + 1]appended
	// settled is the committed history: all records that any replica has applied.
	settled []protocol.Position
	led     protocol.Seq      // the highest commit seq of any primary
	top     protocol.Position // the highest acknowledged position
	readTop protocol.Seq      // the highest seq that a read returned
}

// appended describes the records of one epoch. Each position is used only once, so the
// positions identify the records.
type appended struct {
	by          protocol.ReplicaIncarnation
	before      protocol.Position // the last record of earlier epochs
	first, last protocol.Seq
	told        protocol.Seq // acknowledged up to here; 0: none
}

func (l *ledger) fail(format string, args ...any) {
	if l.broken == "" {
		l.broken = fmt.Sprintf(format, args...)
	}
}

// begins checks a new leadership: an epoch has only one boot, and its primary has every
// record that was acknowledged.
func (l *ledger) begins(m *machine) {
	prim := &l.leads[m.lead]
	if prim.first != 0 {
		l.fail("%s and %s begin epoch %d", prim.by, m.me, m.lead)
	}
	*prim = appended{by: m.me, before: m.last(), first: m.last().Seq + 1, last: m.last().Seq}
	// A delayed configuration may still start the primary of an epoch that the others
	// have left. It may lack later records, but cannot commit anything.
	for e := m.lead - 1; e > 0; e-- {
		if told := (protocol.Position{Epoch: e, Seq: l.leads[e].told}); told.Seq > 0 {
			if !holds(m, told, len(m.journal)) {
				l.fail("%s becomes primary of epoch %d with %s, and %s was acknowledged", m.me, m.lead, m.last(), told)
			}
			return
		}
	}
}

// makes checks that a primary appends at a position that was never used.
func (l *ledger) makes(m *machine, at protocol.Position) {
	prim := &l.leads[at.Epoch]
	if prim.by != m.me || at.Seq != prim.last+1 {
		l.fail("%s appends %s, and %s appended up to %d", m.me, at, prim.by, prim.last)
	}
	prim.last = at.Seq
}

// copies checks Raft's log matching property, before the record is added to the
// journal.
func (l *ledger) copies(m *machine, at protocol.Position) {
	prim := &l.leads[at.Epoch]
	before := protocol.Position{Epoch: at.Epoch, Seq: at.Seq - 1}
	if at.Seq == prim.first {
		before = prim.before
	}
	if m.last() != before {
		l.fail("%s appends %s after %s, and it was made after %s", m.me, at, m.last(), before)
	}
}

// holds reports whether the first n records of a journal include the position.
func holds(m *machine, at protocol.Position, n int) bool {
	return at.Seq == 0 || (int(at.Seq) <= n && m.journal[at.Seq-1].at == at)
}

// committed: what one replica takes for committed, every other does.
func (l *ledger) committed(m *machine, from, to protocol.Seq) {
	switch {
	case to < from:
		l.fail("%s: the commit seq goes from %d back to %d", m.me, from, to)
		return
	case int(to) > m.durable:
		l.fail("%s takes %d for committed, and its disk has %d", m.me, to, m.durable)
		return
	}
	if m.core.Role() == protocol.RolePrimary {
		l.led = max(l.led, to)
	}
	if to > l.led {
		l.fail("%s takes %d for committed, and no primary more than %d", m.me, to, l.led)
	}
	for seq := from + 1; seq <= to; seq++ {
		at := m.journal[seq-1].at
		if int(seq) > len(l.settled) {
			l.settled = append(l.settled, at)
		} else if l.settled[seq-1] != at {
			l.fail("%s applies %s, and %s was applied elsewhere", m.me, at, l.settled[seq-1])
		}
	}
}

func (l *ledger) acknowledged(at protocol.Position) {
	l.leads[at.Epoch].told = at.Seq
	if at.Compare(l.top) > 0 {
		l.top = at
	}
}

func (l *ledger) registry(before, now protocol.MapConfig) {
	if (now.Version <= before.Version && (now.Epoch != before.Epoch || !slices.Equal(now.InSync, before.InSync))) || now.Version < before.Version || now.Epoch < before.Epoch {
		l.fail("the record goes from v%d epoch %d to v%d epoch %d", before.Version, before.Epoch, now.Version, now.Epoch)
	}
	if now.Epoch > before.Epoch && before.Epoch > 0 && !slices.Equal(now.InSync, before.InSync) {
		l.fail("the promotion to epoch %d changes the in-sync set from %v to %v", now.Epoch, before.InSync, now.InSync)
	}
	if now.Epoch == before.Epoch && before.Epoch > 0 && now.Primary != before.Primary {
		l.fail("epoch %d goes from %s to %s", now.Epoch, before.Primary, now.Primary)
	}
}

// shown is the least seq that a read that begins now may show.
func (l *ledger) shown() protocol.Seq { return max(l.top.Seq, l.readTop) }

func (l *ledger) responded(m *machine, r reading) {
	if r.shows < r.floor {
		l.fail("%s answers a read with %d, and %d had been acknowledged or shown before it began", m.me, r.shows, r.floor)
	}
	if int(r.shows) > len(l.settled) {
		l.fail("%s answers a read with %d, and %d are committed", m.me, r.shows, len(l.settled))
	}
	l.readTop = max(l.readTop, r.shows)
}

// always holds after every step.
func (s *clusterState) always() {
	l, rec := &s.ledger, s.record()
	for _, u := range rec.InSync {
		if m := s.directory(u); m != nil && !holds(m, l.top, m.durable) {
			l.fail("%s was acknowledged, and %s of the in-sync set %v has %s (%d durable)", l.top, u, rec.InSync, m.last(), m.durable)
		}
	}
	for _, m := range s.machines[:s.b.nodes] {
		if m.core.Serving() {
			if by := l.leads[m.core.Accepted()].by; by != m.me {
				l.fail("%s serves epoch %d of %s", m.me, m.core.Accepted(), by)
			}
			if c := m.core.Commit(); c == 0 || m.journal[c-1].at.Epoch != m.core.Accepted() {
				l.fail("%s serves epoch %d before its start is committed: %d is", m.me, m.core.Accepted(), c)
			}
		}
		if m.core.primary == nil || rec.Primary != m.me || rec.Epoch != m.core.Accepted() {
			continue
		}
		for _, u := range rec.InSync {
			if u != m.me.UUID && !m.core.Primary().InMaximalSet(u) {
				l.fail("the view of %s %v lacks %s of the in-sync set %v", m.me, m.core.Primary().MaximalSet(), u, rec.InSync)
			}
		}
	}
}
