package secure

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"
)

// begin is the first byte that a member sends after the handshake, and the answer of a server
// that has accepted it. In TLS 1.3 a client does not learn from the handshake itself whether
// its certificate was accepted.
const begin = '+'

// handshakeTimeout bounds a handshake, at both ends.
const handshakeTimeout = 5 * time.Second

// Dial connects to an address, like [net.Dialer.DialContext].
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Dial connects to another member, like [net.Dialer.DialContext]. It returns after the other side
// has accepted this process: if it fails, nothing was sent.
func (k *Keys) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	if c := k.spares.use(ctx, address); c != nil {
		return c, nil
	}
	conn, err := k.DialNew(ctx, network, address)
	if _, encrypted := conn.(*Conn); encrypted {
		k.spares.refill(address)
	}
	return conn, err
}

// DialNew is [Keys.Dial], but never uses a spare connection.
func (k *Keys) DialNew(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := k.connect(ctx, network, address)
	if err == nil {
		if err = c.begin(ctx); err != nil {
			_ = c.Close()
		}
	}
	refused, ok := errors.AsType[*refusal](err)
	switch {
	case err == nil:
		return c, nil
	case !ok:
		return nil, err
	case k.opts.Plain && ctx.Err() == nil && !errors.Is(err, errNotOurs):
		return k.opts.Dial(ctx, network, address)
	}
	return nil, &net.OpError{Op: "dial", Net: network, Addr: refused.by, Err: refused.error}
}

// connect makes an encrypted connection. The other side waits for [Conn.begin].
func (k *Keys) connect(ctx context.Context, network, address string) (*Conn, error) {
	raw, err := k.opts.Dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	s := &socket{Conn: raw}
	conn := tls.Client(s, k.current.Load().dial)
	var c *Conn
	err = s.within(ctx, func() (err error) {
		if err = conn.Handshake(); err == nil { //nolint:noctx // within bounds it
			c, err = k.member(conn, s)
		}
		return err
	})
	if err != nil {
		_ = raw.Close()
		return nil, err
	}
	return c, nil
}

// member returns the connection to another member after the handshake.
func (k *Keys) member(conn *tls.Conn, s *socket) (*Conn, error) {
	state := conn.ConnectionState()
	peer, err := peerOf(state.PeerCertificates[0])
	if err != nil {
		return nil, err
	}
	root := state.VerifiedChains[0][len(state.VerifiedChains[0])-1]
	for _, a := range k.current.Load().authorities {
		if c := (&Conn{Conn: conn, socket: s, keys: k, peer: peer, line: a.ID}); root.Equal(a.cert) && k.keep(c) {
			return c, nil
		}
	}
	return nil, errLineDeleted
}

// begin has the other side accept the connection.
func (c *Conn) begin(ctx context.Context) error {
	return c.socket.within(ctx, func() error {
		answer := []byte{begin}
		_, err := c.Write(answer)
		if err == nil {
			_, err = c.Read(answer)
		}
		if err != nil {
			return fmt.Errorf("%w: %w", errNotAccepted, err)
		}
		return nil
	})
}

// within does a part of the set-up, until ctx ends or handshakeTimeout is over.
func (s *socket) within(ctx context.Context, do func() error) error {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { _ = s.SetDeadline(time.Unix(1, 0)) }) // ends reads and writes
	err := do()
	if !stop() {
		err = ctx.Err()
	}
	if err != nil {
		return &refusal{inWords(err), s.RemoteAddr()}
	}
	return nil
}

// inWords says what a failed handshake means.
func inWords(err error) error {
	if _, plain := errors.AsType[tls.RecordHeaderError](err); plain {
		return errPeerPlain
	}
	if _, other := errors.AsType[*tls.CertificateVerificationError](err); other {
		return errNotOurs
	}
	return fmt.Errorf("set up encryption: %w", err)
}

// refusal is an error of a connection that was made, but not accepted.
type refusal struct {
	error
	by net.Addr
}

// Unwrap returns what was wrong.
func (r *refusal) Unwrap() error { return r.error }

const (
	// sparesEach is how many connections are kept for an address. A monitor needs so many at
	// once after a failure: for a question to the candidate, the order, and the requests.
	sparesEach = 3
	// maxSpared bounds the addresses.
	maxSpared = 32
	// refillAfter is how long the place of a used connection stays empty. A handshake takes
	// about a millisecond, which a failover may need for other things.
	refillAfter = time.Second
	// spareWait bounds the answer on a spare connection. Then a new one is made: a firewall may
	// have forgotten this one.
	spareWait = 100 * time.Millisecond
)

// spares are connections to other members that are encrypted, but not in use yet. A new
// connection then costs one round trip, as without encryption.
type spares struct {
	connect func(ctx context.Context, network, address string) (*Conn, error)

	mu     sync.Mutex         // guards the fields below
	ctx    context.Context    // of run; nil: it does not run
	conns  map[string][]*Conn // by address
	making map[string]bool
	wait   sync.WaitGroup
}

// run keeps spare connections until ctx ends.
func (s *spares) run(ctx context.Context) {
	s.mu.Lock()
	s.ctx, s.conns, s.making = ctx, map[string][]*Conn{}, map[string]bool{}
	s.mu.Unlock()
	<-ctx.Done()
	s.mu.Lock()
	s.ctx = nil // nothing is begun any more
	s.mu.Unlock()
	s.wait.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, all := range s.conns {
		for _, c := range all {
			_ = c.Close()
		}
	}
	s.conns = nil
}

// use returns a spare connection, ready for use, or nil.
func (s *spares) use(ctx context.Context, address string) *Conn {
	ctx, cancel := context.WithTimeout(ctx, spareWait)
	defer cancel()
	for c := s.take(address); c != nil; c = s.take(address) {
		if !c.ending.Load() && c.begin(ctx) == nil {
			s.refill(address)
			return c
		}
		_ = c.Close()
	}
	return nil
}

func (s *spares) take(address string) *Conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := s.conns[address]
	switch len(all) {
	case 0:
		return nil
	case 1:
		delete(s.conns, address)
	default:
		s.conns[address] = all[1:]
	}
	return all[0]
}

// moveTo replaces the connections that rest on another line of the secret, if the other side has this one.
// All connections of a deleted line end together. If the spare ones were among them, probes and standbys
// would need a handshake, and could be too late: a healthy primary would be replaced.
func (s *spares) moveTo(line string) {
	var old []string
	s.mu.Lock()
	for address, all := range s.conns {
		if all[0].line != line {
			old = append(old, address)
		}
	}
	s.mu.Unlock()
	for _, address := range old {
		s.refill(address)
	}
}

// refill makes the missing connections to an address, a little later.
func (s *spares) refill(address string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx == nil || s.making[address] || s.conns[address] == nil && len(s.conns) >= maxSpared {
		return
	}
	s.making[address] = true
	ctx := s.ctx
	s.wait.Go(func() {
		select {
		case <-ctx.Done():
		case <-time.After(refillAfter):
		}
		for s.add(ctx, address) {
		}
	})
}

// add makes a connection, in place of the oldest if there are enough. It returns false if no more are to be made.
func (s *spares) add(ctx context.Context, address string) bool {
	c, err := s.connect(ctx, "tcp", address)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil {
		all := append(s.conns[address], c)
		if len(all) > sparesEach {
			_ = all[0].Close()
			all = all[1:]
		}
		if s.conns[address] = all; len(all) < sparesEach || all[0].line != c.line {
			return true
		}
	}
	delete(s.making, address)
	return false
}
