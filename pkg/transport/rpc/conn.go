package rpc

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/secure"
)

// Liveness timeouts are measured in ticks, so each may expire up to one tick early or late.
const (
	tick              = 500 * time.Millisecond
	pingTicks         = 2  // With calls in flight, ping the peer after about 1 s without a frame.
	unresponsiveTicks = 6  // With calls in flight, disconnect after 3 s without a frame.
	stuckTicks        = 10 // Disconnect when a single write has been blocked for 5 s.
)

// byeTimeout is the write timeout for sending a frameBye.
const byeTimeout = time.Second

var (
	errUnresponsive = errors.New("peer unresponsive for 3s")
	errStuck        = errors.New("write to peer blocked for 5s")
	errPeerClosed   = errors.New("the peer closed the connection")
)

// protocolError describes a protocol violation by the peer.
type protocolError string

// Error implements error.
func (p protocolError) Error() string { return "protocol violation by peer: " + string(p) }

// byeError is the peer's reason for closing the connection.
type byeError string

// Error implements error.
func (b byeError) Error() string { return "disconnected by peer: " + string(b) }

// conn holds the connection state common to client and server. [clientConn] and [serverConn] embed it, and each adds a
// table of in-flight calls. Thousands of calls for many maps are multiplexed over one socket, so no call may block the
// others, memory must stay bounded regardless of the peer's behavior, and a dead peer must be detected within seconds.
//
// Goroutines. Three goroutines run for the lifetime of the connection. The reader (readLoop) dispatches each frame to
// the embedding type, the writer (outbox.run) writes the frames queued in the outbox, and the keepalive loop
// (keepAlive) monitors the peer. Any goroutine may call closeWithCause, which closes the socket and the outbox and stops all
// three.
//
// Invariant. While the connection is in use, the reader blocks only on reading the next frame, never on a write, a
// handler, a caller or memory. If it wrote its own replies, two peers with full socket buffers would deadlock. If it
// waited for a slow call, it would stall all other calls and fail to respond to pings. The one exception is that a
// server stops reading from a client that does not read its pongs and rejections. That cannot deadlock, because a
// client's reader never stops.
//
// Flow control. Because the reader never blocks on a call, TCP backpressure cannot limit the number of calls. Instead,
// both sides count in-flight calls and their bytes. A client blocks rather than exceed [MaxInFlight] or
// [MaxBytesInFlight], and a server disconnects a client that exceeds either. The server completes every call with
// exactly one final frame, and stops counting the call before sending it. The client counts the call until that frame
// arrives, even after cancellation, so the server's count never exceeds the client's. If cancellation freed capacity
// immediately, a correct client could exceed the server's limit. A long response is first announced, and is sent only
// once the client has reserved memory for it.
//
// Liveness. A per-call timeout cannot distinguish a slow handler from a dead peer, and TCP takes minutes to detect a
// machine that has lost power. The keepalive loop therefore pings a quiet peer, whose reader responds no matter how
// busy the handlers are. Any frame counts as proof of liveness. The connection is closed after 3 s without a frame
// while calls are in flight, or when a write has been blocked for 5 s. Idle connections are not pinged. A client reacts
// sooner: if a call is awaiting its response and a ping is outstanding for half a tick, it dials a new connection (see
// [connSet]).
//
// Locking. conn has no mutex, because the keepalive loop reads only atomic counters. The embedding type guards its
// table with its own mutex, which is ordered before the outbox's mutex. Neither is held during I/O. See also
// "Concurrency" in ARCHITECTURE.md.
type conn struct {
	socket net.Conn
	in     *bufio.Reader // used only by the reader
	out    outbox
	stop   <-chan struct{} // closed when the owning client or server is closed
	// onUnresponsive is called by the keepalive loop on every check that finds a ping outstanding while a call awaits its
	// response. It is nil on the server.
	onUnresponsive func()
	// afterFrame is called by the reader after each frame, and may block. It is nil on the client.
	afterFrame func()

	framesRead atomic.Uint64
	// overdueFrame is the ordinal of the frame that was overdue when onUnresponsive was last called, or 0. See isUnresponsive.
	overdueFrame atomic.Uint64
	// inFlight counts the calls without a final frame. A server that is shutting down adds one, so that the keepalive
	// loop also monitors idle clients.
	inFlight atomic.Int64
	// pendingResponses counts the calls whose response is expected promptly and has not started to arrive. It excludes the long
	// polls of watches, and is always 0 on the server.
	pendingResponses atomic.Int64

	closeOnce sync.Once
	done      chan struct{} // closed by closeWithCause
	cause     error         // why the connection closed; valid once done is closed
}

// frameHandler processes a frame on the reader goroutine and must not block. The payload is valid only until it
// returns. Returning an error closes the connection.
type frameHandler func(t frame.Type, payload []byte) error

func newConn(socket net.Conn, in *bufio.Reader, stop <-chan struct{}) conn {
	return conn{socket: socket, in: in, stop: stop, done: make(chan struct{}), out: newOutbox(socket)}
}

// serve runs the connection until it closes, and returns the cause. The calling goroutine becomes the reader. serve
// waits for the writer and the keepalive loop to exit.
func (c *conn) serve(handle frameHandler) error {
	var goroutines sync.WaitGroup
	goroutines.Go(func() {
		if err := c.out.run(); err != nil {
			c.closeWithCause(fmt.Errorf("write: %w", err))
		}
	})
	goroutines.Go(c.keepAlive)
	c.closeWithCause(c.readLoop(handle))
	goroutines.Wait()
	return c.cause
}

// closeWithCause closes the connection and discards any queued frames. Only the first cause is recorded.
func (c *conn) closeWithCause(cause error) {
	c.closeOnce.Do(func() {
		if c.isAbandoned(cause) {
			secure.DiscardUnsent(c.socket)
		}

		c.cause = cause
		close(c.done)
		c.out.close(false)
		_ = c.socket.Close() // The socket is never used again, so the error is irrelevant.
	})
}

// isAbandoned reports whether closing for cause gives up on calls that may not have reached the server. That can precede
// the liveness timeout, because a client is also closed when the primary changes. It is always false on the server.
func (c *conn) isAbandoned(cause error) bool {
	_, sentBye := errors.AsType[protocolError](cause)
	return c.pendingResponses.Load() > 0 && !sentBye
}

func (c *conn) isClosed() bool {
	select {
	case <-c.done:
		return true
	default:
		return false
	}
}

// readLoop reads and dispatches frames until an error occurs, and returns it. On a protocol violation, it first sends
// the reason to the peer.
func (c *conn) readLoop(handle frameHandler) error {
	var buf []byte
	for {
		header, payload, err := frame.ReadUpTo(c.in, buf, maxPayload)
		if err == nil {
			buf = payload
			c.framesRead.Add(1)
			err = c.dispatch(header.Type, payload, handle)
		}
		if err == nil {
			if c.afterFrame != nil {
				c.afterFrame()
			}
			continue
		}
		violation, violated := errors.AsType[protocolError](err)
		if !violated && (errors.Is(err, frame.ErrTooLong) || errors.Is(err, errMalformed)) {
			violation, violated = protocolError(err.Error()), true
		}
		switch {
		case violated:
			c.sendBye(string(violation))
			return violation
		case errors.Is(err, io.EOF):
			return errPeerClosed
		}
		return err
	}
}

// dispatch processes connection-level frames and passes all others to handle.
func (c *conn) dispatch(t frame.Type, payload []byte, handle frameHandler) error {
	switch t {
	case framePing:
		c.out.add(frame.Append(nil, framePong, 0, nil))
		return nil
	case framePong:
		return nil
	case frameBye:
		return byeError(payload[:min(len(payload), maxReason)])
	default:
		return handle(t, payload)
	}
}

// sendBye tells the peer why the connection is about to be closed. It waits up to byeTimeout for the writer to flush
// all queued frames.
func (c *conn) sendBye(reason string) {
	c.out.add(frame.Append(nil, frameBye, 0, []byte(reason)))
	_ = c.socket.SetWriteDeadline(time.Now().Add(byeTimeout)) // If this fails, so does the write.
	c.out.close(true)
	<-c.out.stopped
}

// keepAlive closes the connection when the peer fails a liveness check or stop is closed. It checks once per tick. A
// client checks twice as often while it is receiving frames or awaiting responses, because it can move subsequent calls
// to another connection.
func (c *conn) keepAlive() {
	state := liveness{active: true}
	for {
		halfTicks := 2
		if c.onUnresponsive != nil && (state.active || c.pendingResponses.Load() > 0) {
			halfTicks = 1
		}
		select {
		case <-c.done:
			return
		case <-c.stop:
			c.closeWithCause(ErrClosed)
			return
		case <-time.After(wake.Until(time.Duration(halfTicks) * tick / 2)):
		}
		if err := state.check(c, halfTicks); err != nil {
			c.closeWithCause(err)
			return
		}
	}
}

// liveness is the state of the keepalive loop. It counts checks instead of reading the clock, so that a process
// resuming from a pause does not mistake it for an unresponsive peer.
type liveness struct {
	framesRead     uint64 // conn.framesRead at the last check
	writeProgress  uint64 // outbox.progress at the last check
	idleHalfTicks  int    // time with calls in flight and no frame received
	stuckHalfTicks int    // time for which the current write has been blocked
	pinged         bool   // a ping was sent in the current quiet period
	active         bool   // a frame arrived between the last two checks
}

// check accounts for the half ticks elapsed since the last check, and pings a quiet peer. It returns an error if the
// connection must be closed.
func (l *liveness) check(c *conn, halfTicks int) error {
	framesRead := c.framesRead.Load()
	l.active = framesRead != l.framesRead
	if l.active || c.inFlight.Load() == 0 {
		l.framesRead, l.idleHalfTicks, l.pinged = framesRead, 0, false
	} else {
		l.idleHalfTicks += halfTicks
	}

	progress := c.out.progress.Load()
	writing := progress%2 == 1
	if writing && progress == l.writeProgress {
		l.stuckHalfTicks += halfTicks
	} else {
		l.writeProgress, l.stuckHalfTicks = progress, 0
	}

	awaiting := c.pendingResponses.Load() > 0
	switch {
	case l.stuckHalfTicks >= 2*stuckTicks:
		return errStuck
	case l.idleHalfTicks >= 2*unresponsiveTicks:
		return errUnresponsive
	case l.idleHalfTicks >= 2*pingTicks || (l.idleHalfTicks > 0 && awaiting):
		if l.pinged && awaiting {
			c.overdueFrame.Store(l.framesRead + 1)
			c.onUnresponsive()
		}
		c.out.add(frame.Append(nil, framePing, 0, nil))
		l.pinged = true
	}
	return nil
}

// isUnresponsive reports whether a ping was found overdue and no frame has arrived since. The next frame resets the
// condition by incrementing framesRead, so the reader has no flag to clear.
func (c *conn) isUnresponsive() bool { return c.overdueFrame.Load() == c.framesRead.Load()+1 }
