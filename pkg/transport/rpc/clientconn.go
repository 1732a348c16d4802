package rpc

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
)

// maxInlineCall is the estimated size in bytes up to which the body of a call is sent in its first frame. A longer body
// follows in parts.
const maxInlineCall = 16 << 10

// errDraining means that a connection takes no more calls. Nothing was sent, and the call may try another connection.
var errDraining = errors.New("connection is draining")

// clientConn is the client's end of a connection. [conn] explains the goroutines, the flow control and the locks.
//
// The caller's goroutine runs roundTrip: it registers the call, posts it, and waits. The reader collects the answer and
// wakes the caller. A caller that gives up only marks its call as abandoned. The call stays registered until its final
// frame arrives or the connection ends, because the server counts it for that long.
type clientConn struct {
	conn
	set       *connSet
	createdAt time.Time
	replaced  atomic.Bool // the set has replaced this connection, because it or another one was silent

	mu            sync.Mutex             // guards the fields below, and the state of every registered call
	calls         map[uint64]*clientCall // the calls in flight, by number
	lastNumber    uint64
	bytesInFlight int
	draining      bool          // no more calls are registered, and the connection ends with the last one
	capacityFreed chan struct{} // closed to wake the callers that wait for capacity; nil if there are none
}

func newClientConn(set *connSet, socket net.Conn, in *bufio.Reader) *clientConn {
	c := &clientConn{
		conn:      newConn(socket, in, set.ctx.Done()),
		set:       set,
		createdAt: time.Now(),
		calls:     map[uint64]*clientCall{},
	}
	c.onSilence = func() { set.replaceSilent(c) }
	return c
}

// run serves the connection until it ends, and then fails all calls in flight.
func (c *clientConn) run() {
	cause := c.serve(c.handleFrame)
	if c.replaced.Load() {
		cause = fmt.Errorf("%w: %w", ErrConnReplaced, cause)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.draining = true
	for _, call := range c.calls {
		c.unregister(call)
		unsent := !c.out.maybeSent(&call.message)
		call.fail(c.callError(unsent, cause))
	}
}

// roundTrip sends a call and waits for its answer. It returns errDraining if the connection takes no more calls.
func (c *clientConn) roundTrip(ctx context.Context, spec *callSpec) error {
	call := c.set.newCall()
	call.encode(ctx, spec)
	if call.size > MaxCall {
		err := fmt.Errorf("call too large: %d bytes, limit %d", call.size, MaxCall)
		return c.set.notSentError(err)
	}
	err := c.register(ctx, call)
	if errors.Is(err, errDraining) {
		return err
	}
	if err != nil {
		return c.set.notSentError(err)
	}
	call.seal()
	if !c.post(call) {
		return errDraining // The connection is ending, and run unregisters the call.
	}
	if err := c.await(ctx, call); err != nil {
		return err
	}
	if c.awaited.Load() == 0 {
		c.out.noteResponded(&call.message) // The next call may be a lone one.
	}
	if call.longSize > 0 {
		if err := spec.response.admitLong(ctx, call.longSize); err != nil {
			c.abandon(call)
			c.cancel(call)
			return c.set.quotaError(spec.writes, err)
		}
		if err := c.fetch(call); err != nil {
			return err
		}
		if err := c.await(ctx, call); err != nil {
			return err
		}
	}
	spec.response.text = call.text.String()
	c.set.recycle(call)
	return nil
}

// register gives a call its number. It waits until the call is within the limits of the connection.
func (c *clientConn) register(ctx context.Context, call *clientCall) error {
	for {
		capacityFreed, err := c.tryRegister(call)
		if capacityFreed == nil {
			return err
		}
		select {
		case <-capacityFreed:
		case <-c.ended:
			return errDraining
		case <-ctx.Done():
			return fmt.Errorf("%d requests are in flight on the connection: %w", c.inFlight.Load(), ctx.Err())
		}
	}
}

// tryRegister is register without the wait. If the connection is full, it returns a channel to wait for.
func (c *clientConn) tryRegister(call *clientCall) (capacityFreed <-chan struct{}, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.draining || c.hasEnded() {
		return nil, errDraining
	}
	if len(c.calls) >= MaxInFlight || c.bytesInFlight+call.size > MaxBytesInFlight {
		if call.clientClosed != nil {
			return nil, errPoolFull // The connection is shared, and the calls of other maps may never end.
		}
		if c.capacityFreed == nil {
			c.capacityFreed = make(chan struct{})
		}
		return c.capacityFreed, nil
	}
	c.lastNumber++
	call.number = c.lastNumber
	c.calls[call.number] = call
	c.bytesInFlight += call.size
	c.inFlight.Add(1)
	call.awaited = !call.longPoll
	if call.awaited {
		c.awaited.Add(1)
	}
	return nil, nil
}

// post hands a call to the outbox. It returns false if the outbox is closed.
func (c *clientConn) post(call *clientCall) bool {
	if c.awaited.Load() > 1 {
		return c.out.post(&call.message, call.frame) // Other callers are active, and may share the write.
	}
	return c.out.postDirect(&call.message, call.frame)
}

// await waits for the next outcome of a call. It returns nil if the answer is complete, or if a long one was announced.
// It cancels the call if ctx ends or the client is closed first.
func (c *clientConn) await(ctx context.Context, call *clientCall) (err error) {
	select {
	case err = <-call.outcome:
	case <-ctx.Done():
		if c.abandon(call) {
			return c.callError(c.cancel(call), ctx.Err())
		}
		err = <-call.outcome // The outcome came first.
	case <-call.clientClosed:
		if c.abandon(call) {
			return c.callError(c.cancel(call), ErrClosed)
		}
		err = <-call.outcome
	}
	if call.body != nil {
		c.out.dropBody(call.body) // The server can refuse a call before it has the whole body.
	}
	return err
}

// fetch requests the long answer that was announced. It returns the call's error if the call has ended meanwhile.
func (c *clientConn) fetch(call *clientCall) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if call.ended {
		return call.err
	}
	call.notified = false
	call.text.Grow(call.longSize)
	c.out.add(appendPart(nil, frameFetch, call.number, nil))
	return nil
}

// abandon makes the reader discard the answer to a call. It returns false, and does nothing, if the call has an outcome
// already.
func (c *clientConn) abandon(call *clientCall) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if call.notified {
		return false
	}
	call.abandoned = true
	return true
}

// cancel withholds what is not yet sent of a call, and asks the server to end the call. It returns true if the server
// will never have the whole call.
func (c *clientConn) cancel(call *clientCall) (unsent bool) {
	unsent = c.out.retract(&call.message)
	c.out.add(appendPart(nil, frameCancel, call.number, nil))
	return unsent
}

// callError wraps cause in ErrNotSent if the call is certainly not executed, and otherwise in ErrLost.
func (c *clientConn) callError(unsent bool, cause error) error {
	if unsent {
		return c.set.notSentError(cause)
	}
	return c.set.lostError(cause)
}

// handleFrame is the client's [frameHandler].
func (c *clientConn) handleFrame(t frame.Type, payload []byte) error {
	if t == frameGoAway {
		c.drain()
		return nil
	}
	number, payload, err := cutNumber(payload)
	if err != nil {
		return err
	}
	switch t {
	case frameLong:
		return c.handleLong(number, payload)
	case framePart, frameLast:
		return c.handlePart(number, payload, t == frameLast)
	case frameAbort:
		return c.handleFailure(number, false, errors.New("peer aborted the response: "+string(payload)))
	case frameReject:
		return c.handleFailure(number, true, errors.New("rejected: "+string(payload)))
	case frameNoMemory:
		return c.handleFailure(number, true, fmt.Errorf("%w: %s", ErrNoMemory, payload))
	}
	return protocolError(fmt.Sprintf("frame of type %d from a server", t))
}

// handleLong processes the announcement of a long answer. The caller is woken to charge it, because the reader
// must not wait for that.
func (c *clientConn) handleLong(number uint64, payload []byte) error {
	size, err := parseLongSize(payload)
	if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	call := c.calls[number]
	if call == nil || call.longSize > 0 {
		return protocolError("unsolicited response size")
	}
	call.longSize = size
	c.stopAwaiting(call)
	call.notify(nil)
	return nil
}

// handlePart processes a short answer, or a part of a long one.
func (c *clientConn) handlePart(number uint64, data []byte, last bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	call := c.calls[number]
	if call == nil || call.notified { // If notified is set, a long answer was announced and not yet fetched.
		return protocolError("unsolicited response part")
	}
	announced := call.longSize > 0
	if !call.abandoned && !announced && last {
		if err := call.response.admitShort(len(data)); err != nil {
			c.unregister(call)
			call.fail(c.set.quotaError(call.writes, err))
			return nil
		}
	}
	if !call.abandoned {
		call.text.Write(data)
		tooLong := announced && call.text.Len() > call.longSize
		tooShort := last && call.text.Len() < call.longSize
		if tooLong || tooShort || (!announced && !last) {
			return protocolError("long response does not match its announced size")
		}
	}
	if last {
		c.unregister(call)
		call.notify(nil) // This must come last, because the caller may recycle the call at once.
	}
	return nil
}

// handleFailure processes a final frame without an answer. refused means that the server has not executed the call.
func (c *clientConn) handleFailure(number uint64, rejected bool, cause error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	call := c.calls[number]
	if call == nil {
		return protocolError("final frame for a call that is not in flight")
	}
	c.unregister(call)
	call.fail(c.callError(rejected, cause))
	return nil
}

// drain takes the connection out of use. It ends as soon as no call is in flight.
func (c *clientConn) drain() {
	c.set.vacate(c)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.draining = true
	c.wakeWaiters()
	c.endIfDrained()
}

// unregister stops counting a call against the limits of the connection. mu must be held.
func (c *clientConn) unregister(call *clientCall) {
	c.stopAwaiting(call)
	call.ended = true
	delete(c.calls, call.number)
	c.bytesInFlight -= call.size
	c.inFlight.Add(-1)
	c.wakeWaiters()
	c.endIfDrained()
}

// stopAwaiting records that the answer to a call has begun, or will never come. mu must be held.
func (c *clientConn) stopAwaiting(call *clientCall) {
	if call.awaited {
		call.awaited = false
		c.awaited.Add(-1)
	}
}

// wakeWaiters makes the callers that wait in register try again. mu must be held.
func (c *clientConn) wakeWaiters() {
	if c.capacityFreed != nil {
		close(c.capacityFreed)
		c.capacityFreed = nil
	}
}

// endIfDrained ends a draining connection that has no call in flight. mu must be held.
func (c *clientConn) endIfDrained() {
	if c.draining && len(c.calls) == 0 {
		c.end(errDraining)
	}
}

// clientCall is a call and its answer, at the client. It belongs to the caller until it is registered.
type clientCall struct {
	message // guarded by the outbox's mutex once it is posted

	number       uint64
	frame        []byte          // the frameCall
	headEnd      int             // the offset in frame at which the head ends
	size         int             // bytes of frame and of a long body
	longPoll     bool            // see callSpec
	writes       bool            // see callSpec
	clientClosed <-chan struct{} // see callSpec
	// response is charged by the reader if it is short, and so only while the caller waits for the outcome.
	response *response

	// outcome wakes the caller. It receives one value for a short answer or a failure. A long answer has two: one for
	// the announcement, and one after the fetch. The capacity is 1, so the reader never blocks.
	outcome chan error

	// The connection's mutex guards these fields while the call is registered.
	text      strings.Builder // of the answer
	longSize  int             // the announced size of a long answer; 0 if none was announced
	err       error           // why the call ended without its answer
	awaited   bool            // the call is counted in conn.awaited
	ended     bool            // the final frame has arrived, or the connection has ended
	notified  bool            // a value was sent on outcome; fetch resets this
	abandoned bool            // the caller no longer waits
}

// encode builds the frame of the call, except for what seal fills in.
func (c *clientCall) encode(ctx context.Context, spec *callSpec) {
	c.longPoll, c.writes, c.clientClosed, c.response = spec.longPoll, spec.writes, spec.clientClosed, spec.response
	head := callHead{method: spec.method, forward: spec.forward, user: access.UserOf(ctx)}
	if deadline, ok := ctx.Deadline(); ok {
		head.timeout = min(max(time.Until(deadline), time.Microsecond), maxTimeout)
	}
	if spec.size > maxInlineCall {
		body := spec.appendBody(make([]byte, 0, spec.size))
		head.length = len(body)
		c.body = &longBody{partType: frameMore, lastType: frameMore, data: body}
		c.frame = appendCallHead(beginCallFrame(c.frame[:0]), head)
		c.headEnd = len(c.frame)
		c.size = c.headEnd + len(body)
		return
	}
	// The head has the length of the body, so its own size is not known before the body is encoded. To do without a
	// second buffer, the body is encoded behind the longest possible head, and then moved down.
	c.frame = beginCallFrame(c.frame[:0])
	scratch := len(c.frame) + maxHead
	if cap(c.frame) < scratch {
		c.frame = append(make([]byte, 0, scratch+spec.size), c.frame...)
	}
	body := spec.appendBody(c.frame[:scratch])[scratch:]
	head.length = len(body)
	c.frame = appendCallHead(c.frame, head)
	c.headEnd = len(c.frame)
	c.frame = append(c.frame, body...)
	c.size = len(c.frame)
}

// seal completes the frame, once the call has its number.
func (c *clientCall) seal() {
	sealCallFrame(c.frame, frameCall, c.number, c.headEnd)
	if c.body != nil {
		c.body.number = c.number
	}
}

// fail ends the call with an error. The connection's mutex must be held.
func (c *clientCall) fail(err error) {
	c.err = err
	c.notify(err)
}

// notify wakes the caller, unless it has left or has been woken already. The connection's mutex must be held.
func (c *clientCall) notify(err error) {
	if c.abandoned || c.notified {
		return
	}
	c.notified = true
	c.outcome <- err
}
