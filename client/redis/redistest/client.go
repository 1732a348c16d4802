package redistest

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/access"
)

// Client is a Redis client. Its connection has no buffers. It uses no library, because tests send it malformed and
// partial input, and read RESP3.
type Client struct {
	T    *testing.T
	Conn net.Conn
	in   *bufio.Reader
}

// Connect connects a client that needs no password.
func (p *Proxy) Connect() *Client { return p.ConnectAs(access.Peer{}, nil) }

// ConnectAs connects a client whose admission fails with admitErr.
func (p *Proxy) ConnectAs(peer access.Peer, admitErr error) *Client {
	return p.ConnectAdmitted(peer, func(context.Context) error { return admitErr })
}

// ConnectAdmitted connects a client whose admission admit decides.
func (p *Proxy) ConnectAdmitted(peer access.Peer, admit func(context.Context) error) *Client {
	near, far := net.Pipe()
	p.T.Cleanup(func() { _ = near.Close() })
	p.start(func() { p.Server.ServeConn(access.WithPeer(p.T.Context(), peer), far, admit) })
	return &Client{p.T, near, bufio.NewReader(near)}
}

// Encode returns a command as a RESP array.
func Encode(args ...string) string {
	elements := make([]resp.Reply, len(args))
	for i, arg := range args {
		elements[i] = arg
	}
	return string(resp.AppendReply(nil, elements, false))
}

// Send writes text to the connection.
func (c *Client) Send(text string) {
	c.T.Helper()
	_, err := io.WriteString(c.Conn, text)
	require.NoError(c.T, err)
}

// SendAndClose sends input in the background, as a kernel does for a program that has closed its socket.
func (c *Client) SendAndClose(input string) {
	go func() {
		_, _ = io.WriteString(c.Conn, input)
		_ = c.Conn.Close()
	}()
	synctest.Wait()
}

// Call sends one command and returns its reply.
func (c *Client) Call(args ...string) string {
	c.T.Helper()
	c.Send(Encode(args...))
	return c.Read()
}

// Do sends inline commands as one pipeline, and returns their replies separated by "; ".
func (c *Client) Do(commands ...string) string {
	c.T.Helper()
	c.Send(strings.Join(commands, "\r\n") + "\r\n")

	replies := make([]string, len(commands))
	for i := range replies {
		replies[i] = c.Read()
	}
	return strings.Join(replies, "; ")
}

// DoAsync is like Do, but returns immediately.
func (c *Client) DoAsync(commands ...string) <-chan string {
	replies := make(chan string, 1)
	go func() { replies <- c.Do(commands...) }()
	return replies
}

// Read returns a reply in the form OK, -ERR text, 1, "value", nil or [1 2], or "closed".
func (c *Client) Read() string {
	c.T.Helper()
	line, err := c.in.ReadString('\n')
	if err != nil {
		return "closed"
	}
	kind, text := line[0], strings.TrimSuffix(line[1:], "\r\n")
	n, _ := strconv.Atoi(text)

	switch {
	case kind == '+' || kind == ':':
		return text
	case kind == '-':
		return "-" + text
	case kind == '_' || n < 0:
		return "nil"
	case kind == '$':
		value := make([]byte, n+2)
		_, err := io.ReadFull(c.in, value)
		require.NoError(c.T, err)
		return `"` + string(value[:n]) + `"`
	case kind == '%':
		n *= 2
	}

	elements := make([]string, n)
	for i := range elements {
		elements[i] = c.Read()
	}
	return fmt.Sprint(elements)
}

// Run sends each command of a transcript, whose lines are "COMMAND => REPLY". A reply that ends with "..." is a prefix.
func (c *Client) Run(transcript string) {
	c.T.Helper()
	for line := range strings.Lines(strings.TrimSpace(transcript)) {
		command, want, _ := strings.Cut(strings.TrimSpace(line), " => ")
		got := c.Do(command)
		if prefix, isPrefix := strings.CutSuffix(want, "..."); !isPrefix || !strings.HasPrefix(got, prefix) {
			require.Equal(c.T, want, got, command)
		}
	}
}
