package consensus

import (
	"bufio"
	"net"
)

// conn is an upgraded connection. Read first returns the bytes that arrived together with the
// upgrade.
type conn struct {
	net.Conn
	link  *link
	ahead *bufio.Reader // nil once it is empty; only the reader uses it
}

// Read implements [net.Conn].
func (c *conn) Read(b []byte) (int, error) {
	if c.ahead != nil {
		if n := c.ahead.Buffered(); n > 0 {
			return c.ahead.Read(b[:min(n, len(b))])
		}
		c.ahead = nil // releases its buffer
	}
	return c.Conn.Read(b)
}

// Close implements [net.Conn].
func (c *conn) Close() error {
	c.link.forget(c)
	return c.Conn.Close()
}
