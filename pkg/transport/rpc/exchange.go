package rpc

import (
	"context"
	"strings"
	"time"

	"understudy.example/pkg/transport/access"
)

// exchange is a call and its answer, at the client. Until it is in the connection's table
// it belongs to who makes it; from then on the connection's mutex guards it, but for its
// message, which the outbox guards.
type exchange struct {
	message
	number  uint64
	frame   []byte // with which the call begins
	head    int    // where its head ends
	held    int    // bytes of the whole call
	patient bool   // the answer may take long

	left <-chan struct{} // as in the call

	answer    strings.Builder
	size      int        // of a long answer; 0: it is none
	err       error      // why it ended without its answer
	waits     bool       // nothing has come of the answer, and it should have
	ended     bool       // by its final frame, or with the connection
	told      bool       // there is an outcome: the answer, the size of a long one, or err
	abandoned bool       // nobody waits for it
	done      chan error // capacity 1: told, with err
}

// blank returns an exchange to be filled in.
func (l *link) blank() *exchange {
	x, ok := l.exchanges.Get().(*exchange)
	if !ok {
		return &exchange{done: make(chan error, 1)}
	}
	*x = exchange{done: x.done, frame: x.frame}
	return x
}

// reuse keeps an exchange that nobody refers to.
func (l *link) reuse(x *exchange) {
	x.answer, x.body = strings.Builder{}, nil
	if cap(x.frame) <= 2*maxInline {
		l.exchanges.Put(x)
	}
}

// write begins the message. Its number is not known yet.
func (x *exchange) write(ctx context.Context, q *call) {
	x.patient, x.left = q.patient, q.left
	h := callHead{method: q.method, forward: q.forward, user: access.UserOf(ctx)}
	if deadline, ok := ctx.Deadline(); ok {
		h.within = min(max(time.Until(deadline), time.Microsecond), maxWithin)
	}
	if q.size > maxInline {
		text := q.append(make([]byte, 0, q.size))
		h.length = len(text)
		x.body = &bulk{part: frameMore, last: frameMore, data: text}
		x.frame = appendCallHead(begin(x.frame[:0]), h)
		x.head = len(x.frame)
		x.held = x.head + len(text)
		return
	}
	// The length comes before a message that is not written yet: it is written where it
	// would begin behind the longest head, and then moved.
	x.frame = begin(x.frame[:0])
	at := len(x.frame) + maxHead
	if cap(x.frame) < at {
		x.frame = append(make([]byte, 0, at+q.size), x.frame...)
	}
	text := q.append(x.frame[:at])[at:]
	h.length = len(text)
	x.frame = appendCallHead(x.frame, h)
	x.head = len(x.frame)
	x.frame = append(x.frame, text...)
	x.held = len(x.frame)
}

// seal puts the number into the message.
func (x *exchange) seal() {
	seal(x.frame, frameCall, x.number, x.head)
	if x.body != nil {
		x.body.number = x.number
	}
}

// fail ends an exchange without its answer.
func (x *exchange) fail(err error) {
	x.err = err
	x.tell(err)
}

// tell wakes who waits for the outcome.
func (x *exchange) tell(err error) {
	if x.abandoned || x.told {
		return
	}
	x.told = true
	x.done <- err
}
