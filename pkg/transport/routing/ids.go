package routing

import (
	"crypto/rand"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// maxSpan is how far a session's serials may run ahead of the lowest outstanding one. Further writes use another
// session. It is well below the map's per-session deduplication cache limit, so one stuck write does not cause others
// to be rejected.
const maxSpan = 8192

// staleAge is the age at which an idle session is retired, and at which a position is no longer used as a session's
// StartSeq. The map may evict a session after ten minutes, or sooner if 10,000 others write. If a write in an evicted
// session then loses its response in a failover, its outcome is unknown. A new session avoids that risk.
const staleAge = time.Minute

// idSource allocates write IDs. See [kv.ID] and "Exactly-once writes" in PROTOCOL.md.
//
// An ID is a serial number within a session. The map caches the response for each ID so that a retried write is not
// applied again. The cache must be bounded, so an ID carries two more fields:
//
//   - Lowest is the session's lowest outstanding serial. The map evicts the responses below it and rejects late
//     duplicates of those writes, so Lowest must never pass a write that may be retried.
//   - StartSeq is a position committed before the session started. It lets the map distinguish a new session from an
//     evicted one, whose writes would otherwise be applied twice.
//
// The source learns positions from write responses. Without a recent one, it starts a session with StartSeq 0. Every
// map rejects that and reports its position, and the write then moves to a session with a valid StartSeq.
//
// Sessions are per user. One outstanding write pins all later responses of its session in the cache, where they count
// against their user's quota, so a shared session would let one user exhaust the quotas of others.
//
// A response is acknowledged only by a later write in the same session, so sessions that were full are reused.
// Otherwise the map would cache all their responses for ten minutes, and many concurrent writes would soon exhaust the
// user's quota.
//
// A source and its pending IDs are safe for concurrent use.
type idSource struct {
	mu         sync.Mutex            // guards the fields below, and all sessions and pending IDs
	position   protocol.Seq          // from the last response; StartSeq of the next session
	positionAt time.Time             // when position was learned
	open       map[string][]*session // sessions that issue new IDs, by user; usually one
}

// session is a sequence of serial numbers. Its pending IDs keep it alive after the source retires it.
type session struct {
	id        kv.SessionID
	user      string
	startSeq  protocol.Seq
	lastUsed  time.Time // start of the session, or of its last successful write
	lowest    uint64    // lowest outstanding serial, or the next serial if there is none
	acked     uint64    // value of lowest when the latest ID was issued
	responded []bool    // responded[i] refers to serial lowest+i
}

func newIDSource() *idSource { return &idSource{open: map[string][]*session{}} }

// observePosition records a committed position as the StartSeq of later sessions. It accepts a lower position than before,
// because positions regress when acknowledged writes are lost, and the map rejects a StartSeq beyond its own position.
func (s *idSource) observePosition(seq protocol.Seq) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.position, s.positionAt = seq, time.Now()
}

// issue returns the ID for a new write. user may be empty.
func (s *idSource) issue(user string) *pendingID {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.issueLocked(user)
}

func (s *idSource) issueLocked(user string) *pendingID {
	now := time.Now()
	if now.Sub(s.positionAt) > staleAge {
		s.position = 0
	}
	isStale := func(old *session) bool { return now.Sub(old.lastUsed) > staleAge }
	var current *session // the usable session in which this write acknowledges the most responses
	for _, open := range s.open[user] {
		if !isStale(open) && len(open.responded) < maxSpan && (current == nil || open.unacked() > current.unacked()) {
			current = open
		}
	}
	if current == nil {
		for name := range s.open { // Sweep all users, because a removed user never writes again.
			s.retire(name, isStale)
		}
		current = &session{user: user, startSeq: s.position, lastUsed: now, lowest: 1}
		_, _ = rand.Read(current.id[:]) // Never returns an error: it crashes the process instead.
		s.open[user] = append(s.open[user], current)
	}
	current.acked = current.lowest
	serial := current.lowest + uint64(len(current.responded))
	current.responded = append(current.responded, false)
	return &pendingID{source: s, session: current, serial: serial}
}

// unacked returns the number of cached responses that the session's next write lets the map evict.
func (s *session) unacked() uint64 { return s.lowest - s.acked }

// retire stops issuing IDs from the user's sessions that match. s.mu must be held.
func (s *idSource) retire(user string, match func(*session) bool) {
	s.open[user] = slices.DeleteFunc(s.open[user], match)
	if len(s.open[user]) == 0 {
		delete(s.open, user)
	}
}

// pendingID reserves a serial for one write across all its attempts. It must be released by finish, finishApplied, abandon
// or reissue. The first such call determines whether the serial counts as completed.
type pendingID struct {
	source   *idSource
	session  *session
	serial   uint64
	released bool
}

// id returns the ID for the next attempt. Only Lowest varies between attempts.
func (p *pendingID) id() kv.ID {
	p.source.mu.Lock()
	defer p.source.mu.Unlock()
	return kv.ID{
		Session:  p.session.id,
		StartSeq: p.session.startSeq,
		Serial:   p.serial,
		Lowest:   min(p.session.lowest, p.serial),
	}
}

// finish releases the ID of a write that will not be retried. Later IDs let the map evict its response and reject
// any duplicate still in the network.
func (p *pendingID) finish() {
	p.source.mu.Lock()
	defer p.source.mu.Unlock()
	p.markResponded()
}

// finishApplied is like finish for a write that succeeded at seq, and also records that position as observePosition does.
// It timestamps the position with the write's start time to avoid a clock read.
func (p *pendingID) finishApplied(seq protocol.Seq, start time.Time) {
	p.source.mu.Lock()
	defer p.source.mu.Unlock()
	p.source.position, p.source.positionAt = seq, start
	p.session.lastUsed = start
	p.markResponded()
}

// abandon releases the ID of a write whose outcome is unknown. The caller may retry with the ID as an idempotency
// key, so the serial stays outstanding and the map caches its response for the life of the session. Later writes use a
// new session, because their responses could never be evicted from this one.
func (p *pendingID) abandon() {
	p.source.mu.Lock()
	defer p.source.mu.Unlock()
	if p.released {
		return
	}
	p.released = true
	p.retireSession()
}

// reissue releases the ID of a write whose session the map rejected, and returns an ID from another session. The
// caller must be certain that no attempt with the old ID was or will be applied, and must first pass the rejection's
// position to observePosition.
func (p *pendingID) reissue() *pendingID {
	p.source.mu.Lock()
	defer p.source.mu.Unlock()
	p.retireSession()
	p.markResponded()
	return p.source.issueLocked(p.session.user)
}

// markResponded releases the ID and advances the session's lowest outstanding serial. The source's mutex must be
// held.
func (p *pendingID) markResponded() {
	if p.released {
		return
	}
	p.released = true
	s := p.session
	s.responded[p.serial-s.lowest] = true
	n := 0
	for n < len(s.responded) && s.responded[n] {
		n++
	}
	s.lowest += uint64(n)
	s.responded = s.responded[n:]
}

// retireSession stops issuing IDs from this ID's session. The source's mutex must be held.
func (p *pendingID) retireSession() {
	p.source.retire(p.session.user, func(s *session) bool { return s == p.session })
}
