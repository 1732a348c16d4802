package replica

import (
	"crypto/rand"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

const (
	// holdFor is how long after a snapshot was sent the journal is kept for the standby to
	// install it and to connect.
	holdFor = time.Minute
	// resumeFor is how long after a break the transfer of a snapshot can go on.
	resumeFor = 10 * time.Minute
)

// hold keeps the journal behind seq for a standby that is sent a snapshot. Until that standby
// connects again, it also keeps the state of the snapshot, so that a transfer can go on after a break.
// There is one such state for each standby at most.
type hold struct {
	seq     protocol.Seq
	id      string // names the transfer
	standby protocol.UUID

	// The lock of the core guards the fields below.
	state   *store.View // nil: the transfer cannot go on
	senders int         // the connection before a break may still be open
	end     time.Time   // counts only without senders
}

// beginTransfer keeps the journal behind seq. The caller calls sent when the sending has ended. state
// is nil for a standby that cannot resume.
func (s *streams) beginTransfer(seq protocol.Seq, standby protocol.UUID, state *store.View) *hold {
	h := &hold{seq: seq, id: rand.Text(), standby: standby, senders: 1}
	core := s.core.lock()
	defer core.unlock()
	s.endTransfers(core, standby)
	if core.MapConfig().WantsCopy(standby) {
		h.state = state
	}
	s.holds = append(s.holds, h)
	return h
}

// resumeTransfer is beginTransfer after a break. It returns nil if the state is not kept any more.
func (s *streams) resumeTransfer(id string) (*hold, *store.View) {
	core := s.core.lock()
	defer core.unlock()
	for _, h := range s.holds {
		if h.id == id && h.state != nil {
			h.senders++
			return h, h.state
		}
	}
	return nil, nil
}

// sent notes that the sending has ended. Even without an error, the last bytes may not have arrived.
func (s *streams) sent(h *hold) {
	core := s.core.lock()
	defer core.unlock()
	h.senders--
	if h.end = time.Now().Add(holdFor); h.state != nil {
		h.end = time.Now().Add(resumeFor)
	}
}

// endTransfers drops the state that is kept for a standby.
func (s *streams) endTransfers(_ *locked, standby protocol.UUID) {
	for _, h := range s.holds {
		if h.standby == standby && h.state != nil {
			h.state, h.end = nil, time.Now().Add(holdFor)
		}
	}
}

// forgetHolds forgets standbys that have not come.
func (s *streams) forgetHolds(now time.Time) {
	core := s.core.lock()
	defer core.unlock()
	s.holds = slices.DeleteFunc(s.holds, func(h *hold) bool { return h.senders == 0 && !now.Before(h.end) })
}

// needed returns the records that standbys need next.
func (s *streams) needed(now time.Time) []protocol.Seq {
	s.forgetHolds(now)
	core := s.core.lock()
	defer core.unlock()
	var all []protocol.Seq
	for _, h := range s.holds {
		all = append(all, h.seq+1)
	}
	for _, c := range s.conns {
		if !c.snapshot {
			all = append(all, c.acked+1)
		}
	}
	return all
}
