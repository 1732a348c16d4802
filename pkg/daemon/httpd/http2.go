package httpd

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"

	"understudy.example/pkg/transport/access"
)

// HTTP2 serves the connections that begin as HTTP/2. Package net/http serves all others, as HTTP/1.1. The methods are
// called concurrently.
type HTTP2 interface {
	// ServeConn takes over conn, and must close it in the end. ctx has the values of a request's context, and may end
	// before the connection does. ServeConn must call used with the context of each call that has logged in, and refuse
	// the call after an error. The first success charges the connection to that caller. Until then, the connection may be
	// closed for a new one.
	ServeConn(ctx context.Context, conn net.Conn, used func(ctx context.Context) error)
	// Shutdown waits for pending requests until ctx ends, and then closes all connections.
	Shutdown(ctx context.Context)
}

// preface is the part of the HTTP/2 client preface (RFC 9113, section 3.4) that net/http reads as a request.
const preface = "PRI * HTTP/2.0\r\n\r\n"

// splitProtocols passes connections that begin as HTTP/2 to h2, and all other requests to h1. h2 may be nil.
//
// Clients of etcd speak gRPC, which needs HTTP/2, on the same port as all other callers. The cluster's own protocols
// are upgrades of HTTP/1.1. The usual way to tell them apart is ALPN, but that exists only with TLS, and a cluster may
// run without. The HTTP/2 server of net/http is no help either, because gRPC has its own, which needs the bare
// connection. And a listener that peeks at the first bytes would need its own goroutines, timeouts and limits for
// clients that send nothing.
//
// So every connection goes to net/http first. The preface of HTTP/2 looks like a request "PRI * HTTP/2.0" without
// headers, and net/http passes that on to this handler. The handler hijacks the connection. The invariant is that h2
// reads exactly the bytes that the client has sent: first the lines that net/http has parsed, then the bytes that it
// has buffered, then the rest.
//
// The access check of HTTP/1.1 comes after this handler, so h2 must check its callers and charge their calls itself.
// The [listener] still charges the connection. It is idle until h2 has admitted a call. From then on it is busy until
// it is closed, because this package does not see its calls. The handler runs on the connection's goroutine, and holds
// no lock while it calls h2.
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
			return // The connection has ended.
		}
		buffered, _ := buf.Reader.Peek(buf.Reader.Buffered()) // Peeking at buffered bytes cannot fail.
		c := connectionOf(r)
		c.markIdle()
		fromStart := io.MultiReader(strings.NewReader(preface+string(buffered)), conn)
		h2.ServeConn(r.Context(), &replayConn{conn, fromStart}, c.useForHTTP2)
	})
}

// useForHTTP2 is the argument "used" of [HTTP2.ServeConn]. It may be called concurrently.
func (c *connection) useForHTTP2(ctx context.Context) error {
	if c.used.Load() {
		return nil
	}
	c.setState(stateBusy)
	if err := c.listener.assign(c, access.CallerOf(ctx)); err != nil {
		c.listener.warnRejection(err)
		return err
	}
	c.used.Store(true)
	return nil
}

// replayConn is a connection that returns the bytes that were already read from it once more.
type replayConn struct {
	net.Conn
	in io.Reader
}

// Read implements [net.Conn].
func (c *replayConn) Read(p []byte) (int, error) { return c.in.Read(p) }
