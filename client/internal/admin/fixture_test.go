package admin

import (
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// bubble is a place where time passes only while everybody waits, so that nothing
// is late because the machine is busy.
type bubble struct {
	t   *testing.T
	net *memnet.Net
}

// inBubble runs a test in a bubble. What hangs in it is to be released by then.
func inBubble(t *testing.T, test func(t *testing.T, b *bubble)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		b := &bubble{t, memnet.New(1)}
		test(t, b)
	})
}

// monitor runs a fake monitor on a host of the name and returns its host:port.
func (b *bubble) monitor(name string, h http.HandlerFunc) string {
	b.t.Helper()
	address := net.JoinHostPort(name, "8080")
	ln, err := b.net.Host(name).Listen(b.t.Context(), address)
	require.NoError(b.t, err)
	srv := &http.Server{Handler: withClock(h), ReadHeaderTimeout: time.Second}
	var serving sync.WaitGroup
	serving.Go(func() { _ = srv.Serve(ln) })
	b.t.Cleanup(func() {
		_ = srv.Close()
		serving.Wait()
		time.Sleep(time.Second) // net/http lingers after an answer that ends its connection
	})
	return address
}

func (b *bubble) client(timeout time.Duration, monitors ...string) *Client {
	c := client(b.t, timeout, monitors...)
	c.http.Transport = access.Transport(&http.Transport{DialContext: b.net.Host("client").Dial})
	return c
}

const ample = 10 * time.Second

// monitor runs a fake monitor and returns its host:port.
func monitor(t *testing.T, h http.HandlerFunc) string {
	t.Helper()
	srv := httptest.NewServer(withClock(h))
	t.Cleanup(srv.Close)
	return strings.TrimPrefix(srv.URL, "http://")
}

// withClock answers the question that comes before every order, so that h sees the orders
// alone.
func withClock(h http.HandlerFunc) http.Handler {
	clock := web.NewClock(zerolog.Nop())
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == wire.PathClock {
			clock.ServeHTTP(w, r)
			return
		}
		h(w, r)
	})
}

// nobody returns an address on loopback where nobody listens.
func nobody(t *testing.T) string {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, ln.Close())
	return ln.Addr().String()
}

func client(t *testing.T, timeout time.Duration, monitors ...string) *Client {
	t.Helper()
	c := New(Options{Monitors: monitors, Timeout: timeout, Dial: new(net.Dialer).DialContext, Notice: func(string) {}})
	t.Cleanup(c.Close)
	return c
}
