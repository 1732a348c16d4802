package httpd

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"

	"understudy.example/pkg/transport/access"
)

// HTTP2 serves connections that start with the HTTP/2 preface. Package net/http serves all others as HTTP/1.1.
// Implementations must be safe for concurrent use.
type HTTP2 interface {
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

// splitProtocols passes HTTP/2 connections to h2, which may be nil, and all other requests to h1.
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
func splitProtocols(h1 http.Handler, h2 HTTP2) http.Handler {
	if h2 == nil {
		return h1
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != "PRI" || r.RequestURI != "*" || r.ProtoMajor != 2 {
			h1.ServeHTTP(w, r)
			return
		}
		conn, buf, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return // The connection is closed.
		}
		buffered, _ := buf.Reader.Peek(buf.Reader.Buffered()) // Peeking at buffered bytes cannot fail.
		c := requestConnection(r)
		c.markIdle()
		replay := io.MultiReader(strings.NewReader(preface+string(buffered)), conn)
		h2.ServeConn(r.Context(), &replayConn{conn, replay}, c.admitHTTP2)
	})
}

// admitHTTP2 is the admit callback of [HTTP2.ServeConn]. It is safe for concurrent use.
func (c *connection) admitHTTP2(ctx context.Context) error {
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
