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
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
)

// Non-idle connection states. Any positive state means idle.
const (
	stateBusy   = 0  // a request is in flight, or the connection was hijacked
	stateClosed = -1 // terminal
)

// Request phases, which determine who reads and writes the connection.
const (
	phaseHeader   = iota // net/http is waiting for a request or reading its header
	phaseParsed          // net/http has parsed the header and may reject the request itself
	phaseHandler         // the handlers are running or have responded
	phaseHijacked        // another protocol owns the connection; terminal
)

// connection is a connection accepted by a [listener].
type connection struct {
	net.Conn                // the socket, replaced by any TLS wrapper in Ready
	socket         net.Conn // closed by other goroutines to evict the connection
	listener       *listener
	fromMemberHost bool         // the peer is on a cluster member's host
	anonymous      quota.Caller // the owner while unauthenticated
	peer           quota.Caller // the caller identified by the handshake

	// account is the owner's account. It is modified under listener.mu, and only by the goroutine serving the
	// connection, which may therefore read it without the lock.
	account quota.Account
	charge  quota.Charge // the connection's charge in account, held until Close
	seq     uint64       // listener.lastSeq when the connection was assigned to its owner
	// request is the in-flight request's charge. HTTP/1.1 has one request at a time, so it is reused to avoid an
	// allocation.
	request httpx.RequestCharge

	// state is stateBusy, stateClosed, or the time the connection became idle, in Unix nanoseconds.
	state atomic.Int64
	// used is set once an authenticated request other than a health check has been admitted.
	used atomic.Bool

	hasRead    bool   // Read has been called
	redisStart string // a Redis client's first bytes, which net/http has not seen; otherwise ""

	phase           atomic.Int32
	hasDeadline     atomic.Bool               // a handler has set a write deadline
	renewedAt       atomic.Pointer[time.Time] // when renewDeadline set the current deadline, or nil
	responsePending atomic.Bool               // no part of the current response has been written
	prober          atomic.Pointer[prober]

	readMu              sync.Mutex // guards the two fields below and calls to Conn.SetReadDeadline
	readDeadline        time.Time  // the latest deadline set
	readDeadlinePending bool       // readDeadline has not been applied to Conn yet

	// closeCtx is canceled when this side closes the connection. ctx, the context for its requests, is canceled with it.
	closeCtx context.Context
	cancel   context.CancelFunc
	ctx      context.Context
}

type connectionKey struct{}

func requestConnection(r *http.Request) *connection {
	return r.Context().Value(connectionKey{}).(*connection)
}

func (c *connection) owner() quota.Caller { return c.account.Caller() }

// Context implements [secure.Pending].
func (c *connection) Context() context.Context { return c.closeCtx }

// Ready implements [secure.Pending]. If the peer's account is full, the connection stays anonymous.
//
// Without TLS, only the first request reveals whether the connection is from a member or a health check, so it also
// stays anonymous if the account is nearly full. It might otherwise be the account's only idle connection and be
// evicted for the next client.
func (c *connection) Ready(conn net.Conn) net.Conn {
	c.Conn = conn
	c.peer = access.CallerFromContext(c.withPeer(context.Background()))
	if c.peer.Kind != quota.Anonymous && (secure.ConnPeer(conn).Encrypted || !c.listener.isNearlyFull(c.peer)) {
		_ = c.listener.assign(c, c.peer)
	}
	return c
}

// withPeer adds the peer's identity and address to ctx.
func (c *connection) withPeer(ctx context.Context) context.Context {
	peer := secure.ConnPeer(c.Conn)
	peer.MustLogIn = c.listener.mustLogIn
	return access.WithAddress(access.WithPeer(ctx, peer), c.RemoteAddr().String())
}

// withConnection is the server's ConnContext hook. It returns the base context for a new connection's requests.
func withConnection(ctx context.Context, conn net.Conn) context.Context {
	c := conn.(*connection)
	ctx = httpx.WithConn(ctx, secure.Socket(c.Conn)) // Only the raw socket reveals whether the client has closed it.
	ctx = httpx.WithLifetime(ctx, c.closeCtx)
	ctx = c.withPeer(httpx.WithCharge(ctx, &c.request))
	ctx, leave := c.listener.users.WithConnection(ctx, c.abort)
	context.AfterFunc(c.closeCtx, leave)
	// Add cancellation last, so that frequent Done calls need not walk the value chain.
	ctx, cancel := context.WithCancel(context.WithValue(ctx, connectionKey{}, c))
	context.AfterFunc(c.closeCtx, cancel)
	c.ctx = ctx
	return ctx
}

// trackState is the server's ConnState hook. It records a connection's state and request phase.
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
	case http.StateHijacked:
		c.phase.Store(phaseHijacked) // The connection stays busy until Close.
	case http.StateNew, http.StateClosed:
	}
}

// setState sets the state, unless the connection is closed.
func (c *connection) setState(to int64) {
	for {
		if old := c.state.Load(); old == stateClosed || c.state.CompareAndSwap(old, to) {
			return
		}
	}
}

// markIdle marks the connection as idle as of now.
func (c *connection) markIdle() { c.setState(time.Now().UnixNano()) }

// Read implements [net.Conn]. It detects a client that half-closes before receiving its response.
func (c *connection) Read(p []byte) (int, error) {
	phase := c.phase.Load()

	var n int
	var err error
	if c.hasRead {
		c.applyReadDeadline()
		n, err = c.Conn.Read(p)
	} else {
		c.hasRead = true
		n, err = c.readFirst(p)
	}

	isServing := phase != phaseHeader && phase != phaseHijacked && c.redisStart == ""
	if isServing && err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		c.startProber()
	}
	return n, err
}

// SetReadDeadline implements [net.Conn]. Package net/http sets four deadlines per header, which usually arrives in a
// single read. No read is in progress at those times, so the deadlines are applied lazily by the next Read.
func (c *connection) SetReadDeadline(t time.Time) error {
	c.readMu.Lock()
	defer c.readMu.Unlock()
	c.readDeadline, c.readDeadlinePending = t, c.phase.Load() == phaseHeader
	if c.readDeadlinePending {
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
	if c.readDeadlinePending {
		c.readDeadlinePending = false
		_ = c.Conn.SetReadDeadline(c.readDeadline) // A broken connection fails the read too.
	}
}

// Write implements [net.Conn]. It applies a deadline to each response write, unless the handler has set one.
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
		// net/http itself is rejecting the request, for example as malformed.
		_, err := c.Conn.Write(slices.Concat(p[:line], []byte(httpx.SecurityHeaders), p[line:])[sent:])
		return len(p), err
	}
	n, err := c.Conn.Write(p[sent:])
	return sent + n, err
}

// deadlineSlack is how long a connection's default write deadline is reused. Renewing it for every response would add
// 1% to the cost of a small request.
const deadlineSlack = 100 * time.Millisecond

// renewDeadline gives the next write about [httpx.ResponseTimeout], unless a handler has set a deadline.
func (c *connection) renewDeadline() {
	if at := c.renewedAt.Load(); c.hasDeadline.Load() || (at != nil && time.Since(*at) < deadlineSlack) {
		return
	}
	now := time.Now()
	c.renewedAt.Store(&now)
	_ = c.Conn.SetWriteDeadline(now.Add(httpx.ResponseTimeout)) // A broken connection fails the write too.
}

// SetWriteDeadline implements [net.Conn]. Package net/http clears the deadline after each response, which leaves the
// connection's default deadline in place.
func (c *connection) SetWriteDeadline(t time.Time) error {
	hadDeadline := c.hasDeadline.Swap(!t.IsZero())
	if t.IsZero() && !hadDeadline && c.phase.Load() != phaseHijacked {
		return nil
	}
	c.renewedAt.Store(nil)
	return c.Conn.SetWriteDeadline(t)
}

// abort closes the socket without blocking. Closing the TLS connection could block on the peer, so that is left to the
// serving goroutine.
func (c *connection) abort() {
	c.setState(stateClosed)
	_ = c.socket.Close()
	c.cancel()
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.setState(stateClosed)
	defer c.cancel() // Cancel after closing, so that a canceled request cannot send a response.
	c.listener.mu.Lock()
	c.listener.remove(c)
	c.listener.mu.Unlock()
	return c.Conn.Close()
}

const (
	// responsePrefix starts every response, regardless of status and version.
	responsePrefix = "HTTP/1."
	// firstProbeDelay is the delay before a [prober] sends its first byte. Most requests complete sooner.
	firstProbeDelay = 50 * time.Millisecond
)

// prober detects whether a client that has half-closed its connection is still waiting for the response.
//
// A disconnected client looks the same as one that has closed only its write side, as nc -N does. The former's request
// must be canceled, and the latter must get its response. Only a write distinguishes them: a disconnected client's host
// replies with a reset, and the next write fails. A goroutine therefore sends the first bytes of the response early,
// one at a time, with exponential backoff. If a write fails, it closes the connection, which cancels the request.
//
// The invariant is that the client receives each response byte exactly once, in order. The response's first Write
// clears connection.responsePending, stops the prober, and skips the bytes already sent. The goroutine checks
// responsePending after it has been stored in connection.prober, so either Write finds the prober or the prober sends
// nothing.
type prober struct {
	stop chan struct{} // closed by stopProber
	done chan struct{} // closed when the goroutine exits
	sent int           // bytes of responsePrefix sent; valid after done
}

// startProber starts a prober for the current request, unless one is running or the response has started.
func (c *connection) startProber() {
	if !c.responsePending.Load() {
		return
	}
	p := &prober{stop: make(chan struct{}), done: make(chan struct{})}
	if c.prober.CompareAndSwap(nil, p) {
		go c.probe(p)
	}
}

// probe is p's goroutine. It exits within 6.4s, unless its write blocks on the client.
func (c *connection) probe(p *prober) {
	defer close(p.done)
	for p.sent < len(responsePrefix) && c.responsePending.Load() {
		select {
		case <-time.After(firstProbeDelay << p.sent):
		case <-p.stop:
			return
		case <-c.closeCtx.Done():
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

// stopProber stops the prober, if any, and returns how many response bytes it sent.
func (c *connection) stopProber() int {
	p := c.prober.Swap(nil)
	if p == nil {
		return 0
	}
	close(p.stop)
	<-p.done
	return p.sent
}
