package uiproxy

import (
	"net"
	"net/http"
	"slices"
	"sync"
)

// MaxConnections limits the number of open connections. A browser needs six.
const MaxConnections = 128

// connections enforces [MaxConnections] by evicting the oldest unauthenticated connection. Rejecting new connections
// instead would let any local process lock the operator out with idle ones.
type connections struct {
	wg sync.WaitGroup // counts connections that the server is still handling

	mu        sync.Mutex // guards the fields below
	trusted   []net.Conn // have presented the token
	untrusted []net.Conn // have not; oldest first
}

// track is the server's ConnState hook.
func (c *connections) track(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		c.wg.Add(1)
		if evicted := c.add(conn); evicted != nil {
			_ = evicted.Close() // the server notices and stops the connection's goroutine
		}
	case http.StateClosed, http.StateHijacked:
		c.remove(conn)
		c.wg.Done()
	case http.StateActive, http.StateIdle:
	}
}

// add registers a new connection and returns the connection to evict, or nil. If all others are authenticated, it
// returns conn itself.
func (c *connections) add(conn net.Conn) (evicted net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.untrusted = append(c.untrusted, conn)
	if len(c.trusted)+len(c.untrusted) > MaxConnections {
		evicted, c.untrusted = c.untrusted[0], c.untrusted[1:]
	}
	return evicted
}

// trust marks conn as authenticated.
func (c *connections) trust(conn net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := slices.Index(c.untrusted, conn); i >= 0 {
		c.untrusted = slices.Delete(c.untrusted, i, i+1)
		c.trusted = append(c.trusted, conn)
	}
}

func (c *connections) remove(conn net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	isConn := func(other net.Conn) bool { return other == conn }
	c.trusted = slices.DeleteFunc(c.trusted, isConn)
	c.untrusted = slices.DeleteFunc(c.untrusted, isConn)
}

// wait blocks until the server is done with all connections. The server must have stopped accepting.
func (c *connections) wait() { c.wg.Wait() }
