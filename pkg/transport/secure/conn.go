package secure

import (
	"crypto/tls"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/access"
)

// Conn is a TLS connection.
type Conn struct {
	*tls.Conn
	socket   *socket
	keys     *Keys
	peer     access.Peer
	secretID string      // ID of the secret that verified the peer; empty unless both ends are members
	draining atomic.Bool // the secret was revoked, and the connection is about to be closed
}

// Read implements [net.Conn].
func (c *Conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 && c.socket.limited {
		c.socket.handshakeBytes.Store(0)
	}
	return n, err
}

// Close implements [net.Conn]. It does not wait for the peer, because callers may hold locks.
//
// Between members, it sends no close_notify alert, because all their messages are length-delimited and truncation is
// detected anyway. On other connections, it sends the alert if it can do so without blocking, because some clients
// treat a missing alert as an attack.
func (c *Conn) Close() error {
	if c.secretID == "" {
		c.socket.closing.Store(true)
		cork(Socket(c.socket)) // see socket.Close

		// A Read may be blocked responding to a key update, and crypto/tls would wait for it.
		_ = c.socket.SetWriteDeadline(time.Now().Add(closeNotifyTimeout))
		return c.Conn.Close()
	}
	c.keys.unregister(c)
	return c.socket.Close()
}

// ConnPeer returns the identity of c's peer, or the zero value if c is not encrypted.
func ConnPeer(c net.Conn) access.Peer {
	if c, ok := c.(*Conn); ok {
		return c.peer
	}
	return access.Peer{}
}

// IsDraining reports whether c is about to be closed because its secret was revoked.
func IsDraining(c net.Conn) bool {
	s, ok := c.(*Conn)
	return ok && s.draining.Load()
}

// Socket returns the innermost connection wrapped by c, beneath TLS and any other layers.
func Socket(c net.Conn) net.Conn {
	for {
		wrapper, ok := c.(interface{ NetConn() net.Conn })
		if !ok {
			return c
		}
		c = wrapper.NetConn()
	}
}

// DiscardUnsent makes Close reset the connection. Otherwise the kernel would keep retransmitting for minutes, and a write
// could arrive after a partition heals, long after its caller gave up.
func DiscardUnsent(socket net.Conn) {
	if tcp, ok := Socket(socket).(interface{ SetLinger(seconds int) error }); ok {
		_ = tcp.SetLinger(0) // It fails only if the socket is already closed.
	}
}

// closeNotifyTimeout is the write timeout for the close_notify alert, in case the peer is not reading.
const closeNotifyTimeout = time.Millisecond

// maxHandshakeBytes limits the bytes that a client may send during its handshake, or later without delivering application
// data. Otherwise crypto/tls would buffer a 256 KiB message for any unauthenticated client. A data record is at most 17
// KiB.
const maxHandshakeBytes = 32 << 10

var errHandshakeTooLarge = errors.New("TLS handshake messages exceed 32 KiB: present a shorter certificate chain")

// socket is the connection beneath TLS. It can replay the first byte, which the listener consumes to detect TLS.
type socket struct {
	net.Conn
	peeked         []byte      // byte to return from the next Read; may be empty
	secretMismatch bool        // set during the handshake if the client offered only unknown secrets
	closing        atomic.Bool // set by [Conn.Close]

	// These fields apply only to TLS connections accepted by a listener.
	limited        bool         // maxHandshakeBytes applies
	handshakeBytes atomic.Int64 // bytes read since [Conn.Read] last returned data
	ticket         *cpuTicket   // nil after the handshake
}

// Read implements [net.Conn].
func (s *socket) Read(b []byte) (int, error) {
	if len(s.peeked) > 0 && len(b) > 0 {
		n := copy(b, s.peeked)
		s.peeked = nil
		return n, nil
	}
	if !s.limited {
		return s.Conn.Read(b)
	}
	if s.handshakeBytes.Load() > maxHandshakeBytes {
		return 0, errHandshakeTooLarge
	}
	s.ticket.release()
	n, err := s.Conn.Read(b)
	s.handshakeBytes.Add(int64(n))
	if err := s.ticket.acquire(); err != nil {
		return 0, err // crypto/tls would spend CPU on any bytes returned.
	}
	return n, err
}

// Write implements [net.Conn].
func (s *socket) Write(b []byte) (int, error) {
	if s.ticket == nil {
		return s.Conn.Write(b)
	}
	s.ticket.release()
	s.ticket.responded = true
	n, err := s.Conn.Write(b)
	if err != nil {
		return n, err
	}
	return n, s.ticket.acquire()
}

// SetWriteDeadline implements [net.Conn]. During Close, it caps the deadline at closeNotifyTimeout, because crypto/tls
// would wait 5 s.
func (s *socket) SetWriteDeadline(t time.Time) error {
	if s.closing.Load() {
		if limit := time.Now().Add(closeNotifyTimeout); t.After(limit) {
			t = limit
		}
	}
	return s.Conn.SetWriteDeadline(t)
}

// Close implements [net.Conn]. During [Conn.Close], it sends the corked alert and a FIN in one segment.
//
// Both ends often close simultaneously, and one that has not read the other's alert then sends a reset instead of a FIN.
// Linux's connection tracking can ignore such a reset if it has seen no FIN. For five minutes, a Kubernetes Service
// would send any new connection from the same port to the same pod, even if that pod is gone.
func (s *socket) Close() error {
	if tcp, ok := Socket(s).(*net.TCPConn); ok && s.closing.Load() {
		_ = tcp.CloseWrite() // It fails if the peer has already reset the connection.
	}
	return s.Conn.Close()
}

// NetConn returns the wrapped connection, as [tls.Conn] does.
func (s *socket) NetConn() net.Conn { return s.Conn }

// addrHost returns the host part of an address.
func addrHost(a net.Addr) string {
	host, _, err := net.SplitHostPort(a.String())
	if err != nil {
		return a.String()
	}
	return host
}
