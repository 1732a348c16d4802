package httpd

import (
	"bytes"
	"context"
	"errors"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/web"
)

// The states of a connection that is not idle. Every positive state means idle.
const (
	stateBusy   = 0  // a request is pending, or the connection was hijacked
	stateClosed = -1 // final
)

// The phases of a request. They say who reads and writes the connection.
const (
	phaseHeader   = iota // net/http waits for a request, or reads its header
	phaseParsed          // it has read the header, and may refuse the request itself
	phaseHandler         // the handlers have the request, or have answered it
	phaseHijacked        // another protocol has the connection; final
)

// connection is a connection that a [listener] has accepted.
type connection struct {
	net.Conn           // the socket, and after Ready the connection with its encryption
	socket    net.Conn // other goroutines close this one to make room
	listener  *listener
	known     bool         // it comes from the host of a member
	anonymous quota.Caller // its owner while its caller has not logged in
	peer      quota.Caller // the caller that the handshake has shown

	// account is that of its owner. It changes under listener.mu, and only for the goroutine that serves the connection.
	// So that goroutine may read it without the lock.
	account quota.Account
	charge  quota.Charge // holds the connection in account, until it is closed
	arrival uint64       // the value of listener.arrivals when it came to its owner
	// request is the charge of the pending request. HTTP/1.1 has one at a time, so a request allocates none.
	request web.RequestCharge

	// state is stateBusy, stateClosed, or the time since when the connection is idle, in Unix nanoseconds.
	state atomic.Int64
	// used is true once a request was admitted that is neither a stranger's nor a health check.
	used atomic.Bool

	phase           atomic.Int32
	headerLines     int                       // the lines that were read in this phaseHeader
	hasDeadline     atomic.Bool               // a handler has set a deadline for its writes
	renewedAt       atomic.Pointer[time.Time] // when renewDeadline has set the present deadline, or nil
	responsePending atomic.Bool               // nothing of the answer to the pending request was written yet
	prober          atomic.Pointer[prober]

	readMu       sync.Mutex // guards the two fields below, and the calls of Conn.SetReadDeadline
	readDeadline time.Time  // the last one that was set
	isPostponed  bool       // Conn does not have readDeadline yet

	// life ends when this side has closed the connection. ctx is the context of its requests, and ends with it.
	life context.Context
	end  context.CancelFunc
	ctx  context.Context
	// drain ends when the virtual address is being released. It is nil for a connection to any other address.
	drain context.Context
}

type connectionKey struct{}

func connectionOf(r *http.Request) *connection {
	return r.Context().Value(connectionKey{}).(*connection)
}

func (c *connection) owner() quota.Caller { return c.account.Caller() }

// Context implements [secure.Pending].
func (c *connection) Context() context.Context { return c.life }

// Ready implements [secure.Pending]. If the account of the peer is full, the connection stays a stranger's.
//
// Without encryption, only the first request shows whether it is a member's or a health check. So it also stays a
// stranger's if the account is nearly full. It might be the only idle one there, and be closed for the next client.
func (c *connection) Ready(conn net.Conn) net.Conn {
	c.Conn = conn
	c.peer = access.CallerOf(c.withPeer(context.Background()))
	if c.peer.Kind != quota.Anonymous && (secure.PeerOf(conn).Encrypted || !c.listener.isNearlyFull(c.peer)) {
		_ = c.listener.assign(c, c.peer)
	}
	return c
}

// withPeer adds what is known of the other end to ctx.
func (c *connection) withPeer(ctx context.Context) context.Context {
	return access.WithAddress(access.WithPeer(ctx, secure.PeerOf(c.Conn)), c.RemoteAddr().String())
}

// withConnection returns the context for the requests of a new connection. It is the server's ConnContext.
func withConnection(ctx context.Context, conn net.Conn) context.Context {
	c := conn.(*connection)
	ctx = web.WithConn(ctx, secure.Socket(c.Conn)) // Only the bare socket shows whether the client has closed it.
	ctx = c.withPeer(web.WithCharge(withVirtual(ctx, c), &c.request))
	ctx, leave := c.listener.users.WithConnection(ctx, c.abort)
	context.AfterFunc(c.life, leave)
	// The cancellation comes last, so that the many calls of Done need not pass through the values.
	ctx, cancel := context.WithCancel(context.WithValue(ctx, connectionKey{}, c))
	context.AfterFunc(c.life, cancel)
	c.ctx = ctx
	return ctx
}

// trackState notes where a connection is in its request. It is the server's ConnState.
func trackState(conn net.Conn, state http.ConnState) {
	c := conn.(*connection)
	switch state {
	case http.StateActive:
		c.setState(stateBusy)
		c.phase.Store(phaseParsed)
		c.responsePending.Store(true)
	case http.StateIdle:
		c.markIdle()
		c.phase.Store(phaseHeader)
		c.headerLines = 0
	case http.StateHijacked:
		c.phase.Store(phaseHijacked) // The connection stays busy until its Close is called.
	case http.StateNew, http.StateClosed:
	}
}

// setState changes the state. A closed connection stays closed.
func (c *connection) setState(to int64) {
	for {
		if was := c.state.Load(); was == stateClosed || c.state.CompareAndSwap(was, to) {
			return
		}
	}
}

// markIdle marks the connection as idle since now.
func (c *connection) markIdle() { c.setState(time.Now().UnixNano()) }

var errTooManyFields = errors.New("too many header fields")

// Read implements [net.Conn]. It bounds the lines of a header that does not end, and notices that a client has closed
// its sending side before it has its answer.
func (c *connection) Read(p []byte) (int, error) {
	phase := c.phase.Load()
	// If net/http still reads for the header, all that it has read before was header too. The factor leaves it to
	// admitRequest to explain the limit to a client that has a few fields too many.
	if phase == phaseHeader && c.headerLines > 2*maxHeaderFields {
		return 0, errTooManyFields
	}
	c.applyReadDeadline()
	n, err := c.Conn.Read(p)
	switch {
	case phase == phaseHeader:
		c.headerLines += bytes.Count(p[:n], []byte{'\n'})
	case phase != phaseHijacked && err != nil && !errors.Is(err, os.ErrDeadlineExceeded):
		c.startProber()
	}
	return n, err
}

// SetReadDeadline implements [net.Conn]. Package net/http sets four deadlines for each header, which mostly arrives in one
// read. No read is under way when it does so, so these wait for the next one.
func (c *connection) SetReadDeadline(t time.Time) error {
	c.readMu.Lock()
	defer c.readMu.Unlock()
	c.readDeadline, c.isPostponed = t, c.phase.Load() == phaseHeader
	if c.isPostponed {
		return nil
	}
	return c.Conn.SetReadDeadline(t)
}

// SetDeadline implements [net.Conn].
func (c *connection) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.Conn.SetWriteDeadline(t))
}

func (c *connection) applyReadDeadline() {
	c.readMu.Lock()
	defer c.readMu.Unlock()
	if c.isPostponed {
		c.isPostponed = false
		_ = c.Conn.SetReadDeadline(c.readDeadline) // A broken connection fails the read too.
	}
}

// Write implements [net.Conn]. It gives each write of an answer a deadline, unless the handler has set one.
func (c *connection) Write(p []byte) (int, error) {
	phase := c.phase.Load()
	if phase != phaseHijacked {
		c.renewDeadline()
	}
	if !c.responsePending.Load() {
		return c.Conn.Write(p)
	}
	c.responsePending.Store(false)
	sent := min(c.stopProber(), len(p))
	if line := bytes.IndexByte(p, '\n') + 1; phase == phaseParsed && line > 0 {
		// This is a refusal by net/http itself, such as that of a malformed request.
		_, err := c.Conn.Write(slices.Concat(p[:line], []byte(web.SecurityHeaders), p[line:])[sent:])
		return len(p), err
	}
	n, err := c.Conn.Write(p[sent:])
	return sent + n, err
}

// deadlineSlack is for how long a connection's own write deadline is used again. A new one for each answer would cost a
// hundredth of a small request.
const deadlineSlack = 100 * time.Millisecond

// renewDeadline gives the next write about [web.ResponseTimeout], unless a handler has set a deadline.
func (c *connection) renewDeadline() {
	if at := c.renewedAt.Load(); c.hasDeadline.Load() || (at != nil && time.Since(*at) < deadlineSlack) {
		return
	}
	now := time.Now()
	c.renewedAt.Store(&now)
	_ = c.Conn.SetWriteDeadline(now.Add(web.ResponseTimeout)) // A broken connection fails the write too.
}

// SetWriteDeadline implements [net.Conn]. Package net/http clears the deadline after each answer, and that leaves the
// connection's own in place.
func (c *connection) SetWriteDeadline(t time.Time) error {
	hadDeadline := c.hasDeadline.Swap(!t.IsZero())
	if t.IsZero() && !hadDeadline && c.phase.Load() != phaseHijacked {
		return nil
	}
	c.renewedAt.Store(nil)
	return c.Conn.SetWriteDeadline(t)
}

// abort closes the socket without blocking. Closing the TLS connection could wait for the peer, so that is left to the
// goroutine that serves it.
func (c *connection) abort() {
	c.setState(stateClosed)
	_ = c.socket.Close()
	c.end()
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.setState(stateClosed)
	defer c.end() // Cancel only after the close, so that a cancelled request cannot send an answer.
	c.listener.mu.Lock()
	c.listener.remove(c)
	c.listener.mu.Unlock()
	return c.Conn.Close()
}

const (
	// responsePrefix is how every answer begins, whatever its status and its version.
	responsePrefix = "HTTP/1."
	// firstProbeDelay is the wait before the first byte of a [prober]. Most requests are answered sooner.
	firstProbeDelay = 50 * time.Millisecond
)

// prober finds out whether a client that has closed its sending side still waits for its answer.
//
// A client that has left looks the same as one that has closed only its sending side, as nc -N does. The work for the
// first must end, and the second must get its answer. Only a write tells them apart: the machine of a client that has
// left answers with a reset, and the next write fails. So a goroutine sends the first bytes of the answer in advance,
// one at a time, with a delay that doubles. If a write fails, it closes the connection, which cancels the request.
//
// The invariant is that the client receives each byte of the answer once, and in order. The first Write of an answer
// clears connection.unanswered, stops the prober, and leaves out what that has sent. The goroutine checks unanswered
// after it was stored in connection.prober. So either Write finds the prober, or the prober sends nothing.
type prober struct {
	stop chan struct{} // closed by stopProber
	done chan struct{} // closed when the goroutine has ended
	sent int           // the bytes of responsePrefix that it has sent; valid after done
}

// startProber starts a prober for the pending request, unless there is one or the answer has begun.
func (c *connection) startProber() {
	if !c.responsePending.Load() {
		return
	}
	p := &prober{stop: make(chan struct{}), done: make(chan struct{})}
	if c.prober.CompareAndSwap(nil, p) {
		go c.probe(p)
	}
}

// probe is the goroutine of p. It ends after 6.4 s at the latest, unless its write waits for the client.
func (c *connection) probe(p *prober) {
	defer close(p.done)
	for p.sent < len(responsePrefix) && c.responsePending.Load() {
		select {
		case <-time.After(firstProbeDelay << p.sent):
		case <-p.stop:
			return
		case <-c.life.Done():
			return
		}
		c.renewDeadline()
		if _, err := c.Conn.Write([]byte{responsePrefix[p.sent]}); err != nil {
			_ = c.Close()
			return
		}
		p.sent++
	}
}

// stopProber ends the prober, if there is one. It returns how many bytes of the answer that has sent.
func (c *connection) stopProber() int {
	p := c.prober.Swap(nil)
	if p == nil {
		return 0
	}
	close(p.stop)
	<-p.done
	return p.sent
}
