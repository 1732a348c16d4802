package rpc

import (
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
)

// Size limits, in bytes.
const (
	// maxWrite limits a single socket write, because the keepalive loop observes progress only between writes.
	maxWrite = 256 << 10
	// maxBatchParts approximately limits the long-body data in one batch, and thus how long short frames wait.
	maxBatchParts = 256 << 10
	// maxReserved limits the medium-sized responses in the next batch. See [outbox.reserve].
	maxReserved = 1 << 20
	// maxRetainedBatch is the largest batch buffer that a connection retains. Larger buffers, up to maxPooledBatch, are pooled
	// for large batches and are garbage collected when unused.
	maxRetainedBatch, maxPooledBatch = 32 << 10, 1 << 20
	// maxUncharged limits the uncharged frames that a server queues before it stops reading.
	maxUncharged = 16 << 10
)

// maxRetainedCharges is the largest capacity at which a slice of charges is reused.
const maxRetainedCharges = 256

// outbox queues a connection's outgoing frames. The writer (run) dequeues everything pending as one batch and writes
// it, while newly queued frames accumulate for the next batch. Under load, many calls therefore share one system call,
// without a timer. Long bodies are split into parts and sent round-robin, so a short call never waits for a long one to
// complete.
//
// The outbox numbers its batches and records each message's position in them. This tells it whether a failed call may
// have reached the peer in full, which distinguishes [ErrLost] from [ErrNotSent].
//
// Direct writes. Waking the writer costs more CPU than a short write, so a goroutine with the only pending message
// writes it directly, as its own batch. The invariant is that at most one goroutine writes at a time. A direct write
// may start only while idle is true, and clears idle. Until it finishes, the writer is not woken, and other goroutines
// queue their frames without blocking.
//
// Not every such message qualifies. A blocked write cannot be interrupted without losing the connection, yet a caller
// must return when its context is done. A caller therefore writes directly only if the write cannot block: the message
// is at most [frame.MaxNonBlocking] bytes and the socket buffer is empty. A response to the last frame written proves
// the latter. Having no calls in flight does not, because pings, cancellations and the remainder of a rejected
// call may be unread. A server has no such proof and needs none, because its worker has nothing else to do and blocks
// no longer than the writer would.
//
// Memory. On the server, a call's final frame carries the call's charge, which is released once the frame is written.
// Pongs and rejections are uncharged, because they must be sent even when the quota is exhausted. They are bounded per
// connection instead; see [outbox.awaitCapacity].
//
// Locking. An outbox is safe for concurrent use. mu is never held during a write, and no other mutex in this package is
// acquired while it is held.
type outbox struct {
	socket  net.Conn
	wake    wake.Notifier // wakes the writer
	stopped chan struct{} // closed when the writer has exited
	// progress is incremented before and after each write, so an unchanging odd value indicates a blocked write.
	progress atomic.Uint64
	// uncharged counts the bytes queued by add for the next batch. It is modified only with mu held.
	uncharged     atomic.Int64
	batchDequeued wake.Notifier // wakes the goroutine in awaitCapacity
	largeBuffers  sync.Pool     // of *[]byte; see maxRetainedBatch

	mu       sync.Mutex  // guards the fields below, and every posted message and longBody
	pending  []byte      // complete frames for the next batch
	reserved int         // bytes granted by reserve since the last batch was dequeued
	bodies   []*longBody // bodies with unsent parts, in round-robin order

	charges      []quota.Charge // for the frames in pending
	batchCharges []quota.Charge // for the batch being written; used only by the writer

	lastBatch uint64 // number of the last dequeued batch, starting at 1
	lastSize  int    // size of that batch in bytes
	failedAt  int    // bytes of that batch written before a write failed; -1 if none has
	peerRead  uint64 // last batch the peer is known to have read; client only

	directErr error // error from a direct write, to be returned by the writer
	idle      bool  // the writer is asleep and no direct write is in progress
	closed    bool  // no more frames are accepted
	aborted   bool  // no more batches are written
}

// message is a run of complete frames, optionally followed by a long body.
type message struct {
	frames span
	body   *longBody // may be nil
}

// span locates frames within a batch.
type span struct {
	batch      uint64 // 0 if not yet assigned to a batch
	start, end int    // offsets in the batch
}

// longBody is a call body or response that is sent in parts.
type longBody struct {
	number   uint64     // call number
	partType frame.Type // type of all frames but the last
	lastType frame.Type
	data     []byte // remainder not yet added to a batch
	queued   bool   // the body is in outbox.bodies
	dropped  bool   // the remainder will never be sent
	lastPart span
	charge   *quota.Charge // transferred to the outbox with the last part; nil on the client
	// released is closed when the outbox no longer references data. It is nil if no goroutine is waiting.
	released chan struct{}
}

func newOutbox(socket net.Conn) outbox {
	return outbox{
		socket: socket, failedAt: -1, wake: wake.NewNotifier(), batchDequeued: wake.NewNotifier(), stopped: make(chan struct{}),
	}
}

// add queues a copy of complete frames, unless the outbox is closed. It does not block.
func (o *outbox) add(frames []byte) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.postLocked(new(message), frames) {
		o.uncharged.Add(int64(len(frames)))
	}
}

// addCharged is like add, for a call's final frame. It takes ownership of the amounts in charge.
func (o *outbox) addCharged(frames []byte, charge *quota.Charge) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.postLocked(new(message), frames) {
		charge.Release()
		return
	}
	o.retainCharge(charge)
}

// retainCharge empties charge and retains its amounts until the next batch has been written. mu must be held.
func (o *outbox) retainCharge(charge *quota.Charge) {
	o.charges = append(o.charges, *charge)
	*charge = charge.Account().Charge()
}

// releaseAll releases charges and returns an empty slice for reuse.
func releaseAll(charges []quota.Charge) []quota.Charge {
	for i := range charges {
		charges[i].Release()
	}
	if cap(charges) > maxRetainedCharges {
		return nil
	}
	return charges[:0]
}

// awaitCapacity blocks while too many uncharged frames are queued, or until the writer exits. Only a server's reader
// calls it. This backpressure prevents a client that sends without reading from growing the queue, and the keepalive
// loop then disconnects that client.
func (o *outbox) awaitCapacity() {
	for o.uncharged.Load() > maxUncharged {
		select {
		case <-o.batchDequeued:
		case <-o.stopped:
			return
		}
	}
}

// post is like add, but also queues m's body and records the frames' position in m. It returns false if the outbox is
// closed.
func (o *outbox) post(m *message, frames []byte) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.postLocked(m, frames)
}

func (o *outbox) postLocked(m *message, frames []byte) bool {
	if o.closed {
		return false
	}
	start := len(o.pending)
	o.pending = append(o.bufferFor(o.pending, len(frames)), frames...)
	m.frames = span{batch: o.lastBatch + 1, start: start, end: len(o.pending)}
	if m.body != nil {
		o.queueBody(m.body)
	}
	o.wakeWriter()
	return true
}

// bufferFor returns a buffer for appending n more bytes to batch. If the batch would outgrow the connection's own
// buffer, it is copied to a pooled large one.
func (o *outbox) bufferFor(batch []byte, n int) []byte {
	if cap(batch) <= maxRetainedBatch && len(batch)+n > maxRetainedBatch {
		if large, ok := o.largeBuffers.Get().(*[]byte); ok {
			return append((*large)[:0], batch...)
		}
	}
	return batch
}

// reserve reports whether a response of the given size may be queued without being announced first. Without this limit,
// one caller's large responses would accumulate and delay the small responses of others.
func (o *outbox) reserve(bytes int) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.reserved+bytes > maxReserved {
		return false
	}
	o.reserved += bytes
	return true
}

// wakeWriter wakes the writer if it is asleep and has work to do. mu must be held.
func (o *outbox) wakeWriter() {
	if o.idle && (len(o.pending) > 0 || len(o.bodies) > 0 || o.closed) {
		o.idle = false
		o.wake.Notify()
	}
}

// close rejects further frames and drops all long bodies. If flush is true, queued frames are still written.
func (o *outbox) close(flush bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closed = true
	o.aborted = o.aborted || !flush
	for len(o.bodies) > 0 {
		o.dropBodyLocked(o.bodies[0])
	}
	o.wakeWriter()
}

// run is the writer loop. It returns when the outbox is closed or a write fails.
func (o *outbox) run() error {
	defer close(o.stopped)
	defer o.discard()
	var batch []byte
	for {
		runtime.Gosched() // Let runnable goroutines add their frames to this batch.
		var open bool
		batch, open = o.nextBatch(batch)
		if !open {
			return o.directErr // No direct write is in progress or can start, so mu is not needed.
		}
		if len(batch) == 0 {
			<-o.wake
			continue
		}
		err := o.write(batch)
		o.batchCharges = releaseAll(o.batchCharges)
		if err != nil {
			return err
		}
	}
}

// discard closes the outbox when the writer exits, and releases the charges of unwritten frames.
func (o *outbox) discard() {
	o.close(false)
	o.mu.Lock()
	defer o.mu.Unlock()
	o.charges = releaseAll(o.charges)
}

// nextBatch dequeues the next batch, reusing the previous batch's buffer for pending. The writer must sleep if the
// batch is empty, and exit if open is false.
func (o *outbox) nextBatch(previous []byte) (batch []byte, open bool) {
	if cap(previous) > maxRetainedBatch {
		if cap(previous) <= maxPooledBatch {
			o.largeBuffers.Put(new(previous))
		}
		previous = nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.aborted {
		return nil, false
	}
	if len(o.pending) == 0 && len(o.bodies) == 0 {
		o.idle = true
		return previous[:0], !o.closed
	}
	batch, o.pending = o.pending, previous[:0]
	o.reserved = 0
	o.lastBatch++
	batch = o.appendParts(batch)
	o.lastSize = len(batch)
	o.charges, o.batchCharges = o.batchCharges, o.charges
	if o.uncharged.Swap(0) > maxUncharged {
		o.batchDequeued.Notify()
	}
	return batch, true
}

// write writes the most recently dequeued batch. mu must not be held.
func (o *outbox) write(batch []byte) error {
	for written := 0; written < len(batch); {
		o.progress.Add(1)
		n, err := o.socket.Write(batch[written:min(len(batch), written+maxWrite)])
		o.progress.Add(1)
		written += n
		if err != nil {
			o.mu.Lock()
			o.failedAt = written
			o.mu.Unlock()
			return err
		}
	}
	return nil
}

// postDirect is like post, for a call that is unlikely to be batched with others. If the write cannot block, the
// calling goroutine performs it.
func (o *outbox) postDirect(m *message, frames []byte) bool {
	o.mu.Lock()
	socketIsEmpty := o.peerRead == o.lastBatch
	direct := socketIsEmpty && o.beginDirectWrite(m, frames)
	o.mu.Unlock()
	if !direct {
		return o.post(m, frames)
	}
	o.finishDirectWrite(frames)
	return true
}

// addDirect is like addCharged, for a response that is unlikely to be batched with others. It may block until the peer
// reads or the connection closes.
func (o *outbox) addDirect(frames []byte, charge *quota.Charge) {
	o.mu.Lock()
	direct := o.beginDirectWrite(new(message), frames)
	o.mu.Unlock()
	if !direct {
		o.addCharged(frames, charge)
		return
	}
	o.finishDirectWrite(frames)
	charge.Release()
}

// beginDirectWrite claims the next batch for a short message, provided nothing else is queued or being written. If it
// returns true, the caller must call finishDirectWrite. mu must be held.
func (o *outbox) beginDirectWrite(m *message, frames []byte) bool {
	if !o.idle || o.closed || m.body != nil || len(frames) > frame.MaxNonBlocking {
		return false
	}
	o.idle = false
	o.lastBatch++
	o.lastSize = len(frames)
	m.frames = span{batch: o.lastBatch, end: len(frames)}
	return true
}

// finishDirectWrite writes the batch claimed by beginDirectWrite and returns the socket to the writer. On error, it
// wakes the writer, which returns the error and thereby closes the connection.
func (o *outbox) finishDirectWrite(frames []byte) {
	err := o.write(frames)
	o.mu.Lock()
	defer o.mu.Unlock()
	if err != nil {
		o.directErr, o.aborted = err, true
		o.wake.Notify()
		return
	}
	o.idle = true
	o.wakeWriter()
}

// markResponded records that the peer has responded to m, and has therefore read everything up to the end of m. If
// nothing was written after m, the socket buffer is empty.
func (o *outbox) markResponded(m *message) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if m.body == nil && m.frames.batch == o.lastBatch && m.frames.end == o.lastSize {
		o.peerRead = o.lastBatch
	}
}

// retract withdraws the parts of a call that have not been dequeued, and reports whether the peer is guaranteed never
// to receive the complete call. A queued frameCall is converted to a frameVoid rather than removed, so that the offsets
// of later frames remain valid and the server still sends a final frame for the call number.
func (o *outbox) retract(m *message) (unsent bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	unsent = !o.maybeSentLocked(m)
	if m.frames.batch > o.lastBatch {
		frame.Retype(o.pending[m.frames.start:], frameVoid)
	}
	if m.body != nil {
		o.dropBodyLocked(m.body)
	}
	return unsent
}

// maybeSent reports whether the peer may have received, or may yet receive, all of m.
func (o *outbox) maybeSent(m *message) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.maybeSentLocked(m)
}

func (o *outbox) maybeSentLocked(m *message) bool {
	return o.maybeWritten(m.frames) && (m.body == nil || o.maybeWritten(m.body.lastPart))
}

// maybeWritten reports whether all of s may have been written to the socket. A batch counts as written once it is
// dequeued, unless its write failed before the end of s. mu must be held.
func (o *outbox) maybeWritten(s span) bool {
	if s.batch == o.lastBatch && o.failedAt >= 0 {
		return s.end <= o.failedAt
	}
	return s.batch != 0 && s.batch <= o.lastBatch
}

// sendBody sends data as the body b, and blocks until the outbox no longer references data. It returns false if the
// body was dropped before its last part.
func (o *outbox) sendBody(b *longBody, data []byte) bool {
	o.mu.Lock()
	if o.closed || b.dropped {
		o.mu.Unlock()
		return false
	}
	b.data, b.released = data, make(chan struct{})
	o.queueBody(b)
	o.wakeWriter()
	o.mu.Unlock()

	<-b.released
	o.mu.Lock()
	defer o.mu.Unlock()
	return !b.dropped
}

// queueBody appends b to the round-robin queue. mu must be held.
func (o *outbox) queueBody(b *longBody) {
	b.queued = true
	o.bodies = append(o.bodies, b)
}

// appendParts appends parts of the queued bodies to batch in round-robin order. mu must be held.
func (o *outbox) appendParts(batch []byte) []byte {
	limit := len(batch) + maxBatchParts
	for len(o.bodies) > 0 && len(batch) < limit {
		b := o.bodies[0]
		o.bodies = slices.Delete(o.bodies, 0, 1)
		b.queued = false
		n := min(len(b.data), maxPart)
		batch = o.bufferFor(batch, partHeader+n)
		if n < len(b.data) {
			batch = appendPart(batch, b.partType, b.number, b.data[:n])
			b.data = b.data[n:]
			o.queueBody(b)
			continue
		}
		b.lastPart = span{batch: o.lastBatch, start: len(batch), end: len(batch) + partHeader + n}
		batch = appendPart(batch, b.lastType, b.number, b.data)
		if b.charge != nil {
			o.retainCharge(b.charge)
		}
		b.release()
	}
	return batch
}

// dropBody stops sending b. It has no effect once the last part of b is in a batch.
func (o *outbox) dropBody(b *longBody) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.dropBodyLocked(b)
}

func (o *outbox) dropBodyLocked(b *longBody) {
	if b.lastPart.batch != 0 || b.dropped {
		return
	}
	b.dropped = true
	if b.queued {
		b.queued = false
		o.bodies = slices.DeleteFunc(o.bodies, func(other *longBody) bool { return other == b })
	}
	b.release()
}

// release drops the reference to the data and wakes the goroutine blocked in sendBody.
func (l *longBody) release() {
	l.data = nil
	if l.released != nil {
		close(l.released)
	}
}
