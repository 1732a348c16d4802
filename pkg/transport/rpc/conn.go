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
)

// The liveness timeouts are counted in ticks, so each can expire up to one tick early or late.
const (
	tick        = 500 * time.Millisecond
	pingTicks   = 2  // With calls in flight, a peer is pinged after about 1 s of silence.
	silentTicks = 6  // With calls in flight, a peer is disconnected after 3 s of silence.
	stuckTicks  = 10 // A peer is disconnected when one write has been blocked for 5 s.
)

// byeTimeout bounds the write that tells a peer why it is disconnected.
const byeTimeout = time.Second

var (
	errSilent     = errors.New("peer unresponsive for 3s")
	errStuck      = errors.New("write to peer blocked for 5s")
	errPeerClosed = errors.New("the peer closed the connection")
)

// protocolError describes something that the peer did and that the protocol does not allow.
type protocolError string

// Error implements error.
func (p protocolError) Error() string { return "protocol violation by peer: " + string(p) }

// byeError is the reason that the peer gave for closing the connection.
type byeError string

// Error implements error.
func (b byeError) Error() string { return "disconnected by peer: " + string(b) }

// conn is the part of a connection that is the same at both ends. [clientConn] and [serverConn] embed it, and each
// adds a table of the calls in flight. Thousands of calls of many maps share one socket. So no call may hold up the
// others, memory must stay bounded whatever the peer does, and a dead peer must be noticed within seconds.
//
// Goroutines. Three live as long as the connection. The reader (readLoop) passes each frame to the embedding type.
// The writer (outbox.run) writes the frames that other goroutines have queued in the outbox. The keeper (keepAlive)
// checks that the peer is alive. Any goroutine may call end, which closes the socket and the outbox, and stops all
// three.
//
// Invariant. While the connection is in use, the reader waits for nothing but the next frame: not for a write, a
// handler, a caller or memory. If it wrote its own replies, two peers with full sockets would wait for each other
// forever. If it waited for one slow call, it would hold up all others, and would leave pings unanswered. There
// is one exception: a server stops reading from a client that does not read its pongs and refusals. A client's reader
// never stops, so the two cannot wait for each other.
//
// Flow control. Since the reader does not stop for a call, TCP's back pressure cannot limit the calls. Instead, both ends
// count the calls in flight and their bytes. A client waits before it exceeds [MaxInFlight] or [MaxBytesInFlight], and
// a server disconnects a client that exceeds either. The server ends every call with exactly one final frame, and stops
// counting the call before it sends that. The client counts the call until that frame arrives, even if the caller has
// cancelled. So the server's count is never above the client's. If a cancellation freed the call at once, a correct
// client could exceed the limit at the server. A long answer is only announced, and is sent when the client has memory
// for it.
//
// Liveness. A timeout for each call cannot tell a slow handler from a dead peer, and TCP needs minutes to notice a
// machine without power. So the keeper pings a silent peer, whose reader answers however busy the handlers are. Any
// frame is a sign of life. The keeper ends the connection after 3 s of silence with calls in flight, or when a write
// has been blocked for 5 s. An idle connection is not pinged. A client reacts sooner: if a call awaits its answer and
// a ping stays unanswered for half a tick, it tries a new connection (see [connSet]).
//
// Locks. conn has no mutex: the keeper reads only atomic counters. The embedding type guards its table with a mutex
// of its own, and may take the outbox's mutex while it holds that, never the reverse. Neither is held during a read
// or a write. See also "Long-lived goroutines" in docs/internals.md.
type conn struct {
	socket net.Conn
	in     *bufio.Reader // used only by the reader
	out    outbox
	stop   <-chan struct{} // closed when the client or server that owns the connection is closed
	// onSilence is called by the keeper at each check that finds a ping unanswered while a call awaits its answer. It
	// is nil at a server.
	onSilence func()
	// afterFrame is called by the reader after each frame, and may block. It is nil at a client.
	afterFrame func()

	framesRead atomic.Uint64
	// silentMark is the number of the frame that was overdue at the last call of onSilence; 0 if none. See isSilent.
	silentMark atomic.Uint64
	// inFlight counts the calls that have no final frame yet. A server that shuts down adds one, so that its keeper
	// checks an idle client, too.
	inFlight atomic.Int64
	// awaited counts the calls whose answer should come promptly and has not begun. The long polls of watches are not
	// among them. It is always 0 at a server.
	awaited atomic.Int64

	endOnce sync.Once
	ended   chan struct{} // closed by end
	cause   error         // why the connection ended; valid once ended is closed
}

// frameHandler processes a frame on the reader's goroutine, and must not block. The payload is valid only until the
// handler returns. An error ends the connection.
type frameHandler func(t frame.Type, payload []byte) error

func newConn(socket net.Conn, in *bufio.Reader, stop <-chan struct{}) conn {
	return conn{socket: socket, in: in, stop: stop, ended: make(chan struct{}), out: newOutbox(socket)}
}

// serve runs the connection until it ends, and returns the cause. The calling goroutine becomes the reader. The writer
// and the keeper have exited when serve returns.
func (c *conn) serve(handle frameHandler) error {
	var goroutines sync.WaitGroup
	goroutines.Go(func() {
		if err := c.out.run(); err != nil {
			c.end(fmt.Errorf("write: %w", err))
		}
	})
	goroutines.Go(c.keepAlive)
	c.end(c.readLoop(handle))
	goroutines.Wait()
	return c.cause
}

// end closes the connection, and discards the frames that are still queued. Only the first cause is kept.
func (c *conn) end(cause error) {
	c.endOnce.Do(func() {
		c.cause = cause
		close(c.ended)
		c.out.close(false)
		_ = c.socket.Close() // The socket is not used again, whatever Close returns.
	})
}

func (c *conn) hasEnded() bool {
	select {
	case <-c.ended:
		return true
	default:
		return false
	}
}

// readLoop reads and dispatches frames until that fails, and returns the error. If the peer has broken the protocol,
// readLoop first sends it the reason.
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

// dispatch processes the frames that concern the connection itself, and passes all others to handle.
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

// sendBye sends the reason for which the connection is about to be closed. It waits until the writer has written all
// queued frames, but at most for byeTimeout.
func (c *conn) sendBye(reason string) {
	c.out.add(frame.Append(nil, frameBye, 0, []byte(reason)))
	_ = c.socket.SetWriteDeadline(time.Now().Add(byeTimeout)) // If this fails, so does the write.
	c.out.close(true)
	<-c.out.stopped
}

// keepAlive is the keeper's loop. It ends the connection when the peer fails a liveness check, or when stop is closed.
// It checks once a tick. A client checks twice as often while it receives frames or awaits answers, because it can
// move further calls to another connection.
func (c *conn) keepAlive() {
	state := liveness{active: true}
	for {
		halfTicks := 2
		if c.onSilence != nil && (state.active || c.awaited.Load() > 0) {
			halfTicks = 1
		}
		select {
		case <-c.ended:
			return
		case <-c.stop:
			c.end(ErrClosed)
			return
		case <-time.After(wake.Until(time.Duration(halfTicks) * tick / 2)):
		}
		if err := state.check(c, halfTicks); err != nil {
			c.end(err)
			return
		}
	}
}

// liveness is what the keeper remembers from one check to the next. It counts checks instead of reading the clock.
// So a process that was frozen does not take its own pause for the silence of its peer.
type liveness struct {
	framesRead      uint64 // conn.framesRead at the last check
	writeProgress   uint64 // outbox.progress at the last check
	silentHalfTicks int    // for how long calls have been in flight and no frame has arrived
	stuckHalfTicks  int    // for how long the same write has been blocked
	pinged          bool   // a ping was sent during the present silence
	active          bool   // a frame arrived between the last two checks
}

// check accounts for the half ticks since the last check, and pings a silent peer. It returns an error if the
// connection must end.
func (l *liveness) check(c *conn, halfTicks int) error {
	framesRead := c.framesRead.Load()
	l.active = framesRead != l.framesRead
	if l.active || c.inFlight.Load() == 0 {
		l.framesRead, l.silentHalfTicks, l.pinged = framesRead, 0, false
	} else {
		l.silentHalfTicks += halfTicks
	}

	progress := c.out.progress.Load()
	writing := progress%2 == 1
	if writing && progress == l.writeProgress {
		l.stuckHalfTicks += halfTicks
	} else {
		l.writeProgress, l.stuckHalfTicks = progress, 0
	}

	awaiting := c.awaited.Load() > 0
	switch {
	case l.stuckHalfTicks >= 2*stuckTicks:
		return errStuck
	case l.silentHalfTicks >= 2*silentTicks:
		return errSilent
	case l.silentHalfTicks >= 2*pingTicks || (l.silentHalfTicks > 0 && awaiting):
		if l.pinged && awaiting {
			c.silentMark.Store(l.framesRead + 1)
			c.onSilence()
		}
		c.out.add(frame.Append(nil, framePing, 0, nil))
		l.pinged = true
	}
	return nil
}

// isSilent reports whether the keeper has found a ping unanswered, and no frame has arrived since. The next frame makes
// it false by raising framesRead, so the reader has no flag to clear.
func (c *conn) isSilent() bool { return c.silentMark.Load() == c.framesRead.Load()+1 }
