package rpc

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
)

// errMoved tells that a connection takes no more requests: another must be
// asked for.
var errMoved = errors.New("the connection takes no more requests")

// clientConn is the client's end of a connection.
type clientConn struct {
	conn
	client *link
	made   time.Time
	passed atomic.Bool // others are in use because it, or one beside it, was silent

	mu        sync.Mutex           // guards the fields below, and every exchange
	exchanges map[uint64]*exchange // without a final frame
	newest    uint64               // number given
	held      int                  // bytes of the calls
	leaving   bool                 // begins no more
	room      chan struct{}        // closed when an exchange has ended; nil: nobody waits
}

// run carries exchanges until the connection ends, and then tells them all.
func (c *clientConn) run() {
	cause := c.serve(c.take)
	if c.passed.Load() {
		cause = fmt.Errorf("%w: %w", ErrLeft, cause)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leaving = true
	for _, x := range c.exchanges {
		c.settle(x)
		x.fail(c.broken(!c.out.gone(&x.message), cause))
	}
}

// do carries one call.
func (c *clientConn) do(ctx context.Context, q *call) (reply, error) {
	x := c.client.blank()
	if x.write(ctx, q); x.held > MaxMessage {
		return reply{}, c.client.notSent(fmt.Errorf("the call has %d bytes: at most %d can be sent", x.held, MaxMessage))
	}
	err := c.enter(ctx, x)
	if errors.Is(err, errMoved) {
		return reply{}, err
	}
	if err != nil {
		return reply{}, c.client.notSent(err)
	}
	x.seal()
	if !c.post(x) {
		return reply{}, errMoved // and run ends the exchange
	}
	if err := c.await(ctx, x); err != nil {
		return reply{}, err
	}
	if c.waiting.Load() == 0 {
		c.out.answered(&x.message)
	}
	var res reply
	if x.size > 0 {
		res.memory = c.client.options.Budget.Memory()
		if err := res.memory.Acquire(ctx, int64(x.size)); err != nil {
			c.abandon(x)
			c.takeBack(x)
			return reply{}, fmt.Errorf("%w from %s: %w", ErrLost, c.client.options.Address, err)
		}
		err := c.fetch(x)
		if err == nil {
			err = c.await(ctx, x)
		}
		if err != nil {
			c.client.giveBack(&res)
			return reply{}, err
		}
	}
	res.text = x.answer.String()
	c.client.reuse(x)
	return res, nil
}

// post sends a call. It reports false if nothing is sent any more.
func (c *clientConn) post(x *exchange) bool {
	if c.waiting.Load() > 1 {
		return c.out.post(&x.message, x.frame) // other calls may share the write
	}
	return c.out.postCall(&x.message, x.frame)
}

// await waits until there is an outcome, and returns the error if it is one.
func (c *clientConn) await(ctx context.Context, x *exchange) (err error) {
	select {
	case err = <-x.done:
	case <-ctx.Done():
		if c.abandon(x) {
			return c.broken(c.takeBack(x), ctx.Err())
		}
		err = <-x.done // the answer was quicker
	case <-x.left:
		if c.abandon(x) {
			return c.broken(c.takeBack(x), ErrClosed)
		}
		err = <-x.done
	}
	if x.body != nil {
		c.out.drop(x.body) // an answer need not wait for the whole call
	}
	return err
}

// fetch requests a long answer. It returns an error if the exchange has ended meanwhile.
func (c *clientConn) fetch(x *exchange) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if x.ended {
		return x.err
	}
	x.told = false
	x.answer.Grow(x.size)
	c.out.add(appendPart(nil, frameFetch, x.number, nil))
	return nil
}

// enter gives the exchange a number as soon as the bounds allow it.
func (c *clientConn) enter(ctx context.Context, x *exchange) error {
	for {
		room, err := c.tryEnter(x)
		if room == nil {
			return err
		}
		select {
		case <-room:
		case <-c.ended:
			return errMoved
		case <-ctx.Done():
			return fmt.Errorf("%d requests are in flight on the connection: %w", c.inFlight.Load(), ctx.Err())
		}
	}
}

// tryEnter returns what to wait for if there is no room.
func (c *clientConn) tryEnter(x *exchange) (room <-chan struct{}, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.leaving || c.over() {
		return nil, errMoved
	}
	if len(c.exchanges) >= MaxInFlight || c.held+x.held > MaxHeld {
		if x.left != nil {
			return nil, errNoRoom // the calls of other maps may never end
		}
		if c.room == nil {
			c.room = make(chan struct{})
		}
		return c.room, nil
	}
	c.newest++
	x.number = c.newest
	c.exchanges[x.number] = x
	c.held += x.held
	c.inFlight.Add(1)
	if x.waits = !x.patient; x.waits {
		c.waiting.Add(1)
	}
	return nil, nil
}

// begun notes that something of an answer has come, or will not. mu is held.
func (c *clientConn) begun(x *exchange) {
	if x.waits {
		x.waits = false
		c.waiting.Add(-1)
	}
}

// settle ends an exchange: its number is free. mu is held.
func (c *clientConn) settle(x *exchange) {
	c.begun(x)
	x.ended = true
	delete(c.exchanges, x.number)
	c.held -= x.held
	c.inFlight.Add(-1)
	c.callIn()
	c.endUnused()
}

// callIn has those who wait for room look again. mu is held.
func (c *clientConn) callIn() {
	if c.room != nil {
		close(c.room)
		c.room = nil
	}
}

// abandon leaves an exchange to its end, unless it has an outcome.
func (c *clientConn) abandon(x *exchange) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if x.told {
		return false
	}
	x.abandoned = true
	return true
}

// takeBack keeps what it can of an abandoned request from the server, tells the
// server to end the rest, and reports whether it kept enough.
func (c *clientConn) takeBack(x *exchange) (kept bool) {
	kept = c.out.retract(&x.message)
	c.out.add(appendPart(nil, frameCancel, x.number, nil))
	return kept
}

// broken says what a failure means for a request.
func (c *clientConn) broken(kept bool, cause error) error {
	if kept {
		return c.client.notSent(cause)
	}
	return fmt.Errorf("%w from %s: %w", ErrLost, c.client.options.Address, cause)
}

// take takes a frame of the server.
func (c *clientConn) take(t frame.Type, payload []byte) error {
	if t == frameLeave {
		c.leave()
		return nil
	}
	number, payload, err := cutNumber(payload)
	if err != nil {
		return err
	}
	switch t {
	case frameLong:
		return c.takeSize(number, payload)
	case framePart, frameLast:
		return c.takePart(number, payload, t == frameLast)
	case frameAbort:
		return c.takeEnd(number, false, errors.New("the other side broke the answer off: "+string(payload)))
	case frameRefuse:
		return c.takeEnd(number, true, errors.New("refused: "+string(payload)))
	case frameFull:
		return c.takeEnd(number, true, fmt.Errorf("%w: %s", ErrFull, payload))
	}
	return violation(fmt.Sprintf("frame of type %d from a server", t))
}

// leave takes the connection out of use. It ends with what is in flight.
func (c *clientConn) leave() {
	c.client.vacate(c)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leaving = true
	c.callIn()
	c.endUnused()
}

// endUnused ends a connection that takes no more calls and has none. mu is held.
func (c *clientConn) endUnused() {
	if c.leaving && len(c.exchanges) == 0 {
		c.end(errMoved)
	}
}

// takeSize takes the size of a long answer.
func (c *clientConn) takeSize(number uint64, payload []byte) error {
	size, err := sizeOf(payload)
	if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	x := c.exchanges[number]
	if x == nil || x.size > 0 {
		return violation("the size of an answer that was not requested")
	}
	x.size = size
	c.begun(x)
	x.tell(nil)
	return nil
}

// takePart takes an answer, or a part of a long one.
func (c *clientConn) takePart(number uint64, data []byte, last bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	x := c.exchanges[number]
	if x == nil || x.told { // a long answer has to be fetched
		return violation("a part of an answer that was not requested")
	}
	if !x.abandoned {
		x.answer.Write(data)
	}
	if have := x.answer.Len(); !x.abandoned && (have > x.size && x.size > 0 || last && have < x.size || !last && x.size == 0) {
		return violation("a long answer that has not the size that was announced")
	}
	if last {
		c.settle(x)
		x.tell(nil) // as the last thing: who waits may use the exchange again
	}
	return nil
}

// takeEnd takes a final frame that is no answer.
func (c *clientConn) takeEnd(number uint64, unread bool, why error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	x := c.exchanges[number]
	if x == nil {
		return violation("an end of a request that is not in flight")
	}
	c.settle(x)
	x.fail(c.broken(unread, why))
	return nil
}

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
