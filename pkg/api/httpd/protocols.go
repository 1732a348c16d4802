package httpd

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"syscall"
	"time"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

// Protocol serves the connections of a protocol other than HTTP/1.1. Implementations must be safe for concurrent use.
type Protocol interface {
	// ServeConn takes ownership of conn and must eventually close it. ctx carries the values of a request context and
	// may be canceled before the connection closes. ServeConn must call admit with the context of each authenticated
	// call, and reject the call if admit fails. The first success charges the connection to that caller; until then it
	// may be evicted. Closing conn releases the charge, even if ServeConn has not returned.
	ServeConn(ctx context.Context, conn net.Conn, admit func(ctx context.Context) error)
	// Shutdown waits for in-flight requests until ctx is done, then closes all connections.
	Shutdown(ctx context.Context)
}

// RedisProtocol is the [Protocol] of Redis clients.
type RedisProtocol interface {
	Protocol
	// HasCommand reports whether name, in any case, is a command.
	HasCommand(name string) bool
}

// preface is the part of the HTTP/2 client preface (RFC 9113, section 3.4) that net/http parses as a request.
const preface = "PRI * HTTP/2.0\r\n\r\n"

// splitProtocols passes HTTP/2 connections to h2, Redis connections to redis, and all other requests to h1. h2 and redis
// may be nil.
//
// etcd clients use gRPC, and hence HTTP/2, on the same port as everyone else, while the cluster's own protocols are
// HTTP/1.1 upgrades. ALPN would normally distinguish them, but it requires TLS, which a cluster may not use. The HTTP/2
// server in net/http does not help, because gRPC has its own and needs the raw connection. A listener that sniffs the
// first bytes would need its own goroutines, timeouts and limits for clients that send nothing.
//
// Every connection therefore goes to net/http first, which parses the HTTP/2 preface as a headerless "PRI * HTTP/2.0"
// request and passes it to this handler. The handler hijacks the connection. The invariant is that h2 reads exactly the
// bytes the client sent: the lines net/http parsed, then the bytes it buffered, then the rest.
//
// HTTP/1.1 access control runs after this handler, so h2 must authenticate and charge its calls itself. The [listener]
// still charges the connection, which counts as idle until h2 admits a call and as busy from then on, because this
// package cannot see its calls. The handler runs on the connection's goroutine and holds no lock while calling h2.
//
// A Redis connection takes the same path, because [connection.readFirst] presents it to net/http as HTTP/2.
func splitProtocols(h1 http.Handler, h2, redis Protocol) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := requestConnection(r)
		protocol, start := h2, preface
		if c.redisStart != "" {
			protocol, start = redis, c.redisStart
		}
		if protocol == nil || r.Method != "PRI" || r.RequestURI != "*" || r.ProtoMajor != 2 {
			h1.ServeHTTP(w, r)
			return
		}

		conn, buf, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return // The connection is closed.
		}
		buffered, _ := buf.Reader.Peek(buf.Reader.Buffered()) // Peeking at buffered bytes cannot fail.
		c.markIdle()
		replay := io.MultiReader(strings.NewReader(start+string(buffered)), conn)
		protocol.ServeConn(r.Context(), &replayConn{conn, replay, c.Conn}, c.admitHijacked)
	})
}

// readFirst reads a connection's first bytes for net/http, and detects a Redis client. p must hold the HTTP/2 preface.
func (c *connection) readFirst(p []byte) (n int, err error) {
	servesRedis := c.listener.redis != nil

	// The pools of Redis clients open connections long before they use them. The listener evicts them if it must.
	if !servesRedis {
		c.applyReadDeadline()
	}
	n, err = c.Conn.Read(p)
	if servesRedis {
		_ = c.SetReadDeadline(time.Now().Add(readHeaderTimeout)) // It cannot fail in this phase.
	}

	// Waiting for the end of the line delays no HTTP request, because net/http would wait for it too.
	isArray := n > 0 && p[0] == '*'
	for err == nil && !isArray && n < len(p) && bytes.IndexByte(p[:n], '\n') < 0 {
		var more int
		c.applyReadDeadline()
		more, err = c.Conn.Read(p[n:])
		n += more
	}

	switch {
	case !isArray && !isInlineCommand(p[:n], c.listener.redis):
		return n, err
	case !servesRedis:
		httpx.RejectRedisClient(c.Conn)
		return 0, io.EOF
	}
	c.redisStart = string(p[:n])
	return copy(p, preface), nil
}

// isInlineCommand reports whether start begins with a complete line that is a Redis command. If redis is nil, only the
// commands with which health checks begin are recognized.
//
// Redis itself takes any line as a command, and so executes the body of a forged HTTP request. Here, a line that has
// either a request target or a version is HTTP. Requiring both would be unsafe, because a line break in a forged URL moves
// the version to a later line.
func isInlineCommand(start []byte, redis RedisProtocol) bool {
	line, _, isComplete := bytes.Cut(start, []byte("\n"))
	if !isComplete || bytes.Contains(line, []byte(" HTTP/")) {
		return false
	}

	words := strings.Fields(string(line))
	switch {
	case len(words) == 0:
		return false
	case strings.EqualFold(words[0], "AUTH"): // It is no HTTP method, and a password may begin with a slash.
		return true
	case len(words) > 1 && isRequestTarget(words[1]):
		return false
	case redis == nil:
		return strings.EqualFold(words[0], "PING")
	}
	return redis.HasCommand(words[0])
}

// isRequestTarget reports whether word resembles a path or an absolute URL.
func isRequestTarget(word string) bool {
	return strings.HasPrefix(word, "/") || strings.HasPrefix(word, "http://") || strings.HasPrefix(word, "https://")
}

// admitHijacked is the admit callback of [Protocol.ServeConn]. It is safe for concurrent use.
func (c *connection) admitHijacked(ctx context.Context) error {
	if c.used.Load() {
		return nil
	}
	c.setState(stateBusy)
	if err := c.listener.assign(c, access.CallerFromContext(ctx)); err != nil {
		c.listener.warnRejection(err)
		return err
	}
	c.used.Store(true)
	return nil
}

// replayConn is a connection that replays bytes already read from it.
type replayConn struct {
	net.Conn
	in     io.Reader
	stream net.Conn // the socket or its TLS wrapper
}

// Read implements [net.Conn].
func (c *replayConn) Read(p []byte) (int, error) { return c.in.Read(p) }

// SyscallConn implements [syscall.Conn]. Reading from the result would skip the replayed bytes. It fails if the connection
// is encrypted.
func (c *replayConn) SyscallConn() (syscall.RawConn, error) {
	if socket, ok := c.stream.(syscall.Conn); ok {
		return socket.SyscallConn()
	}
	return nil, errors.ErrUnsupported
}
