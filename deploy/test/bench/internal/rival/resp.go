package rival

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"time"
)

// Limits of this minimal RESP2 client (redis.io/docs/reference/protocol-spec).

const (
	maxBulk  = 64 << 20
	maxArray = 1 << 20
	maxDepth = 8
)

// rejection is an error reply from the server.
type rejection string

func (r rejection) Error() string { return "server error: " + string(r) }

var errProtocol = errors.New("malformed RESP reply")

// reply is a RESP string, integer, array or null.
type reply struct {
	text   string
	number int64
	array  []reply
	null   bool
}

// respConn is a RESP connection. It is unusable after any error other than a rejection.
type respConn struct {
	conn net.Conn
	r    *bufio.Reader
}

func dialResp(ctx context.Context, address string) (*respConn, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return &respConn{conn, bufio.NewReader(conn)}, nil
}

// Commands returns a function that sends a Redis command on conn, and returns its reply if that is a string. The function
// is not safe for concurrent use.
func Commands(conn net.Conn) func(args ...string) (string, error) {
	c := &respConn{conn, bufio.NewReader(conn)}
	return func(args ...string) (string, error) {
		r, err := c.do(args...)
		return r.text, err
	}
}

func (c *respConn) close() { _ = c.conn.Close() }

// do sends a command and reads its reply.
func (c *respConn) do(args ...string) (reply, error) { return c.pipeline(args) }

// pipeline sends commands in a single write and returns the last reply. If a multi-command pipeline fails, replies may
// be left unread and the caller must close the connection.
func (c *respConn) pipeline(commands ...[]string) (last reply, err error) {
	if err := c.conn.SetDeadline(time.Now().Add(requestTimeout)); err != nil {
		return reply{}, err
	}
	var b []byte
	for _, args := range commands {
		b = fmt.Appendf(b, "*%d\r\n", len(args))
		for _, a := range args {
			b = fmt.Appendf(b, "$%d\r\n%s\r\n", len(a), a)
		}
	}
	if _, err := c.conn.Write(b); err != nil {
		return reply{}, err
	}
	for range commands {
		if last, err = readReply(c.r, 0); err != nil {
			return reply{}, err
		}
	}
	return last, nil
}

// readReply reads one reply, enforcing limits on lengths and nesting.
func readReply(r *bufio.Reader, depth int) (reply, error) {
	line, err := readLine(r)
	if err != nil {
		return reply{}, err
	}
	if len(line) == 0 || depth > maxDepth {
		return reply{}, errProtocol
	}
	kind, rest := line[0], line[1:]
	switch kind {
	case '+':
		return reply{text: rest}, nil
	case '-':
		return reply{}, rejection(rest)
	}
	n, err := strconv.ParseInt(rest, 10, 64)
	switch {
	case err != nil:
		return reply{}, errProtocol
	case kind == ':':
		return reply{number: n}, nil
	case n == -1:
		return reply{null: true}, nil
	case kind == '$' && n >= 0 && n <= maxBulk:
		return readBulk(r, int(n))
	case kind == '*' && n >= 0 && n <= maxArray:
		return readArray(r, int(n), depth)
	}
	return reply{}, errProtocol
}

func readLine(r *bufio.Reader) (string, error) {
	line, err := r.ReadSlice('\n')
	switch {
	case errors.Is(err, bufio.ErrBufferFull):
		return "", errProtocol
	case err != nil:
		return "", err
	case len(line) < 2 || line[len(line)-2] != '\r':
		return "", errProtocol
	}
	return string(line[:len(line)-2]), nil
}

func readBulk(r *bufio.Reader, n int) (reply, error) {
	// Read incrementally, because the declared length is untrusted.
	b, err := io.ReadAll(io.LimitReader(r, int64(n)+2))
	switch {
	case err != nil:
		return reply{}, err
	case len(b) != n+2:
		return reply{}, io.ErrUnexpectedEOF
	case b[n] != '\r' || b[n+1] != '\n':
		return reply{}, errProtocol
	}
	return reply{text: string(b[:n])}, nil
}

func readArray(r *bufio.Reader, n, depth int) (reply, error) {
	a := reply{array: []reply{}}
	for range n {
		elem, err := readReply(r, depth+1)
		if err != nil {
			return reply{}, err
		}
		a.array = append(a.array, elem)
	}
	return a, nil
}
