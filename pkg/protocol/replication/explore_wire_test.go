package replication

import (
	"errors"
	"maps"
	"slices"

	"understudy.example/pkg/protocol"
)

// dials opens a connection to the primary. If there are too many, the oldest is
// dropped.
func (s *spot) dials(i int) {
	m := s.machine(i)
	to, _ := nodeOf(m.core.record.Primary.UUID)
	m.conns++
	h, err := m.core.Dialled(m.conns)
	if err != nil {
		m.conns--
		return
	}
	mine := 0
	for k, v := range slices.Backward(s.wires) {
		if v.from != i {
			continue
		}
		if mine++; mine >= s.b.wires {
			w := s.wire(k)
			w.broken, w.up, w.down = true, nil, nil
		}
	}
	s.wires = append(s.wires, &wire{from: i, to: to, sid: m.conns, up: []parcel{{hello: &h}}})
	if !s.b.fine {
		s.delivers(len(s.wires)-1, false)
	}
}

// puts sends a message. In scopes with combined steps it is merged with messages that
// already wait.
func (s *spot) puts(queue []parcel, p parcel) []parcel {
	n := len(queue)
	if s.b.fine || n == 0 || queue[n-1].hello != nil || queue[n-1].welcome || queue[n-1].epoch != p.epoch || p.welcome {
		return append(queue, p)
	}
	q := queue[n-1]
	q.records = append(slices.Clip(q.records), p.records...)
	q.commit, q.confirm = max(q.commit, p.commit), max(q.confirm, p.confirm)
	q.ack, q.durable = q.ack || p.ack, max(q.durable, p.durable)
	return append(slices.Clone(queue[:n-1]), q)
}

// feeds sends each standby of a primary what is new for it.
func (s *spot) feeds(i int) {
	m := s.machines[i]
	if m.lead == 0 || m.core.primary == nil {
		return
	}
	for k, w := range s.wires {
		if w.to != i || w.broken || w.deaf || w.pid == 0 || w.epoch != m.lead {
			continue
		}
		for w.next <= m.last().Seq {
			w = s.wire(k)
			w.down = s.puts(w.down, parcel{epoch: w.epoch, records: []written{m.journal[w.next-1]}})
			w.next++
		}
		if c := m.core.Commit(); c > w.committed {
			w = s.wire(k)
			w.committed = c
			w.down = s.puts(w.down, parcel{epoch: w.epoch, commit: c})
		}
		if n := m.core.Primary().ConfirmNumber(); n > w.confirm {
			w = s.wire(k)
			w.confirm = n
			w.down = s.puts(w.down, parcel{epoch: w.epoch, confirm: n})
		}
	}
}

// delivers delivers the next message of one direction, or all of them in scopes with
// combined steps. The answer to a handshake is always delivered separately, because its
// acknowledgement may be the last message that arrives.
func (s *spot) delivers(k int, down bool) {
	for {
		w := s.wire(k)
		queue := &w.up
		if down {
			queue = &w.down
		}
		if len(*queue) == 0 || s.ledger.broken != "" {
			return
		}
		p := (*queue)[0]
		if down && s.machines[w.from].cut != nil && p.commit+protocol.Seq(p.confirm) == 0 && !p.welcome {
			return // the disk is busy
		}
		*queue = (*queue)[1:]
		switch {
		case p.hello != nil:
			s.handshakes(k, p)
		case p.welcome:
			s.welcomed(k, p)
		case down:
			s.receives(k, p)
		default:
			s.hears(k, p)
		}
		if down {
			s.then(w.from)
		} else {
			s.then(w.to)
		}
		if s.b.fine || p.welcome {
			return
		}
	}
}

// handshakes delivers a standby's handshake to the primary.
func (s *spot) handshakes(k int, p parcel) {
	w := s.wire(k)
	m := s.machine(w.to)
	m.conns++
	// Every process runs at its node's address: there are no copies of directories
	// here.
	places := maps.Clone(m.core.places)
	if places == nil {
		places = map[protocol.UUID]protocol.Place{}
	}
	places[p.hello.UUID] = protocol.Place{Boot: p.hello.Boot, Address: addressOf(w.from)}
	m.core.places = places
	a := m.core.Primary().Hello(m.conns, *p.hello, wall)
	if a.Refused != "" {
		w.broken, w.deaf = true, true
		return
	}
	w.pid, w.epoch, w.next = m.conns, a.Epoch, a.Part+1
	if !w.broken {
		w.down = s.puts(w.down, parcel{welcome: true, epoch: a.Epoch, part: a.Part})
	}
}

// welcomed cuts the journal to where it equals the primary's, and acknowledges that.
func (s *spot) welcomed(k int, p parcel) {
	w := s.wires[k]
	m := s.machine(w.from)
	err := m.core.Welcomed(w.sid, p.epoch, p.part)
	switch {
	case errors.Is(err, ErrWouldUndo):
		s.ledger.fail("%s: %v", m.me, err)
		return
	case err != nil:
		return
	}
	if int(p.part) == len(m.journal) {
		s.acks(k)
		return
	}
	m.cut = &p.part
	if !s.b.cuts {
		s.cuts(w.from)
	}
}

// cuts removes the records that the primary does not have, and acknowledges the rest.
func (s *spot) cuts(i int) {
	m := s.machine(i)
	m.journal = slices.Clip(m.journal[:*m.cut])
	m.durable = len(m.journal)
	m.core.CutTo(*m.cut)
	m.cut = nil
	if k := s.current(i); k >= 0 {
		s.acks(k)
	}
}

func (s *spot) acks(k int) {
	w := s.wire(k)
	m := s.machines[w.from]
	if m.core.Accepts(w.sid, w.epoch) == nil && !w.broken && !w.deaf {
		w.up = s.puts(w.up, parcel{epoch: w.epoch, ack: true, durable: m.core.Durable()})
	}
}

// receives handles a message of the primary after the handshake.
func (s *spot) receives(k int, p parcel) {
	w := s.wire(k)
	m := s.machine(w.from)
	if m.core.Accepts(w.sid, p.epoch) != nil {
		return
	}
	if m.cut != nil { // only records wait for the disk
		w.down = append([]parcel{{epoch: p.epoch, records: p.records}}, w.down...)
		p.records = nil
	}
	for _, r := range p.records {
		if r.at.Seq != m.last().Seq+1 || r.at.Epoch < m.last().Epoch {
			s.ledger.fail("%s: record %s comes after %s", m.me, r.at, m.last())
			return
		}
		s.ledger.copies(m, r.at)
		m.journal = append(m.journal, r)
		m.core.AppendedTo(r.at, wall)
	}
	if p.commit > 0 {
		_ = m.core.LearnCommit(w.sid, p.epoch, p.commit)
	}
	if p.confirm > 0 && !w.broken && !w.deaf && m.core.Accepts(w.sid, p.epoch) == nil {
		w.up = s.puts(w.up, parcel{epoch: p.epoch, confirm: p.confirm})
	}
	if !s.b.fine {
		s.syncs(w.from)
	}
}

// hears handles a message of a standby.
func (s *spot) hears(k int, p parcel) {
	w := s.wires[k]
	m := s.machine(w.to)
	if w.deaf {
		return
	}
	if p.ack {
		if p.durable >= w.next {
			s.ledger.fail("%s acknowledges %d before it was sent", nameOf(w.from), p.durable)
			return
		}
		m.core.Primary().Acked(w.pid, p.epoch, Ack{Seq: p.durable, Behind: int64(m.last().Seq - p.durable)}, wall)
	}
	if p.confirm > 0 {
		m.core.Primary().Confirmed(w.pid, p.epoch, p.confirm, wall)
	}
}

// sweeps drops the connections that can deliver nothing more.
func (s *spot) sweeps() {
	s.wires = slices.DeleteFunc(s.wires, func(w *wire) bool {
		return w.broken && len(w.up)+len(w.down) == 0 && (w.deaf || w.pid == 0)
	})
}
