package rpc

import (
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
)

const (
	maxWrite  = 256 << 10 // bytes handed to the kernel at once
	maxBodies = 256 << 10 // bytes of bodies in a batch, so that small frames need not wait long
)

// outbox gathers the frames that go out on a connection. One goroutine, run,
// takes all there is as a batch and writes it; what comes meanwhile is the next
// batch.
//
// Waking run takes more CPU than a short write. So the goroutine that has a lone message writes
// it, as a batch of its own. It takes the place of run for that time: idle is false, so run is not
// woken, and other goroutines queue their frames and go on. It does not hold mu while it writes.
//
// A write cannot be interrupted without losing the connection, so a caller must not wait in one: its
// context could end. A caller therefore writes only into an empty socket. The answer to the last
// frame that was written proves that. The number of calls in flight does not, because pings, cancels
// and the rest of a refused call may be unread. A server has no such proof, and needs none: its
// worker has nothing else to do, and waits no longer than run would.
type outbox struct {
	net  net.Conn
	wake wake.Bell     // there is something to write
	shut chan struct{} // closed by close
	over chan struct{} // closed when run has returned
	// steps is odd while the kernel takes bytes, and changes whenever it has
	// taken some.
	steps atomic.Uint64

	mu      sync.Mutex // guards the fields below
	pending []byte     // whole frames of the next batch
	claimed int        // bytes of long frames that are, or will be, in pending
	turns   []*bulk    // bodies of which bytes may be sent, in turn
	taken   uint64     // batches taken to be written; the next is taken + 1
	reached int        // how far the kernel has taken the last of them, once it failed; -1: it did not
	size    int        // bytes of the last of them
	read    uint64     // batches that the peer has certainly read; only a client knows
	err     error      // of a write that run did not make
	idle    bool       // run waits for wake, and no other goroutine writes
	closing bool       // nothing is added any more
	dead    bool       // nothing is written any more
}

func newOutbox(c net.Conn) outbox {
	return outbox{net: c, reached: -1, wake: wake.NewBell(), shut: make(chan struct{}), over: make(chan struct{})}
}

// receipt tells where a frame was put.
type receipt struct {
	batch  uint64 // 0: nowhere yet
	at, to int    // where in the batch it begins and ends
}

// message is whole frames and what follows them. The outbox's mutex guards it
// once it is posted.
type message struct {
	sent receipt // of the frames
	body *bulk   // nil: nothing follows
}

// add queues whole frames.
func (o *outbox) add(frames []byte) {
	var m message
	o.post(&m, frames)
}

// post queues a message. It reports false if nothing is sent any more.
func (o *outbox) post(m *message, frames []byte) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.closing {
		return false
	}
	at := len(o.pending)
	o.pending = append(o.pending, frames...)
	m.sent = receipt{batch: o.taken + 1, at: at, to: len(o.pending)}
	if m.body != nil {
		o.queue(m.body)
	}
	o.ring()
	return true
}

// postCall is post for a lone call. The caller writes it if the socket is certainly empty.
func (o *outbox) postCall(m *message, frames []byte) bool {
	o.mu.Lock()
	mine := o.read == o.taken && o.takeAlone(m, frames)
	o.mu.Unlock()
	if !mine {
		return o.post(m, frames)
	}
	o.writeAlone(frames)
	return true
}

// addAnswer is add for a lone answer. It may wait for the peer, until the connection ends.
func (o *outbox) addAnswer(frames []byte) {
	o.mu.Lock()
	mine := o.takeAlone(new(message), frames)
	o.mu.Unlock()
	if !mine {
		o.add(frames)
		return
	}
	o.writeAlone(frames)
}

// takeAlone makes a short message the next batch, if nothing else is to be written. The caller
// must then call writeAlone. mu is held.
func (o *outbox) takeAlone(m *message, frames []byte) bool {
	if !o.idle || o.closing || m.body != nil || len(frames) > frame.NoWait {
		return false
	}
	o.idle = false
	o.taken++
	o.size = len(frames)
	m.sent = receipt{batch: o.taken, to: len(frames)}
	return true
}

// writeAlone writes the batch of takeAlone, and leaves the connection to run again.
func (o *outbox) writeAlone(frames []byte) {
	err := o.write(frames)
	o.mu.Lock()
	defer o.mu.Unlock()
	if err != nil {
		o.err, o.dead = err, true
		o.wake.Ring()
		return
	}
	o.idle = true
	o.ring()
}

// answered notes that the peer has answered a message, and so has read everything up to its end.
func (o *outbox) answered(m *message) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if m.body == nil && m.sent.batch == o.taken && m.sent.to == o.size {
		o.read = o.taken
	}
}

// claim tells whether so many bytes may be added at once. Else a peer that reads slowly would
// have many answers wait here.
func (o *outbox) claim(bytes int) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.claimed+bytes > keepBuffer {
		return false
	}
	o.claimed += bytes
	return true
}

// ring wakes run if it waits.
func (o *outbox) ring() {
	if o.idle && (len(o.pending) > 0 || len(o.turns) > 0 || o.closing) {
		o.idle = false
		o.wake.Ring()
	}
}

// retract takes a message back as far as it has not left: its frames become
// void, its body is dropped. It reports whether the peer was kept from
// receiving the whole message.
func (o *outbox) retract(m *message) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	kept := !o.whole(m)
	if m.sent.batch > o.taken {
		frame.Retype(o.pending[m.sent.at:], frameVoid)
	}
	if m.body != nil {
		o.forget(m.body)
	}
	return kept
}

// gone reports whether the whole message may have left.
func (o *outbox) gone(m *message) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.whole(m)
}

func (o *outbox) whole(m *message) bool {
	return o.left(m.sent) && (m.body == nil || o.left(m.body.end))
}

// left tells whether the whole frame may have been handed to the kernel.
func (o *outbox) left(r receipt) bool {
	if r.batch == o.taken && o.reached >= 0 {
		return r.to <= o.reached
	}
	return r.batch != 0 && r.batch <= o.taken
}

// close ends the outbox. What is queued is written first if flush, else never.
func (o *outbox) close(flush bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.closing {
		o.closing = true
		close(o.shut)
	}
	o.dead = o.dead || !flush
	for len(o.turns) > 0 {
		o.forget(o.turns[0])
	}
	o.ring()
}

// run writes until the outbox is closed or a write fails.
func (o *outbox) run() error {
	defer close(o.over)
	var batch []byte
	for {
		runtime.Gosched() // who is about to add something may do so: fewer writes, and no timer
		var more bool
		if batch, more = o.take(batch); !more {
			return o.err // no other goroutine writes any more
		}
		if len(batch) == 0 {
			<-o.wake
			continue
		}
		if err := o.write(batch); err != nil {
			return err
		}
	}
}

// write hands a batch to the kernel in pieces, so that the progress of a slow
// peer shows.
func (o *outbox) write(batch []byte) error {
	for at := 0; at < len(batch); {
		o.steps.Add(1)
		n, err := o.net.Write(batch[at:min(len(batch), at+maxWrite)])
		o.steps.Add(1)
		if at += n; err != nil {
			o.fail(at)
			return err
		}
	}
	return nil
}

// fail notes how far the kernel took the last batch.
func (o *outbox) fail(reached int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.reached = reached
}

// take takes the next batch and leaves the buffer of the last one in its place.
// An empty batch means that there is nothing to write; no more, that there never
// will be.
func (o *outbox) take(last []byte) (batch []byte, more bool) {
	if cap(last) > keepBuffer {
		last = nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.dead {
		return nil, false
	}
	if len(o.pending) == 0 && len(o.turns) == 0 {
		o.idle = true
		return last[:0], !o.closing
	}
	batch, o.pending, o.claimed = o.pending, last[:0], 0
	o.taken++
	batch = o.takeBodies(batch)
	o.size = len(batch)
	return batch, true
}

// bulk is a long body on its way out, in parts. The outbox's mutex guards it.
type bulk struct {
	number  uint64
	part    frame.Type    // of its parts
	last    frame.Type    // of the one that ends it
	data    []byte        // not yet sent
	queued  bool          // in turns
	dropped bool          // nothing of it is sent any more
	end     receipt       // of its last part
	taken   chan struct{} // closed when all is taken, or dropped; nil: nobody waits for that
}

// send sends data as the body, and waits until the outbox is done with it. It reports false if the body was dropped.
func (o *outbox) send(b *bulk, data []byte) bool {
	o.mu.Lock()
	if o.closing || b.dropped {
		o.mu.Unlock()
		return false
	}
	b.data, b.taken = data, make(chan struct{})
	o.queue(b)
	o.ring()
	o.mu.Unlock()
	<-b.taken
	o.mu.Lock()
	defer o.mu.Unlock()
	return !b.dropped
}

// drop ends a body unsent.
func (o *outbox) drop(b *bulk) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.forget(b)
}

func (o *outbox) forget(b *bulk) {
	if b.end.batch != 0 || b.dropped {
		return // what has its last part cannot be dropped
	}
	b.dropped = true
	if b.queued {
		b.queued = false
		o.turns = slices.DeleteFunc(o.turns, func(t *bulk) bool { return t == b })
	}
	b.finish()
}

// finish releases the data, and wakes the goroutine that waits for that.
func (b *bulk) finish() {
	b.data = nil
	if b.taken != nil {
		close(b.taken)
	}
}

// queue gives the body a turn.
func (o *outbox) queue(b *bulk) {
	b.queued = true
	o.turns = append(o.turns, b)
}

// takeBodies appends parts of the bodies whose turn it is.
func (o *outbox) takeBodies(batch []byte) []byte {
	limit := len(batch) + maxBodies
	for len(o.turns) > 0 && len(batch) < limit {
		b := o.turns[0]
		o.turns = slices.Delete(o.turns, 0, 1)
		b.queued = false
		n := min(len(b.data), maxPart)
		if n < len(b.data) {
			batch = appendPart(batch, b.part, b.number, b.data[:n])
			b.data = b.data[n:]
			o.queue(b)
			continue
		}
		b.end = receipt{batch: o.taken, at: len(batch), to: len(batch) + partHeader + n}
		batch = appendPart(batch, b.last, b.number, b.data)
		b.finish()
	}
	return batch
}
