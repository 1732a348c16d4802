package replica

import (
	"errors"
	"fmt"
	"net"
	"runtime"
	"slices"
	"sort"
	"sync/atomic"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
)

// This file has what a primary sends to its standbys: records, the commit seq, and confirms.
//
// Each connection has a sender goroutine, and no queue of frames. The connection only notes how far it has got, and
// gather computes from that what is missing. So a slow standby holds up no other one, and needs no memory of its own.
// Records come from memory if they are recent, and otherwise from the journal. The sender stops sending records while
// windowBytes are unacknowledged.
//
// A lone request spends more CPU on waking threads than on its work. Two shortcuts avoid such wake-ups.
//
// The first is the push: the goroutine that has new records or a new confirm writes them to the standbys itself. It
// must never wait for a socket. If the writer did, one frozen standby would stop all writes, and the primary's disk
// would look stuck to the monitors. A deadline does not help, because a write that times out breaks an encrypted
// connection. A bound on unacknowledged records does not either: confirms and commit frames fill a socket too, and
// its buffer may be small. So a push is short, and goes only into a socket that the standby's answers prove to be
// empty. Everything else is left to the sender.
//
// The second is the delayed commit: a new commit seq waits for the next records or confirm, for commitDelay at most.
// No read waits for that delay. A standby that needs the commit seq for a read sends a query. The query causes a
// confirm round, and gather puts the commit seq before the confirm. See pkg/protocol/DESIGN.md, section 4.
//
// Frames stay in order because only one goroutine at a time gathers and writes for a connection. The fields sending
// and pushing say which. They change under the core's lock, which is not held during the write.

// maxFrameBytes is the usual limit for the records of one frame.
const maxFrameBytes = 1 << 20

// outgoing is what is sent to a standby in one write.
type outgoing struct {
	records     []chunk
	journalFrom protocol.Seq // if not 0, the records must first be read from the journal, from this seq on
	trailer     []byte       // small frames that follow the records
	closeAfter  bool
	empty       bool // there is nothing to send
	caughtUp    bool // all records were sent
}

// runSender sends to one standby until the connection ends.
func (s *streams) runSender(c *standbyConn) {
	defer c.close()
	var buf []byte
	for {
		out := s.nextOutgoing(c)
		if out.empty {
			if out.caughtUp {
				buf = nil // Otherwise each stream that has once caught up would keep its largest frame.
			}
			select {
			case <-c.done:
				return
			case <-c.wake:
				// Let goroutines that are about to add records or begin a round run first, so that one write serves
				// them all. Without any, this takes no time.
				runtime.Gosched()
			case <-c.commitTimer.C:
			}
			continue
		}
		if out.journalFrom > 0 {
			var err error
			buf, err = s.readJournal(c, out.journalFrom, buf)
			if err != nil {
				s.opts.Log.Warn().Err(err).Str("standby", s.opts.NameOf(c.uuid)).
					Msg("failed to read journal for stream")
				return
			}
			out.records = []chunk{{data: buf}}
		}
		if err := s.write(c, out); err != nil || out.closeAfter {
			return
		}
	}
}

// nextOutgoing returns what the sender is to write now. Unless that is empty, the connection is the sender's until
// the next call.
func (s *streams) nextOutgoing(c *standbyConn) outgoing {
	core := s.core.lock()
	defer core.unlock()
	if c.pushing {
		c.senderWaiting = true
		return outgoing{empty: true}
	}
	out := s.gather(core, c)
	c.sending = !out.empty
	out.caughtUp = c.next > core.Last().Seq
	return out
}

// gather returns what a standby is missing, and notes it as sent. Records from the journal are noted later, by
// readJournal.
func (s *streams) gather(core *lockedCore, c *standbyConn) outgoing {
	if c.rejection != nil {
		return outgoing{trailer: c.rejection, closeAfter: true}
	}
	if s.epoch != c.epoch || c.needsSnapshot {
		return outgoing{empty: true}
	}
	var out outgoing
	if c.next <= core.Last().Seq && c.unackedBytes < c.window {
		switch chunks := s.recent.from(c.next); {
		case c.chained:
			// The records are only announced, but they count against the window as if they were sent.
			for _, ch := range chunks {
				c.markSent(core, ch.last, len(ch.data))
			}
			c.next = core.Last().Seq + 1 // The oldest of them may not be in memory.
			out.trailer = frame.AppendNumber(out.trailer, frameAnnounce, c.epoch, uint64(c.next-1))
		case chunks == nil:
			out.journalFrom = c.next
		default:
			out.records = upToBytes(chunks, c.limits.frameBytes)
			for _, ch := range out.records {
				c.markSent(core, ch.last, len(ch.data))
			}
		}
	}
	c.commitScheduled = false
	if commit := s.records.publishedSeq(core); commit > c.sentCommit {
		c.sentCommit = commit
		c.trailingCommits++
		out.trailer = frame.AppendNumber(out.trailer, frameCommit, c.epoch, uint64(commit))
	}
	if n := core.Primary().LatestRound(); n > c.sentConfirm && c.shouldSendConfirm(core) {
		c.sentConfirm, c.trailingCommits = n, 0
		out.trailer = frame.AppendNumber(out.trailer, frameConfirm, c.epoch, n)
	}
	hasRecords := out.records != nil || out.journalFrom > 0
	if hasRecords {
		c.trailingCommits = 0
	}
	out.empty = !hasRecords && out.trailer == nil
	return out
}

// shouldSendConfirm reports whether a new confirm is sent now, and if so starts the interval until the next one. To a
// passive follower a confirm only shows that the stream works, so most are left out. Records and the commit seq never
// wait for that.
func (c *standbyConn) shouldSendConfirm(core *lockedCore) bool {
	if !core.Primary().MaySkipRounds(c.uuid) {
		return true
	}
	now := time.Now()
	if now.Before(c.nextConfirmAt) {
		return false
	}
	c.nextConfirmAt = now.Add(c.limits.confirmInterval)
	return true
}

// markSent notes that the records up to last are on their way.
func (c *standbyConn) markSent(_ *lockedCore, last protocol.Seq, bytes int) {
	c.next = max(c.next, last+1) // More may have been acknowledged while the journal was read.
	c.unackedBytes += int64(bytes)
	c.unacked = append(c.unacked, inflightRange{last, int64(bytes)})
}

// upToBytes returns as many of the first chunks as fit into limit bytes, and at least one.
func upToBytes(chunks []chunk, limit int) []chunk {
	n, size := 1, len(chunks[0].data)
	for n < len(chunks) && size+len(chunks[n].data) <= limit {
		size += len(chunks[n].data)
		n++
	}
	return slices.Clone(chunks[:n]) // The caller uses them without the lock that guards the original.
}

// readJournal reads one frame of records for a standby that is too far behind for memory. After an error the stream
// must end. The next handshake then finds that the standby needs a snapshot.
func (s *streams) readJournal(c *standbyConn, from protocol.Seq, buf []byte) ([]byte, error) {
	limit := min(c.limits.frameBytes, int(s.records.published.memory.window(c.uuid)))
	buf, last, err := s.opts.Journal.Read(from, buf[:0], limit)
	if err != nil {
		s.records.reportCorruption(err)
		if !errors.Is(err, journal.ErrTrimmed) {
			core := s.core.lock()
			s.unreadableFrom = max(s.unreadableFrom, from)
			core.unlock()
		}
		return buf, fmt.Errorf("%w: standby needs a snapshot", err)
	}
	core := s.core.lock()
	c.markSent(core, last, len(buf))
	core.unlock()
	return buf, nil
}

// write writes out to the connection. The caller must not hold the core's lock.
func (s *streams) write(c *standbyConn, out outgoing) error {
	pieces := append(recordsFrame(c.epoch, out.records), out.trailer)
	n, err := s.opts.Siblings.write(chunkedDeadlineWriter{c.conn, c.limits.writeTimeout}, pieces)
	s.opts.Metrics.streamed.Add(float64(n))
	return err
}

// recordsFrame returns the header and the payload of a frame of records, as pieces. It returns nil without chunks.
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

// chunkedDeadlineWriter writes to a connection in parts, each with its own deadline. One deadline for the largest record would
// be too short on a slow link.
type chunkedDeadlineWriter struct {
	net.Conn
	timeout time.Duration
}

func (w chunkedDeadlineWriter) Write(b []byte) (n int, err error) {
	for len(b) > 0 && err == nil {
		err = w.SetWriteDeadline(time.Now().Add(w.timeout))
		if err != nil {
			break
		}
		var part int
		part, err = w.Conn.Write(b[:min(len(b), frame.Part)])
		n, b = n+part, b[part:]
	}
	return n, err
}

// add makes new records available to the senders. The caller must call push after it has released the lock.
func (s *streams) add(_ *lockedCore, c chunk) { s.recent.add(c) }

func (s *streams) wakeSenders(_ *lockedCore) {
	for _, c := range s.conns {
		c.wake.Notify()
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

// scheduleCommit has a new commit seq sent within commitDelay. A later commit does not postpone that time.
func (s *streams) scheduleCommit(core *lockedCore) {
	for _, c := range s.conns {
		switch {
		case !core.Primary().InMaximalSet(c.uuid):
			// This standby cannot end the delay. If the primary is alone, a query causes no confirm round.
			c.wake.Notify()
		case !c.commitScheduled:
			c.commitScheduled = true
			c.commitTimer.Reset(commitDelay)
		}
	}
}

// push has new records and confirms sent to all standbys. It writes them itself where that cannot block, and wakes
// the other senders. The caller must not hold the core's lock.
func (s *streams) push() {
	type pendingPush struct {
		conn *standbyConn
		out  outgoing
	}
	pushes := make([]pendingPush, 0, 2)
	core := s.core.lock()
	for _, c := range s.conns {
		if !s.canPush(core, c) {
			c.wake.Notify()
		} else if out := s.gather(core, c); !out.empty {
			c.pushing = true
			pushes = append(pushes, pendingPush{c, out})
		}
	}
	core.unlock()
	for _, p := range pushes {
		if err := s.write(p.conn, p.out); err != nil {
			p.conn.close() // The reader of the connection then ends the stream.
		}
		s.endPush(p.conn)
	}
}

// canPush reports whether the connection is free, and its socket certainly takes all that is missing without
// blocking.
func (s *streams) canPush(core *lockedCore, c *standbyConn) bool {
	if c.sending || c.pushing || c.rejection != nil || !c.isDrained(core) {
		return false
	}
	if c.next > core.Last().Seq {
		return true
	}
	chunks := s.recent.from(c.next)
	return len(chunks) == 1 && len(chunks[0].data) <= frame.NoWait
}

// isDrained reports whether the standby has read all that was sent, except for a commit frame or two.
func (c *standbyConn) isDrained(_ *lockedCore) bool {
	return !c.wasChained && len(c.unacked) == 0 && c.ackedConfirm == c.sentConfirm && c.trailingCommits <= 1
}

// endPush returns the connection to its sender.
func (s *streams) endPush(c *standbyConn) {
	core := s.core.lock()
	defer core.unlock()
	if c.senderWaiting {
		c.wake.Notify()
	}
	c.pushing, c.senderWaiting = false, false
}

// recordPool counts the recent records of all maps of a node. A busy map may use what the others leave.
type recordPool struct {
	limit    int64 // in bytes; 0 means none
	replicas *atomic.Int64
	bytes    atomic.Int64
}

// isOverQuota reports whether the pool is full, and a map that keeps so many bytes has more than its share.
func (p *recordPool) isOverQuota(kept int64) bool {
	return p != nil && p.limit > 0 && p.bytes.Load() > p.limit && kept*p.replicas.Load() > p.limit
}

// recentRecords keeps about recentBytes of the newest records, so that a standby that keeps up causes no read of the
// journal. It has no lock of its own.
type recentRecords struct {
	pool          *recordPool // may be nil
	chunks        []chunk
	ends          []int64 // the value of totalBytes after each chunk
	totalBytes    int64   // the size of all chunks that were ever added
	retainedBytes int64   // the size of chunks
}

func (r *recentRecords) add(c chunk) {
	r.totalBytes += int64(len(c.data))
	r.count(int64(len(c.data)))
	r.chunks = append(r.chunks, c)
	r.ends = append(r.ends, r.totalBytes)
	r.trim(1)
}

// shrink drops what the other maps need. Unlike add, it may drop the newest chunk.
func (r *recentRecords) shrink() { r.trim(0) }

// trim drops the oldest chunks while there are too many bytes, but leaves at least keep chunks.
func (r *recentRecords) trim(keep int) {
	for len(r.chunks) > keep && ((r.retainedBytes > recentBytes && len(r.chunks) > 1) || r.pool.isOverQuota(r.retainedBytes)) {
		r.count(-int64(len(r.chunks[0].data)))
		r.chunks[0] = chunk{}
		r.chunks, r.ends = r.chunks[1:], r.ends[1:]
	}
}

// clear drops all chunks.
func (r *recentRecords) clear() {
	r.count(-r.retainedBytes)
	*r = recentRecords{pool: r.pool}
}

func (r *recentRecords) count(bytes int64) {
	r.retainedBytes += bytes
	if r.pool != nil && bytes != 0 {
		r.pool.bytes.Add(bytes)
	}
}

// from returns chunks that begin with the record next, or nil if that record is not in memory. If next is inside a
// chunk, it returns only the rest of that chunk.
func (r *recentRecords) from(next protocol.Seq) []chunk {
	i := sort.Search(len(r.chunks), func(i int) bool { return r.chunks[i].last >= next })
	if i == len(r.chunks) || r.chunks[i].first > next {
		return nil
	}
	if r.chunks[i].first == next {
		return r.chunks[i:]
	}
	c, err := r.chunks[i].after(next - 1)
	if err != nil {
		return nil // In a standby's inbox, the records are not verified yet.
	}
	return []chunk{c}
}

// bytesAfter returns about how many bytes of records follow seq, in a journal that ends at last. If memory does not
// reach back to seq, it returns fallback.
func (r *recentRecords) bytesAfter(seq, last protocol.Seq, fallback int64) int64 {
	if seq >= last {
		return 0
	}
	for i, c := range slices.Backward(r.chunks) {
		if c.first <= seq+1 {
			start := r.ends[i] - int64(len(c.data))
			return r.totalBytes - start
		}
	}
	return fallback
}
