package server

import (
	"context"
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
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/internal/orders"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// fakeCoordinator is a fake [apiCoordinator] that answers every call with err, or well.
type fakeCoordinator struct {
	err      error
	conns    []any
	closed   chan any
	beats    []*wire.Heartbeat
	proposed []*wire.Proposal
	news
}

func (c *fakeCoordinator) Heartbeat(conn any, hb *wire.Heartbeat) (*wire.Assignment, error) {
	c.conns, c.beats = append(c.conns, conn), append(c.beats, hb)
	return &wire.Assignment{V: wire.Format, Cluster: "c1"}, c.err
}

func (c *fakeCoordinator) ConnClosed(conn any) {
	if c.closed != nil {
		c.closed <- conn
	}
}

func (c *fakeCoordinator) Propose(_ context.Context, p *wire.Proposal) (wire.ProposalAnswer, error) {
	c.proposed = append(c.proposed, p)
	return wire.ProposalAnswer{V: wire.Format, Record: protocol.MapConfig{Version: 8}}, c.err
}

func (c *fakeCoordinator) Cluster() wire.Cluster {
	return wire.Cluster{Cluster: "c1", Leader: "m1", Monitors: []wire.MonitorView{{Name: "m1"}, {Name: "m2"}}}
}

func (c *fakeCoordinator) History() wire.History {
	return wire.History{Cluster: "c1", Events: []registry.HistoryEvent{{ID: 1, Kind: "founded"}}}
}

func (c *fakeCoordinator) Explain() (wire.Explain, error) {
	return wire.Explain{Cluster: "c1", Leads: true, Maps: []wire.Explanation{}}, nil
}

func (c *fakeCoordinator) Witnesses() (wire.Witnesses, error) {
	return wire.Witnesses{Cluster: "c1", Heard: []wire.Witness{{Name: "app1"}}}, c.err
}

func (c *fakeCoordinator) Users() wire.Users {
	return wire.Users{Users: []wire.UserView{{UserOrder: wire.UserOrder{Name: "ann", Can: protocol.MayRead}, Passwords: 1}}}
}

func (c *fakeCoordinator) MapView(name string) (wire.MapView, error) {
	return wire.MapView{Map: 7, Name: name}, c.err
}

func (c *fakeCoordinator) Ready() error { return c.err }

// named answers with its own name and the path, like a part behind the interface.
func named(name string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = w.Write([]byte(name + " " + r.Method + " " + r.RequestURI))
	})
}

func newAPI(c *fakeCoordinator) *endpoint.Router {
	return route(daemon.Options{Log: zerolog.Nop()}, apiOptions{Coordinator: c, Membership: new(members), Raft: named("raft")})
}

func route(process daemon.Options, o apiOptions) *endpoint.Router {
	r := endpoint.NewRouter(process, endpoint.Handlers{Clients: named("clients"), Calls: named("calls"), Health: named("health"), Metrics: named("metrics"), Data: named("data")})
	o.Orders, o.Requests = orders.Index(), newRequests(func() map[string]wire.Waits { return nil })
	addPaths(r, o)
	orders.Route(r, orders.Options{Membership: new(voters)}) // the tests call none
	return r
}

// voters let every order be carried out here.
type voters struct{ orders.Membership }

func (voters) AtLeader(next http.Handler) http.Handler { return next }

func ask(t *testing.T, h http.Handler, method, path, body string, header ...string) *httptest.ResponseRecorder {
	t.Helper()
	r := httptest.NewRequestWithContext(t.Context(), method, path, strings.NewReader(body))
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

func requireProblem(t *testing.T, w *httptest.ResponseRecorder, status int, code problem.Code, words string) {
	t.Helper()
	require.Equal(t, status, w.Code, w.Body)
	require.Equal(t, web.ErrorType, w.Header().Get("Content-Type"))
	var b web.ErrorBody
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &b))
	require.Equal(t, code, b.Code)
	require.Equal(t, status, b.Status)
	require.Contains(t, b.Detail, words)
}

const beat = `{"v":1,"name":"app1","uuid":"u1","boot":"1-aa","address":"127.0.0.1:8081","state":"standby","later_field":{"x":1}}`

func TestHeartbeat(t *testing.T) {
	c := new(fakeCoordinator)
	c.closed = make(chan any, 2)
	send := sender(t, route(daemon.Options{}, apiOptions{Coordinator: c, Membership: new(members), Raft: named("raft")}))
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
	require.Equal(t, protocol.Boot{Count: 1, Nonce: "aa"}, c.beats[0].Boot)
	require.Equal(t, protocol.StateStandby, c.beats[0].State)
}

// sender is a node that sends its heartbeats to a monitor.
func sender(t *testing.T, monitor http.Handler) *heartbeat.Sender {
	t.Helper()
	s := httptest.NewServer(monitor)
	t.Cleanup(s.Close)
	p := &heartbeat.Sender{Dial: new(net.Dialer).DialContext, Monitor: s.Listener.Addr().String(), Timeout: 10 * time.Second}
	t.Cleanup(p.Close)
	return p
}

func TestBadMessages(t *testing.T) {
	c := new(fakeCoordinator)
	for _, path := range []string{wire.PathProposal, wire.PathMeet} {
		for name, m := range map[string]struct {
			body   string
			status int
			code   problem.Code
			words  string
		}{
			"empty":                  {"", 400, problem.BadRequest, "not valid"},
			"cut off":                {`{"v":1,"na`, 400, problem.BadRequest, "not valid"},
			"not an object":          {`[]`, 400, problem.BadRequest, "not valid"},
			"something after it":     {`{"v":1}{}`, 400, problem.BadRequest, "not valid"},
			"no version":             {`{}`, 400, problem.UnsupportedVersion, "format 0"},
			"another version":        {`{"v":2}`, 400, problem.UnsupportedVersion, "format 2"},
			"another shape, version": {`{"v":2,"name":7,"change":7}`, 400, problem.UnsupportedVersion, "format 2"},
			"wrong type":             {`{"v":1,"name":7,"change":7}`, 400, problem.BadRequest, "not valid"},
			"too large":              {strings.Repeat(" ", wire.MaxOrder+1), 413, problem.TooLarge, "1048576"},
		} {
			t.Run(path+" "+name, func(t *testing.T) {
				requireProblem(t, ask(t, newAPI(c), "POST", path, m.body), m.status, m.code, m.words)
			})
		}
	}
	for part, words := range map[string]string{
		"app1": "is no name for a node", "u1": "which data directory", "1-aa": "which data directory", "127.0.0.1:8081": "is no address",
	} {
		for _, wrong := range []string{"", strings.Repeat("1-a", 100), `1-\u0000`} {
			body := strings.Replace(beat, part, wrong, 1)
			_, err := sender(t, newAPI(c)).Send(t.Context(), heartbeat.Message{Beat: []byte(body)})
			require.Equal(t, problem.BadRequest, problem.CodeOf(err))
			require.ErrorContains(t, err, words)
		}
	}
	require.Empty(t, c.beats)
	require.Empty(t, c.proposed)
}

func TestProposal(t *testing.T) {
	c := new(fakeCoordinator)
	w := ask(t, newAPI(c), "POST", wire.PathProposal, `{"v":1,"cluster":"c1","change":{"version":7,"epoch":2,"in_sync":["u1"]}}`)
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	var a wire.ProposalAnswer
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &a))
	require.Equal(t, protocol.Version(8), a.Record.Version)
	require.Equal(t, protocol.Version(7), c.proposed[0].Change.Version)
	require.Equal(t, []protocol.UUID{"u1"}, c.proposed[0].Change.InSync)
}

func TestEveryRefusalKeepsItsCode(t *testing.T) {
	for code := range problem.Codes() {
		c := &fakeCoordinator{err: &problem.Error{Code: code, Detail: "a reason"}}
		requireProblem(t, ask(t, newAPI(c), "POST", wire.PathProposal, `{"v":1}`), web.Status(code), code, "a reason")
		_, err := sender(t, newAPI(c)).Send(t.Context(), heartbeat.Message{Beat: []byte(beat)})
		require.Equal(t, &problem.Error{Code: code, Detail: "a reason"}, err)
	}
}

func TestWhatPeopleAsk(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	var cluster wire.Cluster
	require.NoError(t, json.Unmarshal(ask(t, a, "GET", "/v1/cluster", "").Body.Bytes(), &cluster))
	require.Equal(t, "m1", cluster.Leader)
	var history wire.History
	require.NoError(t, json.Unmarshal(ask(t, a, "GET", "/v1/history", "").Body.Bytes(), &history))
	require.Len(t, history.Events, 1)
	require.Equal(t, http.StatusOK, ask(t, a, "HEAD", "/v1/cluster", "").Code)
}

func TestHealth(t *testing.T) {
	c := new(fakeCoordinator)
	a := newAPI(c)
	require.Equal(t, "ready\n", ask(t, a, "GET", "/readyz", "").Body.String())
	c.err = errors.New("no monitor leads yet")
	w := ask(t, a, "GET", "/readyz", "")
	require.Equal(t, http.StatusServiceUnavailable, w.Code)
	require.Equal(t, "not ready: no monitor leads yet\n", w.Body.String())
	require.Equal(t, http.StatusOK, ask(t, a, "GET", "/livez", "").Code)
}

func TestLoadBalancersMaySendAnyMethod(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	for path, status := range map[string]int{
		"/": 200, "/livez": 200, "/readyz": 200, "/health": 200, "/primary": 503, "/replica": 503, "/standby": 503, "/read-only": 503,
	} {
		for _, method := range []string{"GET", "HEAD", "OPTIONS"} {
			require.Equal(t, status, ask(t, a, method, path, "").Code, "%s %s", method, path)
		}
	}
}

// The index and the router name the same calls.
func TestIndex(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	page := ask(t, a, "GET", "/", "").Body.String()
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
	f.Add([]byte(`{"v":2}`))
	f.Add([]byte(`{"v":1,"maps":[{"position":"1.2","peers":[{"in_view":true}]}],"sent":"2026-01-02T03:04:05Z"}`))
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
