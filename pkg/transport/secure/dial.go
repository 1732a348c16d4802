package secure

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
)

// activateByte is the first byte that a member sends after the handshake. The server echoes it to confirm that it
// accepted the member. A TLS 1.3 handshake does not tell the client whether its certificate was accepted, so without
// the echo, a rejection would look like a connection failure after a request was sent.
const activateByte = '+'

// handshakeTimeout is the TLS handshake timeout for both client and server.
const handshakeTimeout = 5 * time.Second

// Dial connects to an address, like [net.Dialer.DialContext].
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Dial connects to another member, like [net.Dialer.DialContext], using an idle connection if one is available. It
// returns only after the peer has accepted this process, so an error guarantees that no request was sent.
func (k *Keys) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	if c := k.idlePool.get(ctx, address); c != nil {
		return c, nil
	}
	conn, err := k.DialNew(ctx, network, address)
	if _, encrypted := conn.(*Conn); encrypted {
		k.idlePool.refill(address)
	}
	return conn, err
}

// DialNew is like [Keys.Dial], but never uses an idle connection.
func (k *Keys) DialNew(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := k.connect(ctx, network, address)
	if err == nil {
		err = c.activate(ctx)
		if err != nil {
			_ = c.Close()
		}
	}
	setupErr, ok := errors.AsType[*setupError](err)
	switch {
	case err == nil:
		return c, nil
	case !ok:
		return nil, err // The TCP dial failed.
	case k.opts.AllowPlaintext && ctx.Err() == nil && !errors.Is(err, errUnknownAuthority):
		return k.opts.Dial(ctx, network, address) // The peer may not have a secret yet.
	}
	// The "dial" operation tells callers that nothing was sent.
	return nil, &net.OpError{Op: "dial", Net: network, Addr: setupErr.peer, Err: setupErr.error}
}

// connect dials and performs the TLS handshake. The connection must be activated before use.
func (k *Keys) connect(ctx context.Context, network, address string) (*Conn, error) {
	raw, err := k.opts.Dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	s := &socket{Conn: raw}
	conn := tls.Client(s, k.current.Load().dial)
	var c *Conn
	err = s.runSetupStep(ctx, func() (err error) {
		if err := conn.Handshake(); err != nil { //nolint:noctx // runSetupStep bounds it
			return err
		}
		c, err = k.memberConn(conn, s)
		return err
	})
	if err != nil {
		_ = raw.Close()
		return nil, err
	}
	return c, nil
}

// memberConn registers and returns a member connection after a successful handshake, on either side. It fails if the
// secret that verified the peer has since been revoked.
func (k *Keys) memberConn(conn *tls.Conn, s *socket) (*Conn, error) {
	state := conn.ConnectionState()
	peer, err := parsePeerCertificate(state.PeerCertificates[0])
	if err != nil {
		return nil, err
	}
	chain := state.VerifiedChains[0]
	root := chain[len(chain)-1]
	for _, a := range k.current.Load().authorities {
		if !root.Equal(a.cert) {
			continue
		}
		c := &Conn{Conn: conn, socket: s, keys: k, peer: peer, secretID: a.ID}
		if k.register(c) {
			return c, nil
		}
	}
	return nil, errSecretRevoked
}

// activate sends activateByte and waits for the echo. The server's listener does not return the connection from Accept
// until then.
func (c *Conn) activate(ctx context.Context) error {
	return c.socket.runSetupStep(ctx, func() error {
		response := []byte{activateByte}
		if _, err := c.Write(response); err != nil {
			return fmt.Errorf("%w: %w", errNotAccepted, err)
		}
		if _, err := c.Read(response); err != nil {
			return fmt.Errorf("%w: %w", errNotAccepted, err)
		}
		return nil
	})
}

// runSetupStep runs one step of connection setup, interrupting it when ctx is done or handshakeTimeout expires. Any
// error is a [*setupError].
func (s *socket) runSetupStep(ctx context.Context, step func() error) error {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	// A deadline in the past interrupts a pending read or write.
	stop := context.AfterFunc(ctx, func() { _ = s.SetDeadline(time.Unix(1, 0)) })
	err := step()
	if !stop() {
		err = ctx.Err() // Even if the step succeeded, the expired deadline makes the connection unusable.
	}
	if err != nil {
		return &setupError{explainSetupError(err), s.RemoteAddr()}
	}
	return nil
}

// explainSetupError translates crypto/tls errors that have a likely cause into errors that an operator can act on.
func explainSetupError(err error) error {
	if errors.Is(err, errCAMismatch) {
		return errCAMismatch
	}
	if _, plain := errors.AsType[tls.RecordHeaderError](err); plain {
		return errPeerPlain
	}
	// Members verify each other at a fixed time, so only a --tls-cert certificate can be outside its validity period.
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return MismatchError("peer certificate has expired or is not yet valid (" + invalid.Detail +
			"): renew its --tls-cert, or correct the local clock")
	}
	if _, other := errors.AsType[*tls.CertificateVerificationError](err); other {
		return errUnknownAuthority
	}
	return fmt.Errorf("TLS handshake: %w", err)
}

// setupError reports that TLS setup failed on an established TCP connection.
type setupError struct {
	error
	peer net.Addr
}

// Unwrap returns the cause.
func (e *setupError) Unwrap() error { return e.error }

const (
	// idleConnsPerAddress is the number of idle connections kept per address. During a failover, a monitor needs three
	// concurrently: to probe the candidate, to send it the assignment and to forward requests.
	idleConnsPerAddress = 3
	// maxIdleAddresses limits the number of addresses with idle connections.
	maxIdleAddresses = 32
	// refillDelay is the delay before replacing a used connection. A handshake costs about 1 ms of CPU time, which an
	// ongoing failover needs for other work.
	refillDelay = time.Second
	// activationTimeout limits the total time that Dial spends activating idle connections before it opens a new one. A
	// firewall may have expired an idle connection and be dropping its packets.
	activationTimeout = 100 * time.Millisecond
)

// idlePool holds connections to other members that have completed the TLS handshake but are not yet in use.
//
// A failover opens several connections on its critical path, and a late probe counts as a failure. A new TLS connection
// costs three round trips and about 1 ms of CPU time. Session resumption does not help: it saves no round trip, and a
// ticket would outlive a revoked secret. After each Dial, the pool therefore prepares a few more connections to the same
// address. Using one costs a single round trip, the same as a plaintext connection.
//
// An ordinary idle pool is not sufficient, because its connections may have died unnoticed, and a request on a dead
// connection has an unknown outcome. The invariant here is that get returns a connection only if the server echoed
// activateByte on it during that call, so no health checks are needed. Until activation, the server keeps the
// connection in its listener, where the HTTP server's timeouts and limits do not apply. A connection is handed out once
// and never returned to the pool.
//
// get runs on the caller's goroutine. Each address has at most one refill goroutine, and run waits for all of them. mu
// is not held during a handshake or an activation. It is held while closing connections, which acquires the Keys mutex
// and does not block.
type idlePool struct {
	connect func(ctx context.Context, network, address string) (*Conn, error)

	mu        sync.Mutex         // guards the fields below
	ctx       context.Context    // run's context; nil unless run is active
	conns     map[string][]*Conn // by address, oldest first; no slice is empty
	refilling map[string]bool    // addresses with a refill goroutine
	wg        sync.WaitGroup     // tracks the refill goroutines
}

// run enables the pool until ctx is done, then closes all its connections.
func (p *idlePool) run(ctx context.Context) {
	p.mu.Lock()
	p.ctx, p.conns, p.refilling = ctx, map[string][]*Conn{}, map[string]bool{}
	p.mu.Unlock()
	<-ctx.Done()
	p.mu.Lock()
	p.ctx = nil // No new refill can start, so the Wait below is safe.
	p.mu.Unlock()
	p.wg.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, all := range p.conns {
		for _, c := range all {
			_ = c.Close()
		}
	}
	p.conns = nil
}

// get returns an activated connection to address, or nil if no idle connection is usable.
func (p *idlePool) get(ctx context.Context, address string) *Conn {
	ctx, cancel := context.WithTimeout(ctx, activationTimeout)
	defer cancel()
	for c := p.pop(address); c != nil; c = p.pop(address) {
		if !c.draining.Load() && c.activate(ctx) == nil {
			p.refill(address)
			return c
		}
		_ = c.Close()
	}
	return nil
}

// pop removes and returns the oldest connection to address, or nil if there is none.
func (p *idlePool) pop(address string) *Conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	all := p.conns[address]
	switch len(all) {
	case 0:
		return nil
	case 1:
		delete(p.conns, address)
	default:
		p.conns[address] = all[1:]
	}
	return all[0]
}

// migrate starts replacing the idle connections that do not use the given secret. This succeeds once the peer has the
// secret too.
//
// All connections that use a revoked secret are closed together. If that included the idle ones, probes and standbys
// would all need new handshakes at the same moment. They could time out, causing a failover from a healthy primary.
func (p *idlePool) migrate(secretID string) {
	var old []string
	p.mu.Lock()
	for address, all := range p.conns {
		if all[0].secretID != secretID {
			old = append(old, address)
		}
	}
	p.mu.Unlock()
	for _, address := range old {
		p.refill(address)
	}
}

// refill starts a goroutine that fills the pool for address after refillDelay, unless one is already running.
func (p *idlePool) refill(address string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ctx == nil || p.refilling[address] {
		return
	}
	if p.conns[address] == nil && len(p.conns) >= maxIdleAddresses {
		return
	}
	p.refilling[address] = true
	ctx := p.ctx
	p.wg.Go(func() {
		_ = wake.Sleep(ctx, refillDelay)
		for p.add(ctx, address) {
		}
	})
}

// add opens a connection to address, evicting the oldest one if the pool is full. It reports whether another is needed,
// because the pool is not full or its oldest connection uses a different secret than the new one. An error stops the
// refill until the next Dial.
func (p *idlePool) add(ctx context.Context, address string) bool {
	c, err := p.connect(ctx, "tcp", address)
	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil {
		all := append(p.conns[address], c)
		if len(all) > idleConnsPerAddress {
			_ = all[0].Close()
			all = all[1:]
		}
		p.conns[address] = all
		if len(all) < idleConnsPerAddress || all[0].secretID != c.secretID {
			return true
		}
	}
	delete(p.refilling, address)
	return false
}
