package uiproxy

import (
	"net"
	"net/http"
	"slices"
	"sync"
)

// MaxConnections bounds the open connections to the port. A browser needs six.
const MaxConnections = 128

// connections keeps at most [MaxConnections] open. A connection above the limit replaces the oldest one that has not
// shown the token. If it were refused instead, any local program could lock the operator out with idle connections.
type connections struct {
	serving sync.WaitGroup // It counts the connections that the server has not finished with.

	mu        sync.Mutex // guards the fields below
	trusted   []net.Conn // These have shown the token.
	untrusted []net.Conn // These have not. The oldest is first.
}

// track is the server's ConnState.
func (c *connections) track(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		c.serving.Add(1)
		if surplus := c.add(conn); surplus != nil {
			_ = surplus.Close() // The server notices that, and ends the connection's goroutine.
		}
	case http.StateClosed, http.StateHijacked:
		c.remove(conn)
		c.serving.Done()
	case http.StateActive, http.StateIdle:
	}
}

// add counts a new connection. It returns the one that must be closed for it, or nil. If all others have shown the
// token, that is the new one.
func (c *connections) add(conn net.Conn) (surplus net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.untrusted = append(c.untrusted, conn)
	if len(c.trusted)+len(c.untrusted) > MaxConnections {
		surplus, c.untrusted = c.untrusted[0], c.untrusted[1:]
	}
	return surplus
}

// trust records that a connection has shown the token.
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
	same := func(other net.Conn) bool { return other == conn }
	c.trusted = slices.DeleteFunc(c.trusted, same)
	c.untrusted = slices.DeleteFunc(c.untrusted, same)
}

// wait returns when the server has finished with all connections. The server must accept no more.
func (c *connections) wait() { c.serving.Wait() }
