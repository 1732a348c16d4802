package server

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/go-chi/chi/v5"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/access/accesstest"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// A node permanently joins the first cluster whose assignment it accepts.
func TestHandlers_ValidateInternalRequests(t *testing.T) {
	n := newTestNode(t)
	send := func(method, target, body string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		n.endpoint.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), method, target, strings.NewReader(body)))
		return w
	}
	var response wire.Heartbeat
	require.NoError(t, json.Unmarshal(send("POST", wire.PathAssign, `{"v":2,"cluster":"c-1","last_event_id":7}`).Body.Bytes(), &response))
	require.Equal(t, "c-1", response.Cluster)
	require.Equal(t, protocol.StateSpare, response.State)

	for _, c := range []struct {
		method, target, body string
		code                 problem.Code
		detail               string
	}{
		{
			"POST", wire.PathAssign, `{"v":2,"cluster":"c-2","last_event_id":8}`, problem.WrongCluster,
			"app1 belongs to cluster c-1, but the assignment is for cluster c-2",
		},
		{"POST", wire.PathAssign, `{"v":9,"cluster":"c-1"}`, problem.UnsupportedVersion, "format 9"},
		{"POST", wire.PathAssign, `c-1`, problem.BadRequest, "invalid request to /internal/assign"},
		{"GET", wire.PathSnapshot + "?map=1", "", problem.NotPrimary, "app1 has no replica of map 1"},
		{"GET", wire.PathSnapshot + "?map=x", "", problem.BadRequest, `invalid map ID "x"`},
	} {
		w := send(c.method, c.target, c.body)
		e := httpx.ParseError(w.Code, w.Header(), w.Body.Bytes())
		require.Equal(t, c.code, e.Code)
		require.ErrorContains(t, e, c.detail)
	}
	require.EqualValues(t, 7, n.registry.Load().LastEventID)
}

func TestNotify_TriggersHeartbeat(t *testing.T) {
	n := newTestNode(t)
	notifier := n.monitors.register("m1:8080")
	w := httptest.NewRecorder()
	n.endpoint.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodPost, wire.PathNotify, nil))
	require.Equal(t, http.StatusNoContent, w.Code)
	require.Len(t, notifier, 1)
}

// The table lists the audience of each of a node's paths. Every new path needs an entry.
func TestRoutes_EnforceAccess(t *testing.T) {
	paths := map[accesstest.Audience][]string{
		accesstest.Open: {"OPTIONS /", "/primary", "/replica", "/standby", "/read-only", "/health", "/readyz", "/livez"},
		accesstest.Users: {
			"/v1/state", "/v1/kv", "/v1/kv/*", "/v1/ttl/*", "/v1/txn", "/v1/openapi.yaml", "/v1/watch", "/v1/maps/{map}/*",
			"GET /v1/maps", "HEAD /v1/maps", "GET /v1/maps/{map}", "/v1/backup/maps/{name}",
			"POST /v1/restore/keys", "/v1/events", "/", "/page/*", "/page/view", "/page/data",
			"POST /v1/invalidation-table", "GET /v1/proxy-host", "/v1/proxy-report",
		},
		accesstest.Readers: {"/metrics", "/v1/status", "/v1/explain", "/v1/history", "GET /v1/rebuild", "HEAD /v1/rebuild"},
		accesstest.Status:  {"/status", "/heartbeat"},
		accesstest.Admins: {
			"/v1/kill", "/v1/freeze", "/v1/backup", "/v1/switchover", "/v1/nodes/*", "/v1/config", "/v1/failover",
			"/v1/finish-upgrade", "/v1/maps", "/v1/maps/{map}", "/v1/rebuild", "/v1/monitors", "/v1/monitors/*",
			"/v1/restore", "/v1/restore/force", "/v1/users", "/v1/users/*", "/debug/pprof/*",
		},
		accesstest.Callers:  {"/internal/rpc", "/v1/clock"},
		accesstest.Members:  {"/internal/assign"},
		accesstest.Monitors: {"/internal/notify", "/internal/quiesce", "/internal/test-disk"},
		accesstest.Nodes:    {"/internal/stream", "/internal/snapshot"},
	}
	accesstest.Check(t, listRoutes(t, newTestNode(t).endpoint), paths)
}

// listRoutes lists the routes of a router as "METHOD /path".
func listRoutes(t *testing.T, router chi.Routes) (routes []string) {
	t.Helper()
	require.NoError(t, chi.Walk(router, func(method, route string, _ http.Handler, _ ...func(http.Handler) http.Handler) error {
		routes = append(routes, method+" "+route)
		return nil
	}))
	return routes
}

// Without encryption, members are identified by these paths and have their own pool.
func TestGuard_ClassifiesMembersByPath(t *testing.T) {
	var kind quota.Kind
	guard := access.NewGuard()
	guard.Admit = func(_ http.ResponseWriter, _ *http.Request, caller quota.Caller) error {
		kind = caller.Kind
		return nil
	}
	for path, want := range map[string]quota.Kind{
		wire.PathProbe: quota.Member, wire.PathClock: quota.Member, wire.PathAssign: quota.Member,
		wire.PathQuiesce: quota.Member, wire.PathStream: quota.Member,
		wire.PathSnapshot: quota.Member, wire.PathHeartbeat: quota.Member, wire.PathRaft: quota.Member,
		wire.PathWatch: quota.Address, rpc.Path: quota.Address, "/livez": quota.Address,
	} {
		for host, want := range map[string]quota.Kind{access.MemberHost: want, "192.0.2.7:80": quota.Address} {
			r := httptest.NewRequestWithContext(access.WithPeer(t.Context(), access.Peer{}), http.MethodGet, path, http.NoBody)
			r.Host = host
			guard.Handler(http.NotFoundHandler()).ServeHTTP(httptest.NewRecorder(), r)
			require.Equal(t, want, kind, "%s%s", host, path)
		}
	}
}

// fakeMonitor reports every request except clock queries on got. It responds with name, or aborts the connection if
// name is empty.
func fakeMonitor(t *testing.T, name string, got chan<- string) (address string) {
	clock := httpx.NewClock(zerolog.Nop())
	m := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == wire.PathClock {
			clock.ServeHTTP(w, r)
			return
		}
		if r.Host == access.MemberHost && r.Header["Origin"] == nil { // as a real monitor requires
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

// Any monitor may serve the web UI's reads. An admin request that a monitor may have received is not retried at
// another.
func TestForwardToMonitor_RetriesOnlyWhenSafe(t *testing.T) {
	got := make(chan string, 9)
	drainPaths := func() (paths []string) {
		for len(got) > 0 {
			paths = append(paths, <-got)
		}
		return paths
	}
	forward := func(method, path string, monitors ...string) *httptest.ResponseRecorder {
		n := newTestNode(t)
		n.monitors.seeds = monitors
		n.clusterAPI.client = &http.Client{Transport: access.Transport(new(http.Transport))}
		n.monitors.responsive.Add(1)
		r := httptest.NewRequestWithContext(t.Context(), method, path, http.NoBody)
		if method == http.MethodPost {
			r = httptest.NewRequestWithContext(t.Context(), method, path, strings.NewReader("{}"))
		}
		r.Header.Set("Origin", "http://example.com")
		w := httptest.NewRecorder()
		httpx.NewClock(zerolog.Nop()).Guard(http.HandlerFunc(n.clusterAPI.forwardToMonitor)).ServeHTTP(w, r)
		return w
	}
	const unreachable = "127.0.0.1:1"
	aborting, healthy := fakeMonitor(t, "", got), fakeMonitor(t, "m2", got)
	require.Equal(t, "m2", forward("GET", webui.PathView, unreachable, aborting, healthy).Body.String())
	require.Equal(t, []string{webui.PathView, "m2" + webui.PathView}, drainPaths())
	require.Equal(t, "m2", forward("POST", "/v1/switchover", unreachable, healthy).Body.String())
	require.Equal(t, []string{"m2/v1/switchover"}, drainPaths())
	require.Contains(t, forward("POST", "/v1/switchover", unreachable, aborting, healthy).Body.String(), problem.OutcomeUnknown)
	require.Equal(t, []string{"/v1/switchover"}, drainPaths())
	require.Equal(t, http.StatusServiceUnavailable, forward("POST", "/v1/switchover", unreachable).Code)
	require.Equal(t, http.StatusServiceUnavailable, forward("GET", webui.PathView).Code)
}

// With many maps, a poll returns only the default map. A peer's other maps must not appear unavailable.
func TestServeMap_FetchesAllMapsOfPeer(t *testing.T) {
	peer := newFakeNode(t)
	var polls atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		polls.Add(1)
		_, _ = w.Write(peer.do(r.Method, r.URL.RequestURI(), "").Body.Bytes())
	}))
	defer server.Close()
	primary := wire.NodeInfo{Name: "app2", UUID: "u-app2", Address: server.Listener.Addr().String()}
	assignment := &wire.Assignment{Nodes: []wire.NodeInfo{primary}}
	peer.status = wire.Heartbeat{V: wire.Format, UUID: primary.UUID}
	for id := range protocol.MapID(10) {
		config := protocol.MapConfig{Map: id, Name: fmt.Sprint("m", id), Primary: protocol.ReplicaIncarnation{UUID: primary.UUID}}
		assignment.Maps = append(assignment.Maps, config)
		peer.status.Maps = append(peer.status.Maps, protocol.MapReport{Map: id, Serving: true, Keys: 3})
	}
	n := newTestNode(t)
	n.registry.Store(assignment)
	n.peers.client = server.Client()
	reports := slices.Clone(peer.status.Maps)
	n.peers.poll(t.Context(), primary)
	peer.status.Maps = reports // The filter modified the fake's slice.

	router := chi.NewRouter()
	router.Get("/{map}", n.clusterAPI.serveMap)
	w := httptest.NewRecorder()
	asRoot := access.WithPeer(t.Context(), access.Peer{})
	router.ServeHTTP(w, httptest.NewRequestWithContext(asRoot, http.MethodGet, "/m7", http.NoBody))
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	var route wire.MapStatus
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &route))
	require.Equal(t, "m7", route.Name)
	require.True(t, route.Serving)
	require.Equal(t, 3, route.Size.Keys)
	for _, config := range assignment.Maps {
		require.True(t, n.clusterAPI.mapStatus(config, n.clusterAPI.primaryHeartbeat(config)).Serving, config.Name)
	}
	require.EqualValues(t, 2, polls.Load(), "all maps are fetched once for each poll")
}

// A misconfigured --monitors flag may list this node, or another node that lists this one.
func TestForwardToMonitor_DetectsLoop(t *testing.T) {
	n := newTestNode(t)
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if requests.Add(1) < 10 {
			n.endpoint.ServeHTTP(w, r)
		}
	}))
	defer server.Close()
	n.monitors.seeds = []string{server.Listener.Addr().String()}
	n.clusterAPI.client = &http.Client{Transport: access.Transport(new(http.Transport))}
	w := httptest.NewRecorder()
	n.endpoint.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, wire.PathEvents, http.NoBody))
	require.EqualValues(t, 1, requests.Load())
	require.Contains(t, w.Body.String(), "its --monitors flag lists a node")
}
