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
	line   string      // id of the secret's line that a member's connection rests on; empty for a stranger's
	ending atomic.Bool // the line was deleted
}

// Close implements [net.Conn]. It does not wait for the peer, because callers may hold locks.
//
// Members get no farewell: all their messages have a length. Strangers get one if there is room
// for it, because some clients take a missing one for an attack.
func (c *Conn) Close() error {
	if c.line == "" {
		c.socket.closing.Store(true)
		return c.Conn.Close()
	}
	c.keys.forget(c)
	return c.socket.Close()
}

// PeerOf returns who is at the other end of a connection: the zero value if it is not
// encrypted.
func PeerOf(c net.Conn) access.Peer {
	if c, ok := c.(*Conn); ok {
		return c.peer
	}
	return access.Peer{}
}

// IsStranger returns true for an encrypted connection whose client has no certificate of the
// cluster.
func IsStranger(c net.Conn) bool { return PeerOf(c).IsStranger() }

// IsEnding returns true if a connection will soon be closed, because its line of the secret was
// deleted.
func IsEnding(c net.Conn) bool {
	s, ok := c.(*Conn)
	return ok && s.ending.Load()
}

// Socket returns the connection below the encryption.
func Socket(c net.Conn) net.Conn {
	for {
		above, ok := c.(interface{ NetConn() net.Conn })
		if !ok {
			return c
		}
		c = above.NetConn()
	}
}

// farewellWait bounds the farewell of a connection whose peer does not read.
const farewellWait = time.Millisecond

// socket is a connection of which the first byte was read.
type socket struct {
	net.Conn
	first   []byte      // not read again yet
	foreign bool        // a member with another secret is at the other end
	closing atomic.Bool // set by [Conn.Close]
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

// SetWriteDeadline implements [net.Conn]. Package tls would wait 5 s to say farewell.
func (s *socket) SetWriteDeadline(t time.Time) error {
	if s.closing.Load() {
		if soon := time.Now().Add(farewellWait); t.After(soon) {
			t = soon
		}
	}
	return s.Conn.SetWriteDeadline(t)
}

// NetConn returns the connection itself, as [tls.Conn] does.
func (s *socket) NetConn() net.Conn { return s.Conn }

// hostOf returns the host of an address, without its port.
func hostOf(a net.Addr) string {
	host, _, err := net.SplitHostPort(a.String())
	if err != nil {
		return a.String()
	}
	return host
}
