package httpd

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
)

// HTTP2 serves the connections that begin as HTTP/2. Package net/http serves all others, as
// HTTP/1.1.
type HTTP2 interface {
	// ServeConn takes a connection over. ctx has the same values as that of a request, and may end
	// before the connection does. used must be called when a request was let in: before that, the
	// connection may be closed for a new one.
	ServeConn(ctx context.Context, conn net.Conn, used func())
	// Shutdown lets pending requests end until ctx does, and closes all connections.
	Shutdown(ctx context.Context)
}

// preface begins each connection of HTTP/2. It looks like a request of HTTP/1.1, so that package
// net/http passes its first lines on.
const preface = "PRI * HTTP/2.0\r\n\r\n"

// split passes connections that begin as HTTP/2 to two, and other requests to one. two may be nil.
func split(one http.Handler, two HTTP2) http.Handler {
	if two == nil {
		return one
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != "PRI" || r.RequestURI != "*" || r.ProtoMajor != 2 {
			one.ServeHTTP(w, r)
			return
		}
		conn, buf, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return // the connection has ended
		}
		read, _ := buf.Reader.Peek(buf.Reader.Buffered()) // it never fails
		c := r.Context().Value(connectionKey{}).(*connection)
		c.rest()
		used := func() {
			if !c.used.Load() {
				c.turn(stateBusy)
				c.use()
			}
		}
		two.ServeConn(r.Context(), &begun{conn, io.MultiReader(strings.NewReader(preface+string(read)), conn)}, used)
	})
}

// begun is a connection of which a part was read, and is read again.
type begun struct {
	net.Conn
	in io.Reader
}

// Read implements [net.Conn].
func (b *begun) Read(p []byte) (int, error) { return b.in.Read(p) }
