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
	// plainHostTTL is how long a host remains listed after its last plaintext connection closes.
	plainHostTTL = 10 * time.Minute
	// maxPlainHosts limits the number of listed hosts.
	maxPlainHosts = 100
)

// plainHosts tracks the hosts that connect in plaintext to a process with Options.AllowPlaintext. The cluster status
// lists them, so that an operator can tell when it is safe to enforce TLS.
type plainHosts struct {
	mu     sync.Mutex // guards byHost and its elements
	byHost map[string]*plainHost
}

type plainHost struct {
	openConns  int       // number of open connections
	lastActive time.Time // when a connection was last opened or closed
}

// plainConn is a plaintext connection that plainHosts counts until it is closed.
type plainConn struct {
	*socket
	onClose func()
}

// Close implements [net.Conn].
func (c *plainConn) Close() error {
	c.onClose()
	return c.socket.Close()
}

// track records the remote host of s, and returns the connection to use in place of s.
func (p *plainHosts) track(s *socket) net.Conn {
	host := addrHost(s.RemoteAddr())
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
	h.openConns++
	h.lastActive = time.Now()
	return &plainConn{s, sync.OnceFunc(func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		h.openConns--
		h.lastActive = time.Now()
	})}
}

// prune initializes the map if necessary and removes expired hosts. p.mu must be held.
func (p *plainHosts) prune() {
	if p.byHost == nil {
		p.byHost = map[string]*plainHost{}
	}
	maps.DeleteFunc(p.byHost, func(_ string, h *plainHost) bool {
		return h.openConns == 0 && time.Since(h.lastActive) >= plainHostTTL
	})
}

// hosts returns the sorted list of hosts that are connected or were connected within plainHostTTL.
func (p *plainHosts) hosts() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.prune()
	return slices.Sorted(maps.Keys(p.byHost))
}

// ListenPlain wraps the listener of a process without a secret. It logs TLS connection attempts, which usually mean
// that this process is missing the secret that the others have.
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

// noSecretConn is a connection accepted by a process without a secret.
type noSecretConn struct {
	net.Conn
	failures *failures // nil after the first byte
}

// Read implements [net.Conn]. If the first byte starts a TLS handshake, Read logs that and still returns the data. The
// HTTP server then responds with an error, which tells the client that this process does not use TLS.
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
