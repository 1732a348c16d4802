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
	// plainHostTTL is how long a host stays listed after its last connection without encryption has ended.
	plainHostTTL = 10 * time.Minute
	// maxPlainHosts bounds the listed hosts.
	maxPlainHosts = 100
)

// plainHosts lists the hosts that connect without encryption to a process with Options.Plain. The cluster's status
// shows them, so that an operator knows when encryption can be enforced.
type plainHosts struct {
	mu     sync.Mutex // guards byHost and its elements
	byHost map[string]*plainHost
}

type plainHost struct {
	open int       // the number of open connections
	last time.Time // when a connection last began or ended
}

// plainConn is a connection without encryption that plainHosts counts until it is closed.
type plainConn struct {
	*socket
	onClose func()
}

// Close implements [net.Conn].
func (c *plainConn) Close() error {
	c.onClose()
	return c.socket.Close()
}

// track lists the host of s, and returns the connection to use in its place.
func (p *plainHosts) track(s *socket) net.Conn {
	host := hostOf(s.RemoteAddr())
	p.mu.Lock()
	defer p.mu.Unlock()
	h := p.byHost[host]
	if h == nil {
		h = new(plainHost)
		p.prune()
		if len(p.byHost) < maxPlainHosts {
			p.byHost[host] = h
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

// prune creates the map if necessary, and drops the hosts whose plainHostTTL is over. p.mu must be held.
func (p *plainHosts) prune() {
	if p.byHost == nil {
		p.byHost = map[string]*plainHost{}
	}
	maps.DeleteFunc(p.byHost, func(_ string, h *plainHost) bool {
		return h.open == 0 && time.Since(h.last) >= plainHostTTL
	})
}

// hosts returns the hosts that are connected, or were within plainHostTTL, in sorted order.
func (p *plainHosts) hosts() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.prune()
	return slices.Sorted(maps.Keys(p.byHost))
}

// ListenPlain wraps the listener of a process without a secret. It logs attempts to connect with TLS, because they
// usually mean that this process lacks the secret that the others have.
func ListenPlain(ln net.Listener, log zerolog.Logger) net.Listener {
	return &noSecretListener{ln, &failures{log: log}}
}

type noSecretListener struct {
	net.Listener
	failures *failures
}

// Accept implements [net.Listener].
func (l *noSecretListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &noSecretConn{Conn: conn, failures: l.failures}, nil
}

// noSecretConn is a connection to a process without a secret.
type noSecretConn struct {
	net.Conn
	failures *failures // nil after the first byte
}

// Read implements [net.Conn]. It logs a first byte that begins a TLS handshake, and passes it on. The HTTP server then
// answers with an error, from which the client learns that this process does not encrypt.
func (c *noSecretConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 && c.failures != nil {
		if b[0] == tlsFirstByte {
			c.failures.add(FailedSecret, c.RemoteAddr(), errNoSecret)
		}
		c.failures = nil
	}
	return n, err
}

// NetConn returns the wrapped connection.
func (c *noSecretConn) NetConn() net.Conn { return c.Conn }
