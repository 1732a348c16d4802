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
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// fixture is an in-memory network in virtual time, so that timing does not depend on machine load.
type fixture struct {
	t   *testing.T
	net *memnet.Net
}

// withFixture runs test in a synctest bubble. The test must unblock its handlers before it returns.
func withFixture(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t, memnet.New(1)}
		test(t, f)
	})
}

// monitor starts a fake monitor on the named host and returns its host:port.
func (f *fixture) monitor(name string, h http.HandlerFunc) string {
	f.t.Helper()
	address := net.JoinHostPort(name, "8080")
	ln, err := f.net.Host(name).Listen(f.t.Context(), address)
	require.NoError(f.t, err)
	srv := &http.Server{Handler: withClock(h), ReadHeaderTimeout: time.Second}
	var serving sync.WaitGroup
	serving.Go(func() { _ = srv.Serve(ln) })
	f.t.Cleanup(func() {
		_ = srv.Close()
		serving.Wait()
		time.Sleep(time.Second) // net/http lingers after a response that closes its connection
	})
	return address
}

func (f *fixture) client(timeout time.Duration, monitors ...string) *Client {
	c := newTestClient(f.t, timeout, monitors...)
	c.http.Transport = access.Transport(&http.Transport{DialContext: f.net.Host("client").Dial})
	return c
}

const longTimeout = 10 * time.Second

// startMonitor starts a fake monitor on loopback and returns its host:port.
func startMonitor(t *testing.T, h http.HandlerFunc) string {
	t.Helper()
	srv := httptest.NewServer(withClock(h))
	t.Cleanup(srv.Close)
	return strings.TrimPrefix(srv.URL, "http://")
}

// withClock serves the clock query that precedes every admin request, so that h does not see it.
func withClock(h http.HandlerFunc) http.Handler {
	clock := httpx.NewClock(zerolog.Nop())
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == wire.PathClock {
			clock.ServeHTTP(w, r)
			return
		}
		h(w, r)
	})
}

// closedAddress refuses connections. Its port is reserved, whereas that of a closed listener could be reused.
const closedAddress = "127.0.0.1:1"

func newTestClient(t *testing.T, timeout time.Duration, monitors ...string) *Client {
	t.Helper()
	c := New(Options{Monitors: monitors, Timeout: timeout, Dial: new(net.Dialer).DialContext, Notify: func(string) {}})
	t.Cleanup(c.Close)
	return c
}
