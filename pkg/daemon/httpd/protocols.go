package httpd

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// Protocol serves the connections of a protocol other than HTTP/1.1. Implementations must be safe for concurrent use.
type Protocol interface {
	// ServeConn takes ownership of conn and must eventually close it. ctx carries the values of a request context and
	// may be canceled before the connection closes. ServeConn must call admit with the context of each authenticated
	// call, and reject the call if admit fails. The first success charges the connection to that caller; until then it
	// may be evicted.
	ServeConn(ctx context.Context, conn net.Conn, admit func(ctx context.Context) error)
	// Shutdown waits for in-flight requests until ctx is done, then closes all connections.
	Shutdown(ctx context.Context)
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
		protocol.ServeConn(r.Context(), &replayConn{conn, replay}, c.admitHijacked)
	})
}

// readFirst reads a connection's first bytes for net/http, and detects a Redis client. p must hold the HTTP/2 preface.
//
// Only an array or the line PING counts as Redis. Redis itself takes any line as a command, and so executes the body of a
// forged HTTP request.
func (c *connection) readFirst(p []byte) (n int, err error) {
	// The pools of Redis clients open connections long before they use them. The listener evicts them if it must.
	if !c.listener.servesRedis {
		c.applyReadDeadline()
	}
	n, err = c.Conn.Read(p)
	if c.listener.servesRedis {
		_ = c.SetReadDeadline(time.Now().Add(readHeaderTimeout)) // It cannot fail in this phase.
	}

	for err == nil && strings.HasPrefix("PING", string(p[:n])) {
		var more int
		c.applyReadDeadline()
		more, err = c.Conn.Read(p[n:])
		n += more
	}

	isRedis := slices.ContainsFunc([]string{"*", "PING\r", "PING\n"}, func(prefix string) bool {
		return bytes.HasPrefix(p[:n], []byte(prefix))
	})
	switch {
	case !isRedis:
		return n, err
	case !c.listener.servesRedis:
		web.RejectRedisClient(c.Conn)
		return 0, io.EOF
	}
	c.redisStart = string(p[:n])
	return copy(p, preface), nil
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
	in io.Reader
}

// Read implements [net.Conn].
func (c *replayConn) Read(p []byte) (int, error) { return c.in.Read(p) }
