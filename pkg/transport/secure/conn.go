package secure

import (
	"crypto/tls"
	"errors"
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

// Read implements [net.Conn].
func (c *Conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 && c.socket.bounded {
		c.socket.undelivered.Store(0)
	}
	return n, err
}

// Close implements [net.Conn]. It does not wait for the peer, because callers may hold locks.
//
// Between members it sends no close_notify alert: all their messages have a length, so truncation is noticed anyway.
// On other connections it sends the alert if the socket takes it at once, because some clients treat a missing one as
// an attack.
func (c *Conn) Close() error {
	if c.line == "" {
		c.socket.closing.Store(true)
		// A Read may be blocked in the answer to a key update, and package tls would wait for it.
		_ = c.socket.SetWriteDeadline(time.Now().Add(closeNotifyTimeout))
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

// maxUndelivered bounds the bytes that a client may send for its handshake, and later without any data in them. Package
// tls would buffer a message of 256 KiB for any stranger. A record of data has up to 17 KiB.
const maxUndelivered = 32 << 10

var errTooLong = errors.New("TLS handshake messages exceed 32 KiB: present a shorter certificate chain")

// socket is the connection below TLS. It can replay the first byte, which the listener reads to recognize TLS.
type socket struct {
	net.Conn
	first       []byte      // the byte that the next Read returns; empty if there is none
	otherSecret bool        // set in the handshake if the client has offered only lines that this process lacks
	closing     atomic.Bool // set by [Conn.Close]

	// These fields are for a TLS connection that a listener has accepted.
	bounded     bool         // maxUndelivered applies
	undelivered atomic.Int64 // the bytes that were read since [Conn.Read] last returned data
	ticket      *cpuTicket   // nil after the handshake
}

// Read implements [net.Conn].
func (s *socket) Read(b []byte) (int, error) {
	if len(s.first) > 0 && len(b) > 0 {
		n := copy(b, s.first)
		s.first = nil
		return n, nil
	}
	if !s.bounded {
		return s.Conn.Read(b)
	}
	if s.undelivered.Load() > maxUndelivered {
		return 0, errTooLong
	}
	s.ticket.yield()
	n, err := s.Conn.Read(b)
	s.undelivered.Add(int64(n))
	if err := s.ticket.await(); err != nil {
		return 0, err // Package tls would compute with any bytes that it gets.
	}
	return n, err
}

// Write implements [net.Conn].
func (s *socket) Write(b []byte) (int, error) {
	if s.ticket == nil {
		return s.Conn.Write(b)
	}
	s.ticket.yield()
	s.ticket.responded = true
	n, err := s.Conn.Write(b)
	if err == nil {
		err = s.ticket.await()
	}
	return n, err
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
