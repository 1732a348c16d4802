// Package rawhttp is a minimal HTTP/1.1 client for a single persistent connection. A load generator that shares a
// machine with its servers must use less CPU than they do, which the net/http client does not.
package rawhttp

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

const (
	maxHeaders = 100
	maxBody    = 64 << 20
	nodeHeader = "understudy-node"
)

// Client is a single connection. It is not safe for concurrent use, and is unusable after Do fails or a response closes
// the connection.
type Client struct {
	conn    net.Conn
	r       *bufio.Reader
	host    string
	request []byte
	body    []byte
	etag    []byte
	node    string // responding node; reallocated only when it changes
}

// Dial connects to a host:port address.
func Dial(ctx context.Context, address string) (*Client, error) {
	return DialWith(ctx, new(net.Dialer).DialContext, address)
}

// DialWith is like [Dial], but connects with the given function.
func DialWith(
	ctx context.Context, dial func(ctx context.Context, network, address string) (net.Conn, error), address string,
) (*Client, error) {
	conn, err := dial(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return newClient(conn, address), nil
}

func newClient(conn net.Conn, host string) *Client {
	return &Client{conn: conn, r: bufio.NewReaderSize(conn, 16<<10), host: host}
}

// Close closes the connection.
func (c *Client) Close() error { return c.conn.Close() }

// Request is an HTTP request. Path must be escaped. Header holds zero or more CRLF-terminated lines.
type Request struct {
	Method string
	Path   string
	Header string
	Body   []byte
}

// Response is an HTTP response. Node is the value of the Understudy-Node header. ETag and Body are valid until the next
// call to Do.
type Response struct {
	Status int
	Node   string
	ETag   []byte
	Body   []byte
	Close  bool // the server closes the connection after this response
}

// Do sends req and reads the response within the timeout. After an error, the server may or may not have executed the
// request.
func (c *Client) Do(req Request, timeout time.Duration) (Response, error) {
	if err := c.conn.SetDeadline(time.Now().Add(timeout)); err != nil {
		return Response{}, err
	}
	if _, err := c.conn.Write(c.encode(req)); err != nil {
		return Response{}, err
	}
	return c.read(req.Method == "HEAD")
}

func (c *Client) encode(req Request) []byte {
	b := c.request[:0]
	b = append(append(append(b, req.Method...), ' '), req.Path...)
	b = append(append(b, " HTTP/1.1\r\nHost: "...), c.host...)
	b = append(append(b, "\r\n"...), req.Header...)
	if len(req.Body) > 0 || req.Method == "PUT" {
		b = append(b, "Content-Length: "...)
		b = strconv.AppendInt(b, int64(len(req.Body)), 10)
		b = append(b, "\r\n"...)
	}
	b = append(append(b, "\r\n"...), req.Body...)
	c.request = b
	return b
}

var errMalformed = errors.New("malformed HTTP/1.1 response")

func (c *Client) read(isHead bool) (res Response, err error) {
	res.Status, err = c.readStatusLine()
	if err != nil {
		return res, err
	}
	f, err := c.readHeaders()
	if err != nil {
		return res, err
	}
	res.Close = f.close
	res.ETag, res.Node = c.etag, c.node
	switch {
	case isHead || res.Status == 204 || res.Status == 304:
		return res, nil
	case f.chunked:
		c.body, err = c.readChunks(c.body[:0])
	case f.length >= 0:
		c.body, err = c.fill(c.body[:0], f.length)
	default:
		return res, fmt.Errorf("%w: missing length", errMalformed)
	}
	res.Body = c.body
	return res, err
}

func (c *Client) readStatusLine() (int, error) {
	line, err := c.readLine()
	if err != nil {
		return 0, err
	}
	if len(line) < len("HTTP/1.1 200") || string(line[:9]) != "HTTP/1.1 " {
		return 0, errMalformed
	}
	status, err := strconv.Atoi(string(line[9:12]))
	if err != nil || status < 200 {
		return 0, errMalformed // 1xx responses are never requested
	}
	return status, nil
}

// framing describes how the body is delimited.
type framing struct {
	length  int // -1 if absent
	chunked bool
	close   bool
}

func (c *Client) readHeaders() (framing, error) {
	f := framing{length: -1}
	c.etag = c.etag[:0]
	hasNode := false
	for range maxHeaders {
		line, err := c.readLine()
		if err != nil || len(line) == 0 {
			if !hasNode {
				c.node = ""
			}
			return f, err
		}
		if v, ok := headerValue(line, nodeHeader); ok {
			hasNode = true
			if string(v) != c.node {
				c.node = string(v)
			}
			continue
		}
		if err := c.parseHeader(&f, line); err != nil {
			return f, err
		}
	}
	return f, fmt.Errorf("%w: more than %d headers", errMalformed, maxHeaders)
}

func (c *Client) parseHeader(f *framing, line []byte) (err error) {
	if v, ok := headerValue(line, "content-length"); ok {
		f.length, err = parseLength(string(v), 10)
	} else if v, ok := headerValue(line, "transfer-encoding"); ok {
		f.chunked = string(v) == "chunked"
	} else if v, ok := headerValue(line, "connection"); ok {
		f.close = string(v) == "close"
	} else if v, ok := headerValue(line, "etag"); ok {
		c.etag = append(c.etag, v...)
	}
	return err
}

// headerValue returns the value of a header line if it has the given lowercase name.
func headerValue(line []byte, name string) ([]byte, bool) {
	if len(line) <= len(name) || line[len(name)] != ':' {
		return nil, false
	}
	for i := range len(name) {
		if line[i]|0x20 != name[i] && line[i] != name[i] {
			return nil, false
		}
	}
	v := line[len(name)+1:]
	for len(v) > 0 && v[0] == ' ' {
		v = v[1:]
	}
	return v, true
}

// parseLength parses a length and checks it against maxBody.
func parseLength(s string, base int) (int, error) {
	n, err := strconv.ParseUint(s, base, 31)
	if err != nil || n > maxBody {
		return 0, fmt.Errorf("%w: invalid length %q", errMalformed, s)
	}
	return int(n), nil
}

// readLine reads a line and strips its CRLF or LF terminator.
func (c *Client) readLine() ([]byte, error) {
	line, err := c.r.ReadSlice('\n')
	if err != nil {
		if errors.Is(err, bufio.ErrBufferFull) {
			return nil, fmt.Errorf("%w: a line is too long", errMalformed)
		}
		return nil, err
	}
	line = line[:len(line)-1]
	if n := len(line); n > 0 && line[n-1] == '\r' {
		line = line[:n-1]
	}
	return line, nil
}

func (c *Client) readChunks(body []byte) ([]byte, error) {
	for {
		line, err := c.readLine()
		if err != nil {
			return body, err
		}
		n, err := parseLength(string(line), 16)
		if err != nil || len(body)+n > maxBody {
			return body, errMalformed
		}
		if n > 0 {
			body, err = c.fill(body, n)
			if err != nil {
				return body, err
			}
		}
		end, err := c.readLine() // every chunk ends with an empty line; trailers are unsupported
		switch {
		case err != nil:
			return body, err
		case len(end) > 0:
			return body, errMalformed
		case n == 0:
			return body, nil
		}
	}
}

// fill appends n bytes to body. The buffer grows incrementally, because the declared length is untrusted.
func (c *Client) fill(body []byte, n int) ([]byte, error) {
	const step = 1 << 20
	for n > 0 {
		part := min(n, step)
		at := len(body)
		if cap(body)-at < part {
			body = append(body, make([]byte, part)...)
		} else {
			body = body[:at+part]
		}
		if _, err := io.ReadFull(c.r, body[at:]); err != nil {
			return body[:at], err
		}
		n -= part
	}
	return body, nil
}
