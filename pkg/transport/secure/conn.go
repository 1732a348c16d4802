package secure

import (
	"crypto/tls"
	"net"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/access"
)

// Conn is an encrypted connection.
type Conn struct {
	*tls.Conn
	socket *socket
	keys   *Keys
	peer   access.Peer
	line   string      // the id of the line that verified the peer; empty unless both ends are members
	ending atomic.Bool // the line was deleted, and the connection will be closed
}

// Close implements [net.Conn]. It does not wait for the peer, because callers may hold locks.
//
// Between members it sends no close_notify alert: all their messages have a length, so truncation is noticed anyway.
// On other connections it sends the alert if the socket takes it at once, because some clients treat a missing one as
// an attack.
func (c *Conn) Close() error {
	if c.line == "" {
		c.socket.closing.Store(true)
		return c.Conn.Close()
	}
	c.keys.unregister(c)
	return c.socket.Close()
}

// PeerOf returns the process at the other end of a connection, or the zero value if the connection is not encrypted.
func PeerOf(c net.Conn) access.Peer {
	if c, ok := c.(*Conn); ok {
		return c.peer
	}
	return access.Peer{}
}

// IsUnauthenticated reports whether a connection is encrypted, but its client has shown no certificate of the cluster.
func IsUnauthenticated(c net.Conn) bool { return PeerOf(c).IsUnauthenticated() }

// IsEnding reports whether a connection will soon be closed, because its line of the secret was deleted.
func IsEnding(c net.Conn) bool {
	s, ok := c.(*Conn)
	return ok && s.ending.Load()
}

// Socket returns the innermost connection that c wraps, below the encryption and all other layers.
func Socket(c net.Conn) net.Conn {
	for {
		above, ok := c.(interface{ NetConn() net.Conn })
		if !ok {
			return c
		}
		c = above.NetConn()
	}
}

// closeNotifyTimeout bounds the write of the close_notify alert to a peer that does not read.
const closeNotifyTimeout = time.Millisecond

// socket is the connection below TLS. It can replay the first byte, which the listener reads to recognize TLS.
type socket struct {
	net.Conn
	first       []byte      // the byte that the next Read returns; empty if there is none
	otherSecret bool        // set in the handshake if the client has offered only lines that this process lacks
	closing     atomic.Bool // set by [Conn.Close]
}

// Read implements [net.Conn].
func (s *socket) Read(b []byte) (int, error) {
	if len(s.first) > 0 && len(b) > 0 {
		n := copy(b, s.first)
		s.first = nil
		return n, nil
	}
	return s.Conn.Read(b)
}

// SetWriteDeadline implements [net.Conn]. During Close it shortens the deadline to closeNotifyTimeout, because package
// tls would wait for 5 s.
func (s *socket) SetWriteDeadline(t time.Time) error {
	if s.closing.Load() {
		if soon := time.Now().Add(closeNotifyTimeout); t.After(soon) {
			t = soon
		}
	}
	return s.Conn.SetWriteDeadline(t)
}

// NetConn returns the wrapped connection, as [tls.Conn] does.
func (s *socket) NetConn() net.Conn { return s.Conn }

// hostOf returns the host of an address, without its port.
func hostOf(a net.Addr) string {
	host, _, err := net.SplitHostPort(a.String())
	if err != nil {
		return a.String()
	}
	return host
}
