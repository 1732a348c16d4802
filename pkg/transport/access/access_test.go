package access

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/httpx"
)

// Package accesstest checks the per-route permissions of each role.

func TestGuard_RejectionStatesWhatIsAllowed(t *testing.T) {
	g := NewGuard("m1.example.org:8080", "127.0.0.1:8080", "M1.example.org.", "")
	for _, c := range []struct{ method, path, host, origin, wantText string }{
		{
			"GET", "/v1/state", "evil.example:8080", "",
			"evil.example:8080 is not a host name of this process: use its IP address or localhost or m1.example.org, " +
				"or add the name with --host (--expose-as on a proxy)",
		},
		{"POST", "/internal/assign", "127.0.0.1:8080", "", "/internal/assign requires Host: understudy.internal, so " + httpx.ProxyAdvice},
		{
			"PUT", "/v1/kv/a", "127.0.0.1:8080", "http://evil.example",
			"cross-origin request from http://evil.example rejected: writes are only allowed from http://127.0.0.1:8080",
		},
		{"POST", "/internal/assign", MemberHost, "http://evil.example", "a web page (http://evil.example) is not a member of the cluster"},
	} {
		r := httptest.NewRequestWithContext(t.Context(), c.method, c.path, http.NoBody)
		r.Host = c.host
		if c.origin != "" {
			r.Header.Set("Origin", c.origin)
		}
		require.EqualError(t, g.Check(r), c.wantText)
	}
}

func TestGuard_FiltersHealthBodiesForAnonymousClients(t *testing.T) {
	g := NewGuard()
	h := g.Handler(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("text")) }))
	for request, text := range map[string]string{"GET /readyz": "", "GET /primary": "", "OPTIONS /": "", "GET /health": "text", "OPTIONS /health": "text"} {
		method, path, _ := strings.Cut(request, " ")
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequestWithContext(WithPeer(t.Context(), Peer{Encrypted: true}), method, path, http.NoBody))
		require.Equal(t, http.StatusOK, w.Code, request)
		require.Equal(t, text, w.Body.String(), request)
	}
}

func TestGuard_DetectsCrossOriginByEitherHeader(t *testing.T) {
	g := NewGuard()
	for _, header := range [][2]string{
		{"Origin", "null"},
		{"Origin", "::"},
		{"Origin", "http://127.0.0.1:81"},
		{"Sec-Fetch-Site", "cross-site"},
		{"Sec-Fetch-Site", "same-site"},
	} {
		r := httptest.NewRequestWithContext(t.Context(), "PUT", "/v1/kv/a", http.NoBody)
		r.Host = "127.0.0.1:80"
		r.Header.Set(header[0], header[1])
		require.ErrorContains(t, g.Check(r), "cross-origin request", header)
		r.Method = "GET"
		require.NoError(t, g.Check(r), "the browser hides the response from the page")
		r.Header.Set("Upgrade", "websocket")
		require.Error(t, g.Check(r), "a page can read cross-origin WebSocket messages")
	}
}

func TestNormalizeHost_MatchesBrowsers(t *testing.T) {
	for address, host := range map[string]string{
		"": "", ":8080": "", "M1": "m1", "m1:8080": "m1", "m1.example.org.:8080": "m1.example.org",
		"192.0.2.7:80": "192.0.2.7", "[2001:db8::7]:80": "2001:db8::7", "[::1]": "::1", "::1": "::1",
	} {
		require.Equal(t, host, normalizeHost(address), address)
	}
}

// A user's admin request triggers member-only requests, which must not carry the user's identity.
func TestTransport_ForwardsUserOnlyOnUserPaths(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.Header().Set("User-Was", r.Header.Get(HeaderUser)) }))
	defer s.Close()
	c := &http.Client{Transport: Transport(&http.Transport{})}
	defer c.CloseIdleConnections()
	ctx, err := WithForwardedUser(WithPeer(t.Context(), Peer{Encrypted: true, Role: RoleMonitor}), "ann")
	require.NoError(t, err)
	for path, user := range map[string]string{
		"/v1/monitors/m1": "ann", "/v1/kv/a": "ann", "/internal/monitor/query": "", "/internal/quiesce": "",
		"/heartbeat": "", pathClock: "",
	} {
		r, err := http.NewRequestWithContext(ctx, "GET", s.URL+path, http.NoBody)
		require.NoError(t, err)
		res, err := c.Do(r)
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		require.Equal(t, user, res.Header.Get("User-Was"), path)
	}
}

func TestTransport_SetsMemberHost(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.Header().Set("Host-Was", r.Host) }))
	defer s.Close()
	c := &http.Client{Transport: Transport(&http.Transport{})}
	defer c.CloseIdleConnections()
	r, err := http.NewRequestWithContext(t.Context(), "GET", s.URL, http.NoBody)
	require.NoError(t, err)
	res, err := c.Do(r)
	require.NoError(t, err)
	defer res.Body.Close()
	require.Equal(t, MemberHost, res.Header.Get("Host-Was"))
	require.NotEqual(t, MemberHost, r.Host, "the caller's request is not modified")
}
