package server

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/internal/admin"
	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/proxyreports"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// fakeCoordinator is a fake [apiCoordinator] whose calls return err, or succeed if it is nil.
type fakeCoordinator struct {
	err      error
	conns    []any
	closed   chan any
	beats    []*wire.Heartbeat
	proposed []*wire.Proposal
	fakeEvents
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

func (c *fakeCoordinator) Propose(_ context.Context, p *wire.Proposal) (wire.ProposalResponse, error) {
	c.proposed = append(c.proposed, p)
	return wire.ProposalResponse{V: wire.Format, Config: protocol.MapConfig{Version: 8}}, c.err
}

func (c *fakeCoordinator) Cluster() wire.Cluster {
	return wire.Cluster{Cluster: "c1", Leader: "m1", Monitors: []wire.MonitorStatus{{Name: "m1"}, {Name: "m2"}}}
}

func (c *fakeCoordinator) History() registry.History {
	return registry.History{Cluster: "c1", Events: []registry.HistoryEvent{{ID: 1, Kind: "cluster-initialized"}}}
}

func (c *fakeCoordinator) Explain() (wire.Explain, error) {
	return wire.Explain{Cluster: "c1", IsLeader: true, Maps: []wire.Explanation{}}, nil
}

func (c *fakeCoordinator) Evidence() (wire.Evidence, error) {
	return wire.Evidence{Cluster: "c1", Reports: []wire.NodeEvidence{{Name: "app1"}}}, c.err
}

func (c *fakeCoordinator) Users() wire.Users {
	return wire.Users{Users: []wire.UserStatus{{Name: "ann", Grants: []protocol.GrantStatus{}, Passwords: 1}}}
}

func (c *fakeCoordinator) MapStatus(name string) (wire.MapStatus, error) {
	return wire.MapStatus{Map: 7, Name: name}, c.err
}

func (c *fakeCoordinator) Ready() error { return c.err }

func (*fakeMembership) IsInQuorum() bool { return true }

// echoHandler replaces a subsystem's handler. It responds with name, the method and the request URI.
func echoHandler(name string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = w.Write([]byte(name + " " + r.Method + " " + r.RequestURI))
	})
}

func newAPI(c *fakeCoordinator) *endpoint.Router {
	return route(daemon.Options{Log: zerolog.Nop()}, apiOptions{Coordinator: c, Membership: new(fakeMembership), Raft: echoHandler("raft")})
}

func route(process daemon.Options, o apiOptions) *endpoint.Router {
	r := endpoint.NewRouter(process, endpoint.Handlers{
		Clients: echoHandler("clients"), RPC: echoHandler("calls"), Health: echoHandler("health"),
		Metrics: echoHandler("metrics"), Data: echoHandler("data"),
	})
	o.Proxies = new(proxyreports.Store)
	o.Admin, o.Requests = admin.Index(), newRequestTotals(func() []wire.MonitorReport { return nil })
	o.AddGrowth = func(wire.Cluster) {}
	addRoutes(r, o)
	admin.Route(r, admin.Options{Membership: new(localLeader)}) // The tests never call these routes.
	return r
}

// localLeader handles every admin request locally.
type localLeader struct{ admin.Membership }

func (localLeader) AtLeader(next http.Handler) http.Handler { return next }

func do(t *testing.T, h http.Handler, method, path, body string, header ...string) *httptest.ResponseRecorder {
	t.Helper()
	r := httptest.NewRequestWithContext(t.Context(), method, path, strings.NewReader(body))
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

func requireProblem(t *testing.T, w *httptest.ResponseRecorder, status int, code problem.Code, detail string) {
	t.Helper()
	require.Equal(t, status, w.Code, w.Body)
	require.Equal(t, httpx.ErrorType, w.Header().Get("Content-Type"))
	var b httpx.ErrorBody
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &b))
	require.Equal(t, code, b.Code)
	require.Equal(t, status, b.Status)
	require.Contains(t, b.Detail, detail)
}

func (*fakeMembership) HandleNodeHeartbeat(*protocol.NodeReport) {}

func (*fakeMembership) TestBucket(context.Context, string) error { return nil }
