package server

import (
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-chi/chi/v5"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/access/accesstest"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const beat = `{"v":2,"name":"app1","uuid":"u1","incarnation":"1-aa","address":"127.0.0.1:8081","state":"standby","later_field":{"x":1}}`

func TestHeartbeat_ReachesCoordinator(t *testing.T) {
	c := new(fakeCoordinator)
	c.closed = make(chan any, 2)
	send := newSender(t, route(daemon.Options{}, apiOptions{Coordinator: c, Membership: new(fakeMembership), Raft: echoHandler("raft")}))
	for range 2 {
		a, err := send.Send(t.Context(), heartbeat.Message{Beat: []byte(beat), Maps: &protocol.NodeReport{State: protocol.StateStandby}})
		require.NoError(t, err)
		require.Equal(t, "c1", a.Cluster)
	}
	require.Len(t, c.beats, 2)
	require.NotNil(t, c.conns[0])
	require.Same(t, c.conns[0], c.conns[1], "one connection")
	send.Close()
	require.Same(t, c.conns[0], <-c.closed)
	require.Equal(t, "app1", c.beats[0].Name)
	require.Equal(t, protocol.Incarnation{Count: 1, Nonce: "aa"}, c.beats[0].Incarnation)
	require.Equal(t, protocol.StateStandby, c.beats[0].State)
}

// newSender returns a heartbeat sender for a server that runs monitor.
func newSender(t *testing.T, monitor http.Handler) *heartbeat.Sender {
	t.Helper()
	s := httptest.NewServer(monitor)
	t.Cleanup(s.Close)
	p := &heartbeat.Sender{Dial: new(net.Dialer).DialContext, Monitor: s.Listener.Addr().String(), Timeout: 10 * time.Second}
	t.Cleanup(p.Close)
	return p
}

func TestRoutes_RejectInvalidMessages(t *testing.T) {
	c := new(fakeCoordinator)
	for _, path := range []string{wire.PathProposal, wire.PathQueryPeer} {
		for name, m := range map[string]struct {
			body   string
			status int
			code   problem.Code
			detail string
		}{
			"empty":                  {"", 400, problem.BadRequest, "invalid message"},
			"truncated":              {`{"v":2,"na`, 400, problem.BadRequest, "invalid message"},
			"not an object":          {`[]`, 400, problem.BadRequest, "invalid message"},
			"trailing data":          {`{"v":2}{}`, 400, problem.BadRequest, "invalid message"},
			"no version":             {`{}`, 400, problem.UnsupportedVersion, "format 0"},
			"another version":        {`{"v":3}`, 400, problem.UnsupportedVersion, "format 3"},
			"another shape, version": {`{"v":3,"name":7,"change":7}`, 400, problem.UnsupportedVersion, "format 3"},
			"wrong type":             {`{"v":2,"name":7,"change":7}`, 400, problem.BadRequest, "invalid message"},
			"too large":              {strings.Repeat(" ", wire.MaxAdminRequest+1), 413, problem.TooLarge, "1048576"},
		} {
			t.Run(path+" "+name, func(t *testing.T) {
				requireProblem(t, do(t, newAPI(c), "POST", path, m.body), m.status, m.code, m.detail)
			})
		}
	}
	for part, detail := range map[string]string{
		"app1": "is not a valid node name", "u1": "invalid data directory", "1-aa": "invalid data directory", "127.0.0.1:8081": "is not a valid address",
	} {
		for _, invalid := range []string{"", strings.Repeat("1-a", 100), `1-\u0000`} {
			body := strings.Replace(beat, part, invalid, 1)
			_, err := newSender(t, newAPI(c)).Send(t.Context(), heartbeat.Message{Beat: []byte(body)})
			require.Equal(t, problem.BadRequest, problem.CodeOf(err))
			require.ErrorContains(t, err, detail)
		}
	}
	require.Empty(t, c.beats)
	require.Empty(t, c.proposed)
}

func TestProposal_ReachesCoordinator(t *testing.T) {
	c := new(fakeCoordinator)
	w := do(t, newAPI(c), "POST", wire.PathProposal, `{"v":2,"cluster":"c1","change":{"version":7,"epoch":2,"in_sync":["u1"]}}`)
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	var a wire.ProposalResponse
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &a))
	require.Equal(t, protocol.Version(8), a.Config.Version)
	require.Equal(t, protocol.Version(7), c.proposed[0].Change.Version)
	require.Equal(t, []protocol.UUID{"u1"}, c.proposed[0].Change.InSync)
}

func TestRoutes_PreserveErrorCodes(t *testing.T) {
	for code := range problem.Codes() {
		c := &fakeCoordinator{err: &problem.Error{Code: code, Detail: "a reason"}}
		requireProblem(t, do(t, newAPI(c), "POST", wire.PathProposal, `{"v":2}`), httpx.Status(code), code, "a reason")
		_, err := newSender(t, newAPI(c)).Send(t.Context(), heartbeat.Message{Beat: []byte(beat)})
		require.Equal(t, &problem.Error{Code: code, Detail: "a reason"}, err)
	}
}

func TestRoutes_ServeClusterAndHistory(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	var cluster wire.Cluster
	require.NoError(t, json.Unmarshal(do(t, a, "GET", "/v1/status", "").Body.Bytes(), &cluster))
	require.Equal(t, "m1", cluster.Leader)
	var history registry.History
	require.NoError(t, json.Unmarshal(do(t, a, "GET", "/v1/history", "").Body.Bytes(), &history))
	require.Len(t, history.Events, 1)
	require.Equal(t, http.StatusOK, do(t, a, "HEAD", "/v1/status", "").Code)
}

func TestHealthChecks_ReflectReadiness(t *testing.T) {
	c := new(fakeCoordinator)
	a := newAPI(c)
	require.JSONEq(t, `{"ready":true}`, do(t, a, "GET", "/readyz", "").Body.String())
	c.err = errors.New("no monitor leads yet")
	w := do(t, a, "GET", "/readyz", "")
	require.Equal(t, http.StatusServiceUnavailable, w.Code)
	require.JSONEq(t, `{"ready":false,"reason":"no monitor leads yet"}`, w.Body.String())
	require.Equal(t, http.StatusOK, do(t, a, "GET", "/livez", "").Code)
}

func TestHealthChecks_AcceptLoadBalancerMethods(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	for path, status := range map[string]int{
		"/": 200, "/livez": 200, "/readyz": 200, "/health": 200, "/primary": 503, "/replica": 503, "/standby": 503, "/read-only": 503,
	} {
		for _, method := range []string{"GET", "HEAD", "OPTIONS"} {
			require.Equal(t, status, do(t, a, method, path, "").Code, "%s %s", method, path)
		}
	}
}

// The index lists exactly the routes that the router serves.
func TestIndex_MatchesRouter(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	page := do(t, a, "GET", "/", "").Body.String()
	var routed []string
	require.NoError(t, chi.Walk(a, func(method, route string, _ http.Handler, _ ...func(http.Handler) http.Handler) error {
		if route != "/" && !slices.Contains(routed, route) {
			routed = append(routed, route)
			require.Contains(t, page, route)
		}
		return nil
	}))
	listed := map[string]bool{}
	for line := range strings.Lines(page) {
		methods, path, ok := strings.Cut(line, " /")
		if !ok {
			continue // a heading
		}
		path = "/" + strings.Fields(path)[0]
		listed[path] = true
		for m := range strings.FieldsSeq(methods) {
			require.True(t, a.Match(chi.NewRouteContext(), m, path), "%s %s", m, path)
		}
	}
	require.Len(t, listed, len(routed))
}

func FuzzDecodeHeartbeat(f *testing.F) {
	f.Add([]byte(beat))
	f.Add([]byte(`{"v":3}`))
	f.Add([]byte(`{"v":2,"maps":[{"position":"1.2","peers":[{"in_maximal_set":true}]}],"sent":"2026-01-02T03:04:05Z"}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		hb, err := decodeHeartbeat(data)
		if err != nil {
			require.Contains(t, []problem.Code{problem.BadRequest, problem.UnsupportedVersion}, problem.CodeOf(err))
			return
		}
		require.Equal(t, wire.Format, hb.V)
		require.NotEmpty(t, hb.Name)
		require.NotEmpty(t, hb.UUID)
	})
}

// The table lists the audience of each of a monitor's paths. Every new path needs an entry.
func TestRoutes_EnforceAccess(t *testing.T) {
	paths := map[accesstest.Audience][]string{
		accesstest.Open: {"OPTIONS /", "/livez", "/readyz", "/health", "/primary", "/replica", "/standby", "/read-only"},
		accesstest.Users: {
			"/v1/state", "/v1/kv", "/v1/kv/*", "/v1/ttl/*", "/v1/txn", "/v1/openapi.yaml", "/v1/watch", "/v1/maps/{map}/*",
			"GET /v1/maps", "GET /v1/maps/{name}", "/v1/events", "/v1/waited", "/v1/proxy-report", "/v1/backup/maps/{name}",
			"/", "/page/*", "/page/view", "/page/data", "POST /v1/restore/keys",
		},
		accesstest.Readers: {"/metrics", "/v1/status", "/v1/history", "/v1/explain", "GET /v1/rebuild"},
		accesstest.Admins: {
			"/v1/rebuild", "/v1/backup", "/v1/restore", "/v1/restore/force", "/v1/switchover", "/v1/failover", "/v1/config", "/v1/freeze",
			"/v1/finish-upgrade", "/debug/pprof/*",
			"/v1/nodes/{name}", "/v1/nodes/{name}/maintenance", "/v1/nodes/{name}/kill", "/v1/nodes/{name}/freeze", "/v1/nodes/{name}/moved",
			"/v1/monitors", "/v1/monitors/{name}", "/v1/maps", "/v1/maps/{name}", "/v1/users", "/v1/users/{name}", "/v1/users/{name}/password",
			"/v1/users/{name}/grants/{map}",
		},
		accesstest.Callers:  {"/internal/rpc", "/v1/clock"},
		accesstest.Members:  {"/internal/proposal"},
		accesstest.Monitors: {"/internal/raft", "/internal/monitor/query", "/internal/monitor/join", wire.PathTestBucket},
		accesstest.Nodes:    {"/internal/heartbeat"},
	}
	accesstest.Check(t, listRoutes(t, newAPI(new(fakeCoordinator))), paths)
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

// A node's certificate identifies its data directory and incarnation. A heartbeat or proposal for another identity is
// sent by mistake, for example over a previous incarnation's connection.
func TestRoutes_RejectImpersonatedNode(t *testing.T) {
	app1 := access.Peer{Encrypted: true, Role: access.RoleNode, Name: "app1", UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "aa"}}
	other, earlier := app1, app1
	other.Name, other.UUID = "app2", "u2"
	earlier.Incarnation.Nonce = "ab"
	for _, peer := range []access.Peer{app1, other, earlier, {}} {
		c := new(fakeCoordinator)
		api := newAPI(c)
		from := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			api.ServeHTTP(w, r.WithContext(access.WithPeer(r.Context(), peer)))
		})
		_, err := newSender(t, from).Send(t.Context(), heartbeat.Message{Beat: []byte(beat)})
		w := httptest.NewRecorder()
		from.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodPost, wire.PathProposal,
			strings.NewReader(`{"v":2,"cluster":"c1","change":{"primary":{"uuid":"u1","incarnation":"1-aa"}}}`)))
		if peer == app1 || !peer.Encrypted {
			require.NoError(t, err)
			require.Equal(t, http.StatusOK, w.Code, w.Body)
			continue
		}
		require.Equal(t, problem.Forbidden, problem.CodeOf(err))
		require.ErrorContains(t, err, "heartbeat for app1 was sent by "+peer.Name)
		require.Equal(t, http.StatusForbidden, w.Code, w.Body)
		require.Empty(t, c.beats)
		require.Empty(t, c.proposed)
	}
}

func TestProposal_AuthorizesEveryChange(t *testing.T) {
	c := new(fakeCoordinator)
	app1 := access.Peer{Encrypted: true, Role: access.RoleNode, Name: "app1", UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "aa"}}
	for more, status := range map[string]int{"u1": http.StatusOK, "u2": http.StatusForbidden} {
		w := httptest.NewRecorder()
		newAPI(c).ServeHTTP(w, httptest.NewRequestWithContext(access.WithPeer(t.Context(), app1), http.MethodPost, wire.PathProposal,
			strings.NewReader(`{"v":2,"cluster":"c1","change":{"primary":{"uuid":"u1","incarnation":"1-aa"}},
				"more":[{"map":7,"primary":{"uuid":"`+more+`","incarnation":"1-aa"}}]}`)))
		require.Equal(t, status, w.Code, w.Body)
	}
	require.Len(t, c.proposed, 1)
}

// A user with permissions for one map cannot discover which other maps exist.
func TestMapStatus_HidesOtherMapsFromScopedUser(t *testing.T) {
	users := new(access.Users)
	users.Set(protocol.Users{
		Version: 1,
		List: []protocol.User{
			{Name: "ann", Grants: grants.OneMap(protocol.PermRead, 7)},
			{Name: "bob", Grants: grants.OneMap(protocol.PermRead, 8)},
		},
	})
	c := new(fakeCoordinator)
	api := route(daemon.Options{}, apiOptions{Coordinator: c, Membership: new(fakeMembership), Raft: echoHandler("raft"), Users: users})
	get := func(user string) int {
		ctx, err := access.WithForwardedUser(access.WithPeer(t.Context(), access.Peer{Encrypted: true, Role: access.RoleMonitor}), user)
		require.NoError(t, err)
		w := httptest.NewRecorder()
		api.ServeHTTP(w, httptest.NewRequestWithContext(ctx, "GET", wire.PathMaps+"/orders", http.NoBody))
		return w.Code
	}
	require.Equal(t, http.StatusOK, get("ann"))
	require.Equal(t, http.StatusForbidden, get("bob"))
	c.err = problem.Errorf(problem.NoLeader, "there may be such a map")
	require.Equal(t, http.StatusForbidden, get("bob"))
	c.err = problem.Errorf(problem.NoSuchMap, "there is no such map")
	require.Equal(t, http.StatusForbidden, get("bob"))
	require.Equal(t, http.StatusNotFound, get("root"))
}

func TestRoutes_ServeAdminReads(t *testing.T) {
	api := newAPI(new(fakeCoordinator))
	require.JSONEq(t, `{"users":[{"name":"ann","grants":[],"passwords":1}]}`, do(t, api, "GET", wire.PathUsers, "").Body.String())
	require.Contains(t, do(t, api, "GET", wire.PathRebuild, "").Body.String(), `"reports":[{"name":"app1"`)
	require.Contains(t, do(t, api, "GET", "/v1/maps/orders", "").Body.String(), `{"map":7,"name":"orders"`)
	require.Equal(t, "clients GET /v1/maps/orders/kv/k", do(t, api, "GET", "/v1/maps/orders/kv/k", "").Body.String())
	requireProblem(t, do(t, newAPI(&fakeCoordinator{err: protocol.NoSuchMapError("users")}), "GET", "/v1/maps/users", ""),
		404, problem.NoSuchMap, `there is no map "users": create it with`)
}
