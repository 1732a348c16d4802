package secure

import (
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/rs/zerolog"
)

const (
	// plainFor is how long a host counts as one that comes without encryption.
	plainFor = 10 * time.Minute
	// maxPlain bounds the hosts that are kept.
	maxPlain = 100
)

// plainHosts are the hosts that connect without encryption.
type plainHosts struct {
	mu sync.Mutex // guards by
	by map[string]*plainHost
}

type plainHost struct {
	open int       // connections
	last time.Time // when one began or ended
}

// plainConn is a connection without encryption.
type plainConn struct {
	*socket
	end func()
}

// Close implements [net.Conn].
func (c *plainConn) Close() error {
	c.end()
	return c.socket.Close()
}

func (p *plainHosts) accept(s *socket) net.Conn {
	host := hostOf(s.RemoteAddr())
	p.mu.Lock()
	defer p.mu.Unlock()
	h := p.by[host]
	if h == nil {
		h = new(plainHost)
		p.tidy()
		if len(p.by) < maxPlain {
			p.by[host] = h
		}
	}
	h.open++
	h.last = time.Now()
	return &plainConn{s, sync.OnceFunc(func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		h.open--
		h.last = time.Now()
	})}
}

// tidy drops hosts that no longer count. p.mu is held.
func (p *plainHosts) tidy() {
	if p.by == nil {
		p.by = map[string]*plainHost{}
	}
	maps.DeleteFunc(p.by, func(_ string, h *plainHost) bool { return h.open == 0 && time.Since(h.last) >= plainFor })
}

// hosts returns those that have connected in the last ten minutes, or are still connected.
func (p *plainHosts) hosts() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.tidy()
	return slices.Sorted(maps.Keys(p.by))
}

// ListenPlain returns the listener of a process without a secret. It notices members that have
// one: they cannot connect.
func ListenPlain(ln net.Listener, log zerolog.Logger) net.Listener {
	return &plainListener{ln, &failures{log: log}}
}

type plainListener struct {
	net.Listener
	failed *failures
}

// Accept implements [net.Listener].
func (l *plainListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &unencrypted{Conn: conn, failed: l.failed}, nil
}

// unencrypted is a connection to a process without a secret.
type unencrypted struct {
	net.Conn
	failed *failures // nil after the first byte
}

// Read implements [net.Conn]. HTTP refuses what follows the first byte of a handshake, and the
// answer tells the other side that there is no encryption here.
func (c *unencrypted) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 && c.failed != nil {
		if b[0] == firstByte {
			c.failed.note(FailedSecret, c.RemoteAddr(), errNoSecret)
		}
		c.failed = nil
	}
	return n, err
}

// NetConn returns the connection itself.
func (c *unencrypted) NetConn() net.Conn { return c.Conn }
