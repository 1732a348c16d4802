package server

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// fakeMonitor notes the requests that it gets besides those for its clock. It answers with its name, or
// breaks the connection if it has none.
func fakeMonitor(t *testing.T, name string, got chan<- string) (address string) {
	clock := web.NewClock(zerolog.Nop())
	m := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == wire.PathClock {
			clock.ServeHTTP(w, r)
			return
		}
		if r.Host == access.MemberHost && r.Header["Origin"] == nil { // else a real one refuses it
			got <- name + r.URL.Path
		}
		if name == "" {
			panic(http.ErrAbortHandler)
		}
		_, _ = w.Write([]byte(name))
	}))
	t.Cleanup(m.Close)
	return m.Listener.Addr().String()
}

// What the page reads may come from any monitor. An order that one may have received is not given to
// another one.
func TestRelay(t *testing.T) {
	got := make(chan string, 9)
	all := func() (paths []string) {
		for len(got) > 0 {
			paths = append(paths, <-got)
		}
		return paths
	}
	answer := func(method, path string, monitors ...string) *httptest.ResponseRecorder {
		n := newTestNode(t)
		n.monitors, n.client = newMonitors(monitors, nil), &http.Client{Transport: access.Transport(new(http.Transport))}
		r := httptest.NewRequestWithContext(t.Context(), method, path, http.NoBody)
		if method == http.MethodPost {
			r = httptest.NewRequestWithContext(t.Context(), method, path, strings.NewReader("{}"))
		}
		r.Header.Set("Origin", "http://example.com")
		w := httptest.NewRecorder()
		web.NewClock(zerolog.Nop()).Guard(http.HandlerFunc(api{n}.atMonitor)).ServeHTTP(w, r)
		return w
	}
	const none = "127.0.0.1:1"
	breaks, works := fakeMonitor(t, "", got), fakeMonitor(t, "m2", got)
	require.Equal(t, "m2", answer("GET", page.PathView, none, breaks, works).Body.String())
	require.Equal(t, []string{page.PathView, "m2" + page.PathView}, all())
	require.Equal(t, "m2", answer("POST", "/v1/switchover", none, works).Body.String())
	require.Equal(t, []string{"m2/v1/switchover"}, all())
	require.Contains(t, answer("POST", "/v1/switchover", none, breaks, works).Body.String(), problem.OutcomeUnknown)
	require.Equal(t, []string{"/v1/switchover"}, all())
	require.Equal(t, http.StatusServiceUnavailable, answer("POST", "/v1/switchover", none).Code)
	require.Equal(t, http.StatusServiceUnavailable, answer("GET", page.PathView).Code)
}
