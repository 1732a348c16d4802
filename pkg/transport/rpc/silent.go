package rpc

import (
	"slices"
	"time"
)

// One request may hold up all others on its connection: its packets are lost because they are too
// large for the way, or a firewall has forgotten the connection. So a client whose peer answers no
// ping asks on a new connection. If that is answered, all further requests go there. What is under
// way stays on the old one: sent again at once, it would hold up the new one, too. For a while, large
// calls and small ones then have connections of their own.

const (
	// questionPause is the least time between two questions on new connections.
	questionPause = time.Second
	// needlessPause is the same after a question about a peer that was only slow.
	needlessPause = 10 * time.Second
	// apartFor is how long large calls are kept apart from small ones after a connection was silent.
	apartFor = time.Minute
	// smallCall is the most bytes of a small call. With what belongs to it, it fits into one packet on
	// any usual path.
	smallCall = 1 << 10
)

// isSilent tells whether nothing has arrived since a ping was left without an answer.
func (c *conn) isSilent() bool { return c.silentAt.Load() == c.heard.Load()+1 }

// doubt asks the peer of a silent connection on a new one, unless a new one is being made.
func (l *link) doubt(silent *clientConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var place *slot
	for i := range l.slots {
		s := &l.slots[i]
		if s.dialing != nil {
			return
		}
		if s.conn == silent {
			place = s
		}
	}
	if place == nil || l.closed || time.Now().Before(l.nextQuestion) {
		return
	}
	l.nextQuestion = time.Now().Add(questionPause)
	l.dial(place)
}

func (l *link) isApart() bool { return !l.apart.IsZero() && time.Now().Before(l.apart) }

// slotsFor returns the places of the connections for a call with so many bytes. mu is held.
func (l *link) slotsFor(size int) []slot {
	switch {
	case len(l.slots) == 1 || !l.isApart():
		return l.slots
	case size > smallCall:
		return l.slots[1:]
	}
	return l.slots[:1]
}

// place takes in the outcome of a dial. It returns the connections that are to begin no more calls.
func (l *link) place(s *slot, conn *clientConn, err error) (leaving []*clientConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	silent := slices.ContainsFunc(l.slots, func(s slot) bool { return s.conn != nil && s.conn.isSilent() })
	s.dialing = nil
	switch {
	case err != nil:
		s.failed = time.Now()
		return nil
	case silent:
		known := l.isApart() // else those that are idle may be silent, too
		l.apart = time.Now().Add(apartFor)
		for i := range l.slots {
			if old := l.slots[i].conn; old != nil && (!known || old.isSilent() || s == &l.slots[i]) {
				old.passed.Store(true)
				leaving = append(leaving, old)
				l.slots[i].conn = nil
			}
		}
	case s.conn != nil && !s.conn.over():
		l.nextQuestion = time.Now().Add(needlessPause)
		return []*clientConn{conn}
	}
	s.conn = conn
	return leaving
}
