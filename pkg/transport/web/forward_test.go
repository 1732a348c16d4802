package web

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// mortal is a connection to a process that may have died since the last request.
type mortal struct {
	net.Conn
	dead *atomic.Bool
}

func (c mortal) Write(data []byte) (int, error) {
	if c.dead.Load() {
		return 0, syscall.EPIPE
	}
	return c.Conn.Write(data)
}

// A process dies between two orders, and the sender still has a connection to it. The second order
// never left, so another process gets all of it.
func TestAnOrderThatNeverLeftIsSentElsewhere(t *testing.T) {
	var dead atomic.Bool
	served := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) }))
	defer served.Close()
	client := &http.Client{Transport: &http.Transport{DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
		if dead.Load() && address == "first:80" {
			return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
		}
		c, err := new(net.Dialer).DialContext(ctx, network, served.Listener.Addr().String())
		if address == "first:80" {
			c = mortal{c, &dead}
		}
		return c, err
	}}}
	defer client.CloseIdleConnections()
	order := func() *http.Request {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/order", strings.NewReader("all of it"))
		r.Body = WholeBody([]byte("all of it"))
		return r
	}
	w := httptest.NewRecorder()
	require.NoError(t, Forward(client, w, order(), "first:80"))
	require.Equal(t, "all of it", w.Body.String())

	dead.Store(true)
	w, again := httptest.NewRecorder(), order()
	require.ErrorIs(t, Forward(client, w, again, "first:80"), syscall.ECONNREFUSED, w.Body)
	require.NoError(t, Forward(client, w, again, "second:80"))
	require.Equal(t, "all of it", w.Body.String())
}
