package secure

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// tlsFirstByte begins every TLS connection, and no HTTP request.
const tlsFirstByte = 0x16

// plainAnswerTimeout bounds the refusal of a request without encryption.
const plainAnswerTimeout = time.Second

// errNothingSent is the error of a connection that was closed before its first byte. Load balancers check a port that
// way, so it does not count as a failure.
var errNothingSent = errors.New("nothing was sent")

// listener does the handshakes of new connections in the background, and returns only connections that are ready.
//
// The listener of package tls leaves the handshake to the first read. But the HTTP server must know the peer when it
// accepts a connection, and must not see a member's spare connection before that is used. Doing the handshake in
// Accept would let one silent client block all others.
//
// So one goroutine accepts, and each new connection gets a goroutine that runs setUp. That goroutine owns the
// connection until Accept has taken it from the channel ready, and closes it on any other outcome. A
// [handshakeLimiter] bounds the handshakes. Close interrupts all these goroutines, and waits for them.
type listener struct {
	net.Listener
	keys    *Keys
	limiter *handshakeLimiter
	ready   chan acceptResult
	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
	wg      sync.WaitGroup
}

// acceptResult is what Accept returns.
type acceptResult struct {
	conn net.Conn
	err  error
}

// Listen returns a listener that encrypts the connections of ln. known reports whether a host belongs to a member, and
// may be nil. Handshakes from such hosts never wait for those from other hosts. maxPending bounds the connections from
// other hosts that are not set up yet.
func (k *Keys) Listen(ln net.Listener, known func(host string) bool, maxPending int) net.Listener {
	l := &listener{Listener: ln, keys: k, limiter: newHandshakeLimiter(known, maxPending), ready: make(chan acceptResult)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	l.wg.Go(l.run)
	return l
}

// Accept implements [net.Listener].
func (l *listener) Accept() (net.Conn, error) {
	select {
	case r := <-l.ready:
		return r.conn, r.err
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener]. It ends pending handshakes.
func (l *listener) Close() error {
	l.cancel()
	err := l.Listener.Close()
	l.wg.Wait()
	return err
}

// run accepts connections until the listener is closed.
func (l *listener) run() {
	for l.ctx.Err() == nil {
		raw, err := l.Listener.Accept()
		if err != nil {
			l.deliver(acceptResult{err: err}) // The caller of Accept decides whether and when to go on.
			continue
		}
		l.wg.Go(func() { l.setUp(raw) })
	}
}

// deliver waits until Accept takes r. It returns false if the listener was closed first.
func (l *listener) deliver(r acceptResult) bool {
	select {
	case l.ready <- r:
		return true
	case <-l.ctx.Done():
		return false
	}
}

// setUp does the handshake of a new connection, and delivers it to Accept.
func (l *listener) setUp(raw net.Conn) {
	stop := context.AfterFunc(l.ctx, func() { _ = raw.Close() })
	defer stop()
	release := l.limiter.acquire(hostOf(raw.RemoteAddr()), l.ctx.Done())
	if release == nil {
		l.refuse(raw, FailedBusy, errTooMany)
		return
	}
	_ = raw.SetDeadline(time.Now().Add(handshakeTimeout)) // A broken connection fails the next read too.
	conn, kind, err := l.keys.handshake(raw)
	release()
	if err != nil {
		l.refuse(raw, kind, err)
		return
	}
	_ = raw.SetDeadline(time.Time{})
	if c, ok := conn.(*Conn); ok && c.line != "" && c.awaitActivation() != nil {
		_ = c.Close() // The member has closed a spare connection without using it. That is no failure.
		return
	}
	if !stop() || !l.deliver(acceptResult{conn: conn}) {
		_ = conn.Close()
	}
}

// refuse closes a connection that could not be set up, and counts the failure.
func (l *listener) refuse(raw net.Conn, kind Failure, err error) {
	_ = raw.Close()
	if l.ctx.Err() == nil && !errors.Is(err, errNothingSent) {
		l.keys.failures.add(kind, raw.RemoteAddr(), err)
	}
}

// handshake does the server's side of the handshake, and identifies the peer. With Options.Plain it also accepts a
// connection that does not begin as TLS. The Failure has a meaning only with an error.
func (k *Keys) handshake(raw net.Conn) (net.Conn, Failure, error) {
	s := &socket{Conn: raw, first: make([]byte, 1)}
	if _, err := io.ReadFull(raw, s.first); err != nil {
		if errors.Is(err, io.EOF) {
			err = errNothingSent
		}
		return nil, FailedOther, err
	}
	if s.first[0] != tlsFirstByte {
		if k.opts.Plain {
			return k.plain.track(s), "", nil
		}
		refusePlainRequest(s)
		return nil, FailedPlain, errNeedsTLS
	}
	conn := tls.Server(s, k.current.Load().listen)
	if err := conn.Handshake(); err != nil { //nolint:noctx // the deadline bounds it
		if s.otherSecret {
			return nil, FailedSecret, errOtherSecret
		}
		return nil, FailedOther, fmt.Errorf("%w (a client that does not trust the certificate needs the one that client -ca prints)", err)
	}
	state := conn.ConnectionState()
	// A certificate on an HTTP/2 connection was not verified, so it must not give a role. See Keys.configure.
	if len(state.PeerCertificates) == 0 || state.NegotiatedProtocol == http2 {
		peer := access.Peer{Encrypted: true}
		if len(state.PeerCertificates) > 0 {
			peer.Key = string(access.KeyCredential(state.PeerCertificates[0].RawSubjectPublicKeyInfo))
		}
		return &Conn{Conn: conn, socket: s, keys: k, peer: peer}, "", nil
	}
	c, err := k.memberConn(conn, s)
	return c, FailedOther, err
}

// awaitActivation waits for a member's activateByte, and echoes it. It has no deadline, because a spare connection may
// stay unused for any time.
func (c *Conn) awaitActivation() error {
	b := make([]byte, 1)
	_, err := c.Read(b)
	if err == nil {
		_, err = c.Write(b)
	}
	return err
}

// refusePlainRequest answers an HTTP request that came without encryption, with an error that says what to do.
func refusePlainRequest(s *socket) {
	_ = s.SetDeadline(time.Now().Add(plainAnswerTimeout)) // A broken connection fails the write too.
	body, err := json.Marshal(web.ErrorBodyOf(problem.Errorf(problem.BadRequest,
		"this port uses encryption: use https:// and the certificate that client -ca prints; monitors, nodes, the command line and the Go library need the secret file")))
	must(err)
	_, err = fmt.Fprintf(s, "HTTP/1.1 %d %s\r\nContent-Type: %s\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s",
		http.StatusBadRequest, http.StatusText(http.StatusBadRequest), web.ErrorType, len(body), body)
	if err != nil {
		return
	}
	// Read the rest of the request. Closing with unread data resets the connection, which could destroy the answer.
	if c, ok := s.Conn.(interface{ CloseWrite() error }); ok && c.CloseWrite() == nil {
		_, _ = io.Copy(io.Discard, io.LimitReader(s, maxFileSize))
	}
}

const (
	// maxHandshakes bounds the concurrent handshakes from all unknown hosts together.
	maxHandshakes = 32
	// maxHostHandshakes bounds the concurrent handshakes from one unknown host.
	maxHostHandshakes = maxHandshakes / 4
	// maxMemberHandshakes bounds the concurrent handshakes from one host of a member.
	maxMemberHandshakes = 32
	// maxPendingConns bounds the pending connections from unknown hosts, whatever [Keys.Listen] is given. Each takes
	// a little memory.
	maxPendingConns = 1024
)

// handshakeLimiter bounds the handshakes that run at a time, and the connections that wait for one.
//
// A handshake costs CPU time, and any client can start one, or stall it until the timeout. With one common limit, a
// flood of connections would keep members out. The only thing known before the handshake is the remote host. So each
// host has its own slots, and unknown hosts also need one of the shared slots. A known host never waits for another
// host.
//
// Slots are buffered channels. A connection takes its host's slot first, so that one host cannot fill the shared slots
// or their queue. mu is never held during a wait. A connection is pending while it waits for slots or holds them.
type handshakeLimiter struct {
	known      func(host string) bool // reports whether a host belongs to a member; may be nil
	maxPending int                    // bounds pending; one host, known or not, may have a quarter as many
	shared     chan struct{}          // the slots that unknown hosts share

	mu      sync.Mutex            // guards the fields below, and hostSlots.pending
	hosts   map[string]*hostSlots // the hosts with pending connections
	pending int                   // the pending connections from unknown hosts
}

// hostSlots is the state of one remote host in a handshakeLimiter.
type hostSlots struct {
	slots   chan struct{}
	known   bool
	pending int
}

func newHandshakeLimiter(known func(host string) bool, maxPending int) *handshakeLimiter {
	return &handshakeLimiter{
		known:      known,
		maxPending: min(maxPending, maxPendingConns),
		shared:     make(chan struct{}, maxHandshakes),
		hosts:      map[string]*hostSlots{},
	}
}

// acquire waits until a handshake from a host may run, and returns the function that releases its slots. It returns
// nil if too many connections are pending, if done is closed, or after handshakeTimeout.
func (l *handshakeLimiter) acquire(from string, done <-chan struct{}) (release func()) {
	h := l.addPending(from)
	if h == nil {
		return nil
	}
	timeout := time.NewTimer(handshakeTimeout)
	defer timeout.Stop()
	semaphores := []chan struct{}{h.slots}
	if !h.known {
		semaphores = append(semaphores, l.shared)
	}
	release = func() {
		for _, slots := range semaphores {
			<-slots
		}
		l.removePending(from, h)
	}
	for i, slots := range semaphores {
		select {
		case slots <- struct{}{}:
			continue
		case <-timeout.C:
		case <-done:
		}
		semaphores = semaphores[:i] // Release only the slots that were taken.
		release()
		return nil
	}
	return release
}

// addPending counts a connection from a host, and returns the host's state. It returns nil if too many are pending.
func (l *handshakeLimiter) addPending(from string) *hostSlots {
	known := l.known != nil && l.known(from)
	l.mu.Lock()
	defer l.mu.Unlock()
	h := l.hosts[from]
	switch {
	case h != nil && h.pending >= l.maxPending/4, !known && l.pending >= l.maxPending:
		return nil
	case h == nil:
		h = &hostSlots{slots: make(chan struct{}, maxHostHandshakes), known: known}
		if known {
			h.slots = make(chan struct{}, maxMemberHandshakes)
		}
		l.hosts[from] = h
	}
	h.pending++
	if !h.known {
		l.pending++
	}
	return h
}

// removePending undoes addPending.
func (l *handshakeLimiter) removePending(from string, h *hostSlots) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !h.known {
		l.pending--
	}
	h.pending--
	if h.pending == 0 {
		delete(l.hosts, from)
	}
}
