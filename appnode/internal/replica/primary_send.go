package replica

import (
	"errors"
	"fmt"
	"net"
	"runtime"
	"slices"
	"sort"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
)

// sendBytes bounds the records of one frame that are taken from memory.
const sendBytes = 1 << 20

// outgoing is what one turn of a sender puts on the wire.
type outgoing struct {
	records []chunk
	from    protocol.Seq // where the journal is to be read; 0: not
	numbers []byte       // small frames that follow the records
	last    bool         // close afterwards
	nothing bool
}

// send feeds one standby: from memory near the tail, from the journal further
// back. A full window or an empty tail waits for a notice.
func (s *streams) send(c *peerConn) {
	defer c.close()
	var buf []byte
	for {
		out := s.nextTurn(c)
		if out.nothing {
			select {
			case <-c.done:
				return
			case <-c.wake:
				// Goroutines that are about to write or read go first: one frame then
				// serves them all. Where there are none, this takes no time.
				runtime.Gosched()
			case <-c.commitDue.C:
			}
			continue
		}
		if out.from > 0 {
			var err error
			if buf, err = s.readBack(c, out.from, buf); err != nil {
				s.opts.Log.Warn().Err(err).Str("standby", s.opts.NameOf(c.uuid)).Msg("stream cannot go on from the journal")
				return
			}
			out.records = []chunk{{data: buf}}
		}
		if err := s.write(c, out); err != nil || out.last {
			return
		}
	}
}

// nextTurn returns what the sender is to write now.
func (s *streams) nextTurn(c *peerConn) outgoing {
	core := s.core.lock()
	defer core.unlock()
	if c.pushing {
		c.senderWaits = true
		return outgoing{nothing: true}
	}
	out := s.gather(core, c)
	c.sending = !out.nothing
	return out
}

// gather decides what is to be sent next, and counts it as sent.
func (s *streams) gather(core *locked, c *peerConn) outgoing {
	if c.refusal != nil {
		return outgoing{numbers: c.refusal, last: true}
	}
	if s.epoch != c.epoch || c.snapshot {
		return outgoing{nothing: true}
	}
	var out outgoing
	if c.next <= core.Last().Seq && c.inFlight < windowBytes {
		switch chunks := s.recent.from(c.next); {
		case c.chained:
			for _, ch := range chunks {
				c.count(core, ch.last, len(ch.data))
			}
			c.next = core.Last().Seq + 1 // memory may not reach back to all of them
			out.numbers = frame.AppendNumber(out.numbers, frameNamed, c.epoch, uint64(c.next-1))
		case chunks == nil:
			out.from = c.next
		default:
			out.records = upToBytes(chunks, c.pace.frameBytes)
			for _, ch := range out.records {
				c.count(core, ch.last, len(ch.data))
			}
		}
	}
	c.commitWaits = false
	if commit := s.records.shown(core); commit > c.committed {
		c.committed = commit
		c.loneCommits++
		out.numbers = frame.AppendNumber(out.numbers, frameCommit, c.epoch, uint64(commit))
	}
	if n := core.Primary().ConfirmNumber(); n > c.confirm {
		c.confirm, c.loneCommits = n, 0
		out.numbers = frame.AppendNumber(out.numbers, frameConfirm, c.epoch, n)
	}
	hasRecords := out.records != nil || out.from > 0
	if hasRecords {
		c.loneCommits = 0
	}
	out.nothing = !hasRecords && out.numbers == nil
	return out
}

// count notes that records up to last are on their way.
func (c *peerConn) count(_ *locked, last protocol.Seq, bytes int) {
	c.next = max(c.next, last+1) // more may have been acknowledged while the journal was read
	c.inFlight += int64(bytes)
	c.sent = append(c.sent, sentRun{last, int64(bytes)})
}

// upToBytes returns the first chunks: as many as have so many bytes together, and at least one.
func upToBytes(chunks []chunk, limit int) []chunk {
	n, size := 1, len(chunks[0].data)
	for n < len(chunks) && size+len(chunks[n].data) <= limit {
		size += len(chunks[n].data)
		n++
	}
	return slices.Clone(chunks[:n]) // memory goes on without the lock
}

// readBack reads records for a standby that memory does not reach back to.
func (s *streams) readBack(c *peerConn, from protocol.Seq, buf []byte) ([]byte, error) {
	buf, last, err := s.opts.Journal.Read(from, buf[:0], c.pace.frameBytes)
	if err != nil {
		if !errors.Is(err, journal.ErrTrimmed) {
			core := s.core.lock()
			s.unread = max(s.unread, from)
			core.unlock()
		}
		return buf, fmt.Errorf("%w: it needs a snapshot now", err)
	}
	core := s.core.lock()
	c.count(core, last, len(buf))
	core.unlock()
	return buf, nil
}

// write sends everything.
func (s *streams) write(c *peerConn, out outgoing) error {
	pieces := append(recordsFrame(c.epoch, out.records), out.numbers)
	n, err := s.opts.Siblings.write(inParts{c.conn, c.pace.send}, pieces)
	s.opts.Metrics.streamed.Add(float64(n))
	return err
}

// recordsFrame returns the pieces of a frame of records, none if there are none.
func recordsFrame(epoch protocol.Epoch, chunks []chunk) [][]byte {
	if len(chunks) == 0 {
		return nil
	}
	pieces, size := make([][]byte, 1, len(chunks)+2), 0
	for _, c := range chunks {
		pieces = append(pieces, c.data)
		size += len(c.data)
	}
	pieces[0] = frame.AppendHeader(make([]byte, 0, frame.HeaderSize), frameRecords, epoch, size)
	return pieces
}

// inParts writes to a connection in parts. Each has its own time: a slow link takes longer for the largest records.
type inParts struct {
	net.Conn
	each time.Duration
}

func (c inParts) Write(b []byte) (n int, err error) {
	for len(b) > 0 && err == nil {
		if err = c.SetWriteDeadline(time.Now().Add(c.each)); err != nil {
			break
		}
		var part int
		part, err = c.Conn.Write(b[:min(len(b), frame.Part)])
		n, b = n+part, b[part:]
	}
	return n, err
}

// add keeps new records for the standbys. The caller must call push afterwards.
func (s *streams) add(_ *locked, c chunk) { s.recent.add(c) }

// ring wakes all senders.
func (s *streams) ring(_ *locked) {
	for _, c := range s.conns {
		c.wake.Ring()
	}
}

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

// recent is the newest records, shared by all streams, so that a standby near
// the tail is fed from memory. Its owner guards it.
type recent struct {
	chunks []chunk
	ends   []int64 // bytes appended in this epoch up to the end of each chunk
	total  int64   // bytes appended in this epoch
	held   int64
}

func (q *recent) add(c chunk) {
	q.total += int64(len(c.data))
	q.held += int64(len(c.data))
	q.chunks = append(q.chunks, c)
	q.ends = append(q.ends, q.total)
	for q.held > recentBytes && len(q.chunks) > 1 {
		q.held -= int64(len(q.chunks[0].data))
		q.chunks[0] = chunk{}
		q.chunks, q.ends = q.chunks[1:], q.ends[1:]
	}
}

// from returns the chunks from next on, nil if memory does not reach back so
// far. The first is cut to begin with next.
func (q *recent) from(next protocol.Seq) []chunk {
	i := sort.Search(len(q.chunks), func(i int) bool { return q.chunks[i].last >= next })
	if i == len(q.chunks) || q.chunks[i].first > next {
		return nil
	}
	if q.chunks[i].first == next {
		return q.chunks[i:]
	}
	c, err := q.chunks[i].after(next - 1)
	if err != nil {
		return nil // a relay's bytes may be anything
	}
	return []chunk{c}
}

// behind returns how many bytes were appended after seq, as far as memory
// tells; far is returned where it does not.
func (q *recent) behind(seq, last protocol.Seq, far int64) int64 {
	if seq >= last {
		return 0
	}
	for i, c := range slices.Backward(q.chunks) {
		if c.first <= seq+1 {
			start := q.ends[i] - int64(len(c.data))
			return q.total - start
		}
	}
	return far
}
