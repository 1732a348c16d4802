package httpd

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
)

// echo is an [HTTP2] that returns what it reads. A connection is in use after its first byte that is
// not of the preface.
type echo struct{ ended chan struct{} }

func (e echo) ServeConn(ctx context.Context, conn net.Conn, used func(context.Context) error) {
	go func() {
		first := make([]byte, len(preface)+1)
		if _, err := io.ReadFull(conn, first); err == nil {
			_ = used(ctx)
			_, _ = conn.Write(first)
		}
		defer conn.Close()
		_, _ = io.Copy(conn, conn) // until the client or Shutdown ends it
	}()
}

func (e echo) Shutdown(context.Context) { close(e.ended) }

func TestConnectionsThatBeginAsHTTP2(t *testing.T) {
	two := echo{make(chan struct{})}
	address, stop := serving(t, Options{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.Method) }),
		HTTP2:   two, Grace: time.Second,
	})
	body, err := get("http://" + address)
	require.NoError(t, err)
	require.Equal(t, "GET", body)

	text := bytes.Repeat([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n and more"), 1000)
	for _, first := range []int{len(text), len(preface) + 3, len(preface), 5} { // bytes that arrive at once
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
		require.NoError(t, err)
		ended := make(chan error, 1)
		go func() {
			_, err := conn.Write(text[:first])
			if err == nil {
				_, err = conn.Write(text[first:])
			}
			ended <- err
		}()
		read := make([]byte, len(text))
		_, err = io.ReadFull(conn, read)
		require.NoError(t, err)
		require.NoError(t, <-ended)
		require.Equal(t, text, read, "it gets the connection from its first byte on")
		require.NoError(t, conn.Close())
	}
	require.NoError(t, stop())
	<-two.ended
}

// A client that opens many connections without using them keeps no other one out.
func TestUnusedConnectionsOfHTTP2GiveWay(t *testing.T) {
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	conns := newListener(ln, 20, zerolog.Nop())
	server := conns.server(splitProtocols(http.NotFoundHandler(), echo{}))
	go func() { _ = server.Serve(conns) }()
	defer server.Close()
	connect := func(text string) net.Conn {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", ln.Addr().String())
		require.NoError(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		_, err = io.WriteString(conn, text)
		require.NoError(t, err)
		return conn
	}
	answered := func(conn net.Conn, text string) {
		got := make([]byte, len(text))
		_, err := io.ReadFull(conn, got)
		require.NoError(t, err)
		require.Equal(t, text, string(got))
	}
	user := connect(preface + "1")
	answered(user, preface+"1")
	for range 30 {
		connect(preface) // it stays open on this side
		last := connect(preface + "1")
		answered(last, preface+"1")
		require.NoError(t, last.Close())
	}
	_, err = io.WriteString(user, "2")
	require.NoError(t, err)
	answered(user, "2")
}
