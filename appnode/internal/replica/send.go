package replica

import (
	"errors"
	"fmt"
	"net"
	"runtime"
	"slices"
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

// upToBytes returns the first chunks: as many as have so many bytes together, and at least one.
func upToBytes(chunks []chunk, limit int) []chunk {
	n, size := 1, len(chunks[0].data)
	for n < len(chunks) && size+len(chunks[n].data) <= limit {
		size += len(chunks[n].data)
		n++
	}
	return slices.Clone(chunks[:n]) // memory goes on without the lock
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

// count notes that records up to last are on their way.
func (c *peerConn) count(_ *locked, last protocol.Seq, bytes int) {
	c.next = max(c.next, last+1) // more may have been acknowledged while the journal was read
	c.inFlight += int64(bytes)
	c.sent = append(c.sent, sentRun{last, int64(bytes)})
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

// write sends everything.
func (s *streams) write(c *peerConn, out outgoing) error {
	pieces := append(recordsFrame(c.epoch, out.records), out.numbers)
	n, err := s.opts.Siblings.write(inParts{c.conn, c.pace.send}, pieces)
	s.opts.Metrics.streamed.Add(float64(n))
	return err
}
