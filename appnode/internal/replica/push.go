package replica

import (
	"time"

	"understudy.example/pkg/transport/frame"
)

// A lone request spends more CPU on waking threads than on its work. Two things here spare wakings.
//
// The goroutine that has new records or a new confirm writes them to the standbys itself: it pushes
// them. It must never wait for a socket. If the writer did, one frozen standby would stop all writes, and
// the primary's disk would look stuck to the monitors. A deadline does not help, because a write that
// times out breaks an encrypted connection. A bound on unacknowledged records does not either: confirms
// and commit frames fill a socket too, and its buffer may be small. So a push is short, and goes only into a
// socket that the standby's answers prove to be empty. Everything else is left to the sender.
//
// One goroutine at a time gathers and writes for a connection, so frames stay in order. The fields sending
// and pushing say which. They change under the lock of the core, which is not held during the write.
//
// A new commit seq waits for the next records or confirm, and for commitDelay at most. No read waits
// for that delay. A standby that needs the commit seq for a read sends a query. The query causes a confirm
// round, and gather puts the commit seq before the confirm. See section 4 of pkg/protocol/DESIGN.md.

// commitDelay is how long a new commit seq waits for records or a confirm that take it along.
const commitDelay = 5 * time.Millisecond

// push has new records and confirms sent to all standbys. It does not wait for any of them.
func (s *streams) push() {
	type turn struct {
		to  *peerConn
		out outgoing
	}
	turns := make([]turn, 0, 2)
	core := s.core.lock()
	for _, c := range s.conns {
		if !s.mayPush(core, c) {
			c.wake.Ring()
		} else if out := s.gather(core, c); !out.nothing {
			c.pushing = true
			turns = append(turns, turn{c, out})
		}
	}
	core.unlock()
	for _, t := range turns {
		if err := s.write(t.to, t.out); err != nil {
			t.to.close() // the reader of the connection then ends the stream
		}
		s.endPush(t.to)
	}
}

// mayPush reports whether the socket certainly takes all that is to be sent, without waiting.
func (s *streams) mayPush(core *locked, c *peerConn) bool {
	if c.sending || c.pushing || c.refusal != nil || !c.isDrained(core) {
		return false
	}
	if c.next > core.Last().Seq {
		return true
	}
	chunks := s.recent.from(c.next)
	return len(chunks) == 1 && len(chunks[0].data) <= frame.NoWait
}

// isDrained reports whether the standby has read all that was sent, except for a commit frame or two.
func (c *peerConn) isDrained(_ *locked) bool {
	return !c.wasChained && len(c.sent) == 0 && c.confirmed == c.confirm && c.loneCommits <= 1
}

// endPush leaves the connection to its sender again.
func (s *streams) endPush(c *peerConn) {
	core := s.core.lock()
	defer core.unlock()
	if c.senderWaits {
		c.wake.Ring()
	}
	c.pushing, c.senderWaits = false, false
}

// ringSoon has a new commit seq sent within commitDelay. A later one does not move that time.
func (s *streams) ringSoon(core *locked) {
	for _, c := range s.conns {
		switch {
		case !core.Primary().InView(c.uuid): // its query causes no confirm round if the primary is alone
			c.wake.Ring()
		case !c.commitWaits:
			c.commitWaits = true
			c.commitDue.Reset(commitDelay)
		}
	}
}
