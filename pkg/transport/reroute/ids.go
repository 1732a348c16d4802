package reroute

import (
	"crypto/rand"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// maxSpan is how far the serials of a session may run ahead of the lowest unanswered one. Further writes get another
// session. It is well below the number of answers that a map keeps for a session, so one write that stays unanswered
// does not get the others refused.
const maxSpan = 8192

// staleAfter is the age at which an idle session is no longer used, and at which a position is no longer used as a
// birth. The map may drop a session after ten minutes, or earlier if 10,000 others write. If a write in a dropped
// session then loses its answer in a failover, its outcome is unknown. A new session avoids that risk.
const staleAfter = time.Minute

// idSource makes the ids of writes. See [kv.ID], and section 8 of pkg/protocol/DESIGN.md.
//
// An id is a serial number in a session. The map keeps the answer for each id, so that a repeated write is not applied
// again. It cannot keep all answers forever, so an id has two more numbers:
//
//   - Lowest is the lowest serial of the session that is still unanswered here. The map forgets the answers below it,
//     and refuses late copies of those writes. So Lowest must never pass a write that may be sent again.
//   - Birth is a position that was committed before the session began. By it, the map tells a new session from one that
//     it has dropped. Taking a dropped session for a new one would apply its writes a second time.
//
// The source learns positions from the answers to writes. Without a recent one, it gives a session the birth 0. Every
// map refuses that, and names its position in the refusal. The write then moves to a session with a valid birth.
//
// Each user has its own sessions. One unanswered write keeps all later answers of its session in the map, where they
// count towards the share of their user. In a common session, one user could fill the shares of the others.
//
// Only a later write of the same session confirms an answer. So a session that was full is used again. Otherwise the map
// would keep all its answers for ten minutes, and many concurrent writes would soon use up their user's share.
//
// The methods of a source and of its tickets may be called concurrently.
type idSource struct {
	mu         sync.Mutex            // guards the fields below, and all sessions and tickets
	position   protocol.Seq          // from the last answer; the birth of the next session
	positionAt time.Time             // when position was learned
	open       map[string][]*session // those of each user that may get further tickets; usually one
}

// session is a series of serial numbers. Its tickets keep it alive after the source has moved on to another one.
type session struct {
	id        kv.SessionID
	user      string
	birth     protocol.Seq
	lastUsed  time.Time // when the session began, or the write that succeeded last
	lowest    uint64    // the lowest unanswered serial, or the next serial if all are answered
	acked     uint64    // the value of lowest when the newest ticket was made
	responded []bool    // answered[i] is for the serial lowest+i
}

func newIDSource() *idSource { return &idSource{open: map[string][]*session{}} }

// notePosition records a committed position as the birth of later sessions. It also accepts one that is lower than the
// last. Positions go back when acknowledged writes were lost, and the map refuses a birth beyond its own position.
func (s *idSource) notePosition(seq protocol.Seq) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.position, s.positionAt = seq, time.Now()
}

// newTicket returns the ticket for a new write of a user, whose name may be empty.
func (s *idSource) newTicket(user string) *ticket {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.newTicketLocked(user)
}

func (s *idSource) newTicketLocked(user string) *ticket {
	now := time.Now()
	if now.Sub(s.positionAt) > staleAfter {
		s.position = 0
	}
	isStale := func(old *session) bool { return now.Sub(old.lastUsed) > staleAfter }
	var current *session // the usable session in which this write confirms the most answers
	for _, open := range s.open[user] {
		if !isStale(open) && len(open.responded) < maxSpan && (current == nil || open.unacked() > current.unacked()) {
			current = open
		}
	}
	if current == nil {
		for name := range s.open { // This covers all users, because a removed one never writes again.
			s.retire(name, isStale)
		}
		current = &session{user: user, birth: s.position, lastUsed: now, lowest: 1}
		_, _ = rand.Read(current.id[:]) // It never returns an error: without randomness it ends the process.
		s.open[user] = append(s.open[user], current)
	}
	current.acked = current.lowest
	serial := current.lowest + uint64(len(current.responded))
	current.responded = append(current.responded, false)
	return &ticket{source: s, session: current, serial: serial}
}

// unacked returns how many answers the next write of the session lets the map forget.
func (s *session) unacked() uint64 { return s.lowest - s.acked }

// retire keeps later tickets out of the sessions of a user that match. The mutex must be held.
func (s *idSource) retire(user string, match func(*session) bool) {
	s.open[user] = slices.DeleteFunc(s.open[user], match)
	if len(s.open[user]) == 0 {
		delete(s.open, user)
	}
}

// ticket reserves a serial for one write, from its first attempt to its answer. One of finish, finishApplied, abandon
// and reissue must end it. Only the first of them decides whether the serial counts as answered.
type ticket struct {
	source  *idSource
	session *session
	serial  uint64
	ended   bool
}

// id returns the id for the next attempt. Only its field Lowest differs between attempts.
func (t *ticket) id() kv.ID {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	return kv.ID{
		Session:  t.session.id,
		StartSeq: t.session.birth,
		Serial:   t.serial,
		Lowest:   min(t.session.lowest, t.serial),
	}
}

// finish ends the ticket of a write that will not be sent again. Later ids let the map forget its answer, and refuse a
// copy of the write that is still in the network.
func (t *ticket) finish() {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	t.markResponded()
}

// finishApplied is finish for a write that has succeeded at the position seq. It also records that position, as
// notePosition does. It dates the position by the start of the write, which saves reading the clock.
func (t *ticket) finishApplied(seq protocol.Seq, start time.Time) {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	t.source.position, t.source.positionAt = seq, start
	t.session.lastUsed = start
	t.markResponded()
}

// abandon ends the ticket of a write whose outcome is unknown. The caller has the id as a key, and may ask again. So
// the serial stays unanswered forever, and the map keeps its answer as long as the session. Later writes get a new
// session, because the map could never forget their answers in this one.
func (t *ticket) abandon() {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	if t.ended {
		return
	}
	t.ended = true
	t.retireSession()
}

// reissue ends the ticket of a write whose session the map has refused, and returns a ticket of another session. The
// caller must be sure that no attempt with the old id was or will be applied. It must first pass the position in the
// refusal to notePosition.
func (t *ticket) reissue() *ticket {
	t.source.mu.Lock()
	defer t.source.mu.Unlock()
	t.retireSession()
	t.markResponded()
	return t.source.newTicketLocked(t.session.user)
}

// markResponded ends the ticket, and advances the session's lowest unanswered serial. The source's mutex must be held.
func (t *ticket) markResponded() {
	if t.ended {
		return
	}
	t.ended = true
	s := t.session
	s.responded[t.serial-s.lowest] = true
	n := 0
	for n < len(s.responded) && s.responded[n] {
		n++
	}
	s.lowest += uint64(n)
	s.responded = s.responded[n:]
}

// retireSession keeps later tickets out of this ticket's session. The source's mutex must be held.
func (t *ticket) retireSession() {
	t.source.retire(t.session.user, func(s *session) bool { return s == t.session })
}
