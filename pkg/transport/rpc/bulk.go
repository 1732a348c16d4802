package rpc

import (
	"slices"

	"understudy.example/pkg/transport/frame"
)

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
