package secure

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"
)

// Dial connects to an address, like [net.Dialer.DialContext].
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// begin is the first byte that a member sends after the handshake, and the answer of a server
// that has accepted it. In TLS 1.3 a client does not learn from the handshake itself whether
// its certificate was accepted.
const begin = '+'

// handshakeTimeout bounds a handshake, at both ends.
const handshakeTimeout = 5 * time.Second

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

// refusal is an error of a connection that was made, but not accepted.
type refusal struct {
	error
	by net.Addr
}

// Unwrap returns what was wrong.
func (r *refusal) Unwrap() error { return r.error }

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
