package reroute

import (
	"crypto/rand"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// maxSpan is how far a source lets the serials of one session run ahead of the lowest that
// is unanswered. It is well below the number of answers that a map keeps for a session, so
// that one request that stays unanswered does not get the others refused.
const maxSpan = 8192

// freshFor is how long after the newest answer a position is good for a birth, and after its
// newest write a session for more. The map may drop the session after ten minutes, or earlier if
// 10,000 others are used. If that coincides with a failover, the outcome of the write is unknown.
// With no fresh position, a write is born at 0, like the first one of a new client.
const freshFor = time.Minute

// source makes the ids of writes. Its methods, and those of its tickets, may be called at
// the same time.
type source struct {
	mu      sync.Mutex // guards the fields below, and all sessions and tickets
	newest  protocol.Seq
	seen    time.Time // when newest was
	current *session  // of the next ticket; nil: a new one
}

// session is a run of serials. It lives as long as one of its tickets, or as the source
// makes tickets of it.
type session struct {
	id     kv.SessionID
	birth  protocol.Seq
	used   time.Time // when it began, or its newest write that was carried out did
	lowest uint64    // the lowest serial that is unanswered, or the next one
	// answered tells of each serial from lowest on whether it was.
	answered []bool
}

func newSource() *source { return &source{} }

// saw notes the position of the newest answer, from which later sessions take their birth.
// It counts also if it is lower than one before: after acknowledged writes were lost
// positions go back, and a birth may be any position that was committed.
func (s *source) saw(seq protocol.Seq) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.newest, s.seen = seq, time.Now()
}

// next returns the ticket of a write.
func (s *source) next() *ticket {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.make()
}

func (s *source) make() *ticket {
	now := time.Now()
	if now.Sub(s.seen) > freshFor {
		s.newest = 0
	}
	if s.current == nil || now.Sub(s.current.used) > freshFor || len(s.current.answered) >= maxSpan {
		c := &session{birth: s.newest, used: now, lowest: 1}
		_, _ = rand.Read(c.id[:]) // it does not fail: without randomness it ends the process
		s.current = c
	}
	c := s.current
	c.answered = append(c.answered, false)
	return &ticket{source: s, session: c, serial: c.lowest + uint64(len(c.answered)) - 1}
}

// ticket is the id of one write, from its first copy to its answer. Exactly one of done,
// abandon and renew ends it; what comes after is ignored.
type ticket struct {
	source  *source
	session *session
	serial  uint64
	ended   bool
}

// id returns the id to send a copy of the write with now.
func (t *ticket) id() kv.ID {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	return kv.ID{Session: t.session.id, Birth: t.session.birth, Serial: t.serial, Lowest: min(t.session.lowest, t.serial)}
}

// done says that the write was answered: no copy of it will be sent any more, and one that
// is still on its way must not count.
func (t *ticket) done() {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	t.finish()
}

// accepted is done for a write that was carried out. Its position is noted as by saw, with the time when
// the write began: that spares a look at the clock.
func (t *ticket) accepted(seq protocol.Seq, sent time.Time) {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	t.source.newest, t.source.seen, t.session.used = seq, sent, sent
	t.finish()
}

func (t *ticket) finish() {
	if t.ended {
		return
	}
	t.ended = true
	c := t.session
	c.answered[t.serial-c.lowest] = true
	n := 0
	for n < len(c.answered) && c.answered[n] {
		n++
	}
	c.lowest, c.answered = c.lowest+uint64(n), c.answered[n:]
}

// abandon says that the outcome is unknown and that the caller was told the key. The write
// stays unanswered for ever, so that the map goes on remembering it; later writes get
// another session, whose memory it does not burden.
func (t *ticket) abandon() {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	if t.ended {
		return
	}
	t.ended = true
	t.leave()
}

// renew returns a ticket of another session, for a write that the map refused because it
// has forgotten this one. saw is called first, with the position of the refusal. The caller
// is sure that no copy of the write was or will be applied under the old id.
func (t *ticket) renew() *ticket {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	t.leave()
	t.finish()
	return t.source.make()
}

// leave makes later tickets be of another session than this one's.
func (t *ticket) leave() {
	if t.source.current == t.session {
		t.source.current = nil
	}
}
