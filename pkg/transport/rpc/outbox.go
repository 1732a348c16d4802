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

// These are sizes in bytes.
const (
	// maxWrite is the most that one write hands to the socket. The keeper sees progress only between two writes.
	maxWrite = 256 << 10
	// maxBatchParts is about how much of long bodies one batch takes. Short frames wait for at most that much.
	maxBatchParts = 256 << 10
	// maxReserved bounds the answers of medium size in the next batch. See [outbox.reserve].
	maxReserved = 1 << 20
	// maxOwnBatch is the capacity up to which a connection keeps the buffer of a batch. A larger one, up to maxKeptBatch,
	// is reused only for large batches, and is collected if there are none.
	maxOwnBatch, maxKeptBatch = 32 << 10, 1 << 20
	// maxUncharged is how much of frames without a charge a server queues before it stops reading.
	maxUncharged = 16 << 10
)

// maxKeptCharges is the capacity up to which a list of charges is reused.
const maxKeptCharges = 256

// outbox queues the frames that are to be sent on a connection. The writer (run) takes all that is queued as one
// batch, and writes it. What is queued meanwhile becomes the next batch. So many calls share a system call under load,
// without a timer. Long bodies are cut into parts and take turns, so a short call never waits for a long one to end.
//
// The outbox numbers its batches, and records where in them each message is. So it knows whether a call that fails
// may have reached the peer completely. That is the difference between [ErrNotSent] and [ErrLost].
//
// The lone write. Waking the writer takes more CPU than a short write. So a goroutine that has the only message to
// send writes it itself, as a batch of its own. The invariant is that at most one goroutine writes at a time. A
// goroutine may begin a lone write only while idle is true, and sets idle to false. Until it has finished, the writer
// is not woken, and other goroutines queue their frames and go on.
//
// Why not every lone message? A blocked write cannot be interrupted without losing the connection, and a caller must
// return when its context ends. So a caller writes only if the write cannot block: the message has at most
// [frame.NoWait] bytes, and the socket is empty. An answer to the last frame that was written proves that the socket
// is empty. The absence of calls in flight does not: pings, cancellations and the rest of a refused call may be
// unread. A server has no such proof, and needs none. Its worker has nothing else to do, and waits no longer than the
// writer would.
//
// Memory. At a server, the final frame of a call brings the call's charge, which is released when the frame was written.
// Pongs and refusals have no charge, because they must be sent also while the account is full. They are bounded for
// each connection instead: see [outbox.awaitCapacity].
//
// Locks. All methods may be called concurrently. mu is never held during a write, and no other mutex of this package
// is taken while it is held.
type outbox struct {
	socket  net.Conn
	wake    wake.Notifier // wakes the writer
	stopped chan struct{} // closed when the writer has exited
	// progress is incremented before and after each write. If it stays at the same odd number, a write is blocked.
	progress atomic.Uint64
	// uncharged counts the bytes that add has queued for the next batch. It is written with mu held.
	uncharged    atomic.Int64
	batchTaken   wake.Notifier // wakes the goroutine in awaitCapacity
	largeBuffers sync.Pool     // of *[]byte; see maxOwnBatch

	mu       sync.Mutex  // guards the fields below, and every message and longBody that was posted
	pending  []byte      // whole frames for the next batch
	reserved int         // bytes that reserve has granted since the writer took the last batch
	bodies   []*longBody // that have parts to send, in the order of their turns

	charges      []quota.Charge // of the frames in pending
	batchCharges []quota.Charge // of the batch that is being written; only the writer uses this field

	lastBatch uint64 // number of the last batch that was taken to be written; the first is 1
	lastSize  int    // bytes of that batch
	failedAt  int    // bytes of that batch that the socket took before a write failed; -1 if no write has failed
	peerRead  uint64 // number of the last batch that the peer has certainly read; only a client learns it

	directErr error // the error of a lone write, which the writer returns as its own
	idle      bool  // the writer sleeps, and no lone write is in progress
	closed    bool  // no more frames are accepted
	aborted   bool  // no more batches are written
}

// message is whole frames, and the long body that may follow them.
type message struct {
	frames span
	body   *longBody // nil if nothing follows
}

// span is the position of frames in a batch.
type span struct {
	batch      uint64 // 0 if the frames are in no batch yet
	start, end int    // offsets in the batch
}

// longBody is the body of a call, or an answer, that is sent in parts.
type longBody struct {
	number   uint64     // of the call
	partType frame.Type // of all frames but the last
	lastType frame.Type
	data     []byte // what is in no batch yet
	queued   bool   // the body is in outbox.bodies
	dropped  bool   // the rest is never sent
	lastPart span
	charge   *quota.Charge // goes to the outbox with the last part; nil at a client
	// released is closed when the outbox no longer refers to data. It is nil if no goroutine waits for that.
	released chan struct{}
}

func newOutbox(socket net.Conn) outbox {
	return outbox{
		socket: socket, failedAt: -1, wake: wake.NewNotifier(), batchTaken: wake.NewNotifier(), stopped: make(chan struct{}),
	}
}

// add queues a copy of whole frames, unless the outbox is closed. It does not block.
func (o *outbox) add(frames []byte) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.postLocked(new(message), frames) {
		o.uncharged.Add(int64(len(frames)))
	}
}

// addCharged is add for the final frame of a call. It takes over all that charge holds.
func (o *outbox) addCharged(frames []byte, charge *quota.Charge) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.postLocked(new(message), frames) {
		charge.Release()
		return
	}
	o.takeCharge(charge)
}

// takeCharge empties a charge, and holds its amounts until the next batch was written. mu must be held.
func (o *outbox) takeCharge(charge *quota.Charge) {
	o.charges = append(o.charges, *charge)
	*charge = charge.Account().Charge()
}

// releaseAll releases charges, and returns an empty slice for further ones.
func releaseAll(charges []quota.Charge) []quota.Charge {
	for i := range charges {
		charges[i].Release()
	}
	if cap(charges) > maxKeptCharges {
		return nil
	}
	return charges[:0]
}

// awaitCapacity waits while too many frames without a charge are queued, or until the writer has exited. Only a server's
// reader calls it. So a client that sends and does not read makes nothing grow, and the keeper disconnects it.
func (o *outbox) awaitCapacity() {
	for o.uncharged.Load() > maxUncharged {
		select {
		case <-o.batchTaken:
		case <-o.stopped:
			return
		}
	}
}

// post is like add, but also queues m's body, and records the position of the frames in m. It returns false if the
// outbox is closed.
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

// bufferFor returns the buffer to which n more bytes of a batch are appended. That is a large one with the contents of
// batch, if batch outgrows the connection's own.
func (o *outbox) bufferFor(batch []byte, n int) []byte {
	if cap(batch) <= maxOwnBatch && len(batch)+n > maxOwnBatch {
		if large, ok := o.largeBuffers.Get().(*[]byte); ok {
			return append((*large)[:0], batch...)
		}
	}
	return batch
}

// reserve reports whether an answer of so many bytes may be queued without being announced first. Without this limit,
// the large answers of one caller would pile up here, and the small ones of others would wait behind them.
func (o *outbox) reserve(bytes int) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.reserved+bytes > maxReserved {
		return false
	}
	o.reserved += bytes
	return true
}

// wakeWriter wakes the writer if it sleeps and has something to do. mu must be held.
func (o *outbox) wakeWriter() {
	if o.idle && (len(o.pending) > 0 || len(o.bodies) > 0 || o.closed) {
		o.idle = false
		o.wake.Notify()
	}
}

// close makes the outbox refuse further frames, and drops the long bodies. The queued frames are still written if flush
// is true.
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

// run is the writer's loop. It returns when the outbox is closed, or when a write has failed.
func (o *outbox) run() error {
	defer close(o.stopped)
	defer o.discard()
	var batch []byte
	for {
		runtime.Gosched() // Goroutines that are about to queue a frame get it into this batch.
		var open bool
		batch, open = o.nextBatch(batch)
		if !open {
			return o.directErr // No lone write can be in progress or begin, so mu is not needed.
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

// discard closes the outbox when the writer exits, and releases the charges of the frames that were not written.
func (o *outbox) discard() {
	o.close(false)
	o.mu.Lock()
	defer o.mu.Unlock()
	o.charges = releaseAll(o.charges)
}

// nextBatch takes the next batch, and reuses the buffer of the previous one for pending. If the batch is empty, the
// writer must sleep. If open is false, it must exit.
func (o *outbox) nextBatch(previous []byte) (batch []byte, open bool) {
	if cap(previous) > maxOwnBatch {
		if cap(previous) <= maxKeptBatch {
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
		o.batchTaken.Notify()
	}
	return batch, true
}

// write writes the batch that was taken last. mu must not be held.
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

// postDirect is post for a call that no other call is likely to join. If the write cannot block, the calling
// goroutine makes it.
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

// addDirect is addCharged for an answer that no other answer is likely to join. It may block until the peer reads or
// the connection ends.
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

// beginDirectWrite makes a short message the next batch, if nothing else is being written or queued. If it returns true,
// the caller must call finishDirectWrite. mu must be held.
func (o *outbox) beginDirectWrite(m *message, frames []byte) bool {
	if !o.idle || o.closed || m.body != nil || len(frames) > frame.NoWait {
		return false
	}
	o.idle = false
	o.lastBatch++
	o.lastSize = len(frames)
	m.frames = span{batch: o.lastBatch, end: len(frames)}
	return true
}

// finishDirectWrite writes the batch of beginDirectWrite, and hands the socket back to the writer. After an error the
// writer wakes up only to return it, which ends the connection.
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

// noteResponded records that the peer has answered m, and so has read everything up to m's end. If nothing was written
// after m, the socket is empty.
func (o *outbox) noteResponded(m *message) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if m.body == nil && m.frames.batch == o.lastBatch && m.frames.end == o.lastSize {
		o.peerRead = o.lastBatch
	}
}

// retract withholds as much of a call as is in no batch yet. It returns true if the peer will never have the whole
// call. A queued frameCall is not removed, but becomes a frameVoid: the positions of later frames stay valid, and the
// server still ends the call's number with a final frame.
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

// maybeSent reports whether the peer may receive all of m, or may have received it.
func (o *outbox) maybeSent(m *message) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.maybeSentLocked(m)
}

func (o *outbox) maybeSentLocked(m *message) bool {
	return o.maybeWritten(m.frames) && (m.body == nil || o.maybeWritten(m.body.lastPart))
}

// maybeWritten reports whether the socket may have taken all of s. A batch counts as written as soon as it is taken,
// unless its write has failed before the end of s. mu must be held.
func (o *outbox) maybeWritten(s span) bool {
	if s.batch == o.lastBatch && o.failedAt >= 0 {
		return s.end <= o.failedAt
	}
	return s.batch != 0 && s.batch <= o.lastBatch
}

// sendBody sends data as the body b, and waits until the outbox no longer refers to data. It returns false if the body
// was dropped before its last part.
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

// queueBody gives b a turn after all other bodies. mu must be held.
func (o *outbox) queueBody(b *longBody) {
	b.queued = true
	o.bodies = append(o.bodies, b)
}

// appendParts appends parts of the queued bodies to a batch, one part of each in turn. mu must be held.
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
			o.takeCharge(b.charge)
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

// release lets go of the data, and wakes the goroutine that waits in sendBody.
func (l *longBody) release() {
	l.data = nil
	if l.released != nil {
		close(l.released)
	}
}
