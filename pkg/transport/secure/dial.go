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
)

// activateByte is the first byte that a member sends after the handshake. The server echoes it if it has accepted the
// member. In TLS 1.3 the handshake itself does not tell a client whether its certificate was accepted. Without the
// echo, a refusal would look like a connection that broke after a request was sent.
const activateByte = '+'

// handshakeTimeout bounds a handshake, at both ends.
const handshakeTimeout = 5 * time.Second

// Dial connects to an address, like [net.Dialer.DialContext].
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Dial connects to another member, like [net.Dialer.DialContext]. It uses a spare connection if there is one. It
// returns only after the other side has accepted this process. So after an error, no request can have been sent.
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

// DialNew is [Keys.Dial], but never uses a spare connection.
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
		return nil, err // There was no TCP connection.
	case k.opts.Plain && ctx.Err() == nil && !errors.Is(err, errUnknownAuthority):
		return k.opts.Dial(ctx, network, address) // The other process may have no secret yet.
	}
	// Callers recognize by the operation "dial" that nothing was sent.
	return nil, &net.OpError{Op: "dial", Net: network, Addr: setupErr.peer, Err: setupErr.error}
}

// connect opens a connection, and does the TLS handshake. The connection must be activated before it is used.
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

// memberConn returns the registered connection to a member after a successful handshake, at either end. It fails if
// the line that verified the peer was deleted meanwhile.
func (k *Keys) memberConn(conn *tls.Conn, s *socket) (*Conn, error) {
	state := conn.ConnectionState()
	peer, err := peerOf(state.PeerCertificates[0])
	if err != nil {
		return nil, err
	}
	chain := state.VerifiedChains[0]
	root := chain[len(chain)-1]
	for _, a := range k.current.Load().authorities {
		if !root.Equal(a.cert) {
			continue
		}
		c := &Conn{Conn: conn, socket: s, keys: k, peer: peer, line: a.ID}
		if k.register(c) {
			return c, nil
		}
	}
	return nil, errLineDeleted
}

// activate sends activateByte, and waits for its echo. Only then does the server's listener hand out the connection.
func (c *Conn) activate(ctx context.Context) error {
	return c.socket.runSetupStep(ctx, func() error {
		response := []byte{activateByte}
		_, err := c.Write(response)
		if err == nil {
			_, err = c.Read(response)
		}
		if err != nil {
			return fmt.Errorf("%w: %w", errNotAccepted, err)
		}
		return nil
	})
}

// runSetupStep runs a step of the connection's set-up, and interrupts it when ctx ends or after handshakeTimeout.
// Every error is a [*setupError].
func (s *socket) runSetupStep(ctx context.Context, step func() error) error {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	// A deadline in the past interrupts a pending read or write.
	stop := context.AfterFunc(ctx, func() { _ = s.SetDeadline(time.Unix(1, 0)) })
	err := step()
	if !stop() {
		err = ctx.Err() // Even if the step has succeeded, the deadline has made the connection useless.
	}
	if err != nil {
		return &setupError{explainSetupError(err), s.RemoteAddr()}
	}
	return nil
}

// explainSetupError replaces the errors of package tls that have a likely cause by ones that tell an operator what to
// do.
func explainSetupError(err error) error {
	if errors.Is(err, errOtherAuthority) {
		return errOtherAuthority
	}
	if _, plain := errors.AsType[tls.RecordHeaderError](err); plain {
		return errPeerPlain
	}
	// Members verify each other at a fixed time, so only the certificate of --tls-cert can be outside of its dates.
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return Mismatch("peer certificate has expired or is not yet valid (" + invalid.Detail +
			"): renew its --tls-cert, or correct the local clock")
	}
	if _, other := errors.AsType[*tls.CertificateVerificationError](err); other {
		return errUnknownAuthority
	}
	return fmt.Errorf("TLS handshake: %w", err)
}

// setupError is the error of a TCP connection on which encryption could not be set up.
type setupError struct {
	error
	peer net.Addr
}

// Unwrap returns the cause.
func (e *setupError) Unwrap() error { return e.error }

const (
	// idleConnsPerAddress is how many connections are kept for an address. A monitor needs three at once in a failover:
	// to probe the candidate, to send it the assignment, and to forward requests.
	idleConnsPerAddress = 3
	// maxIdleAddresses bounds the addresses for which connections are kept.
	maxIdleAddresses = 32
	// refillDelay is the wait before a used connection is replaced. A handshake takes about a millisecond of CPU time,
	// which a failover in progress needs for other things.
	refillDelay = time.Second
	// activationTimeout bounds the activation of spare connections in one Dial, which then opens a new connection. A
	// firewall may have forgotten an idle connection, and drop its packets.
	activationTimeout = 100 * time.Millisecond
)

// idlePool is a pool of connections to other members that have finished their TLS handshake, but are not in use yet.
//
// A failover opens several connections at its most urgent moment, and a probe that is late counts as a failure. A new
// encrypted connection takes three round trips and about a millisecond of CPU time. Session resumption is no way out:
// it saves no round trip, and a ticket would outlive a deleted line. So after each Dial, the pool prepares a few more
// connections to the same address. Taking one costs a single round trip, like a connection without encryption.
//
// An ordinary pool of idle connections would not do. Its connections may have died unnoticed, and a request on a dead
// connection has an unknown outcome. The invariant here is that get returns a connection only after the server has
// echoed activateByte on it, during that call. So the pool needs no health checks. Until the activation the server
// holds the connection in its listener, where the timeouts and limits of its HTTP server do not apply. A connection is
// handed out once, and never returns to the pool.
//
// get runs on the caller's goroutine. Each address has at most one goroutine that refills it, and run waits for all of
// them. mu is not held during a handshake or an activation. It is held while connections are closed, which takes the
// mutex of Keys and does not block.
type idlePool struct {
	connect func(ctx context.Context, network, address string) (*Conn, error)

	mu        sync.Mutex         // guards the fields below
	ctx       context.Context    // the context of run; nil while run is not running
	conns     map[string][]*Conn // by address, oldest first; never an empty list
	refilling map[string]bool    // the addresses that a goroutine is refilling
	wg        sync.WaitGroup     // those goroutines
}

// run enables the pool until ctx ends, and then closes all its connections.
func (p *idlePool) run(ctx context.Context) {
	p.mu.Lock()
	p.ctx, p.conns, p.refilling = ctx, map[string][]*Conn{}, map[string]bool{}
	p.mu.Unlock()
	<-ctx.Done()
	p.mu.Lock()
	p.ctx = nil // No further refill starts, so the wait below is safe.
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

// get returns an activated connection to address, or nil if no spare one works.
func (p *idlePool) get(ctx context.Context, address string) *Conn {
	ctx, cancel := context.WithTimeout(ctx, activationTimeout)
	defer cancel()
	for c := p.pop(address); c != nil; c = p.pop(address) {
		if !c.ending.Load() && c.activate(ctx) == nil {
			p.refill(address)
			return c
		}
		_ = c.Close()
	}
	return nil
}

// pop removes the oldest connection to address from the pool, and returns it. It returns nil if there is none.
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

// migrate starts to replace the spare connections that use another line than the given one. That succeeds once the
// other side has this line too.
//
// All connections of a deleted line end together. If the spare ones were among them, probes and standbys would need
// new handshakes at the same moment. They could be too late, and a healthy primary would be replaced.
func (p *idlePool) migrate(line string) {
	var old []string
	p.mu.Lock()
	for address, all := range p.conns {
		if all[0].line != line {
			old = append(old, address)
		}
	}
	p.mu.Unlock()
	for _, address := range old {
		p.refill(address)
	}
}

// refill starts a goroutine that fills the pool for address after refillDelay, unless there is one already.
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
		select {
		case <-ctx.Done():
		case <-time.After(refillDelay):
		}
		for p.add(ctx, address) {
		}
	})
}

// add opens a connection to address, which replaces the oldest one if the pool is full. It returns true if another one
// is needed: the pool is not full, or its oldest connection uses another line than the new one. An error ends the
// refill, and the next Dial starts another.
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
		if len(all) < idleConnsPerAddress || all[0].line != c.line {
			return true
		}
	}
	delete(p.refilling, address)
	return false
}
