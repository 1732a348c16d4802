package server

import (
	"crypto/rand"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// newTestNode returns an unstarted node without replicas.
func newTestNode(t *testing.T) *node {
	t.Helper()
	fs := memdisk.New()
	dir, err := datadir.Open(fs, "/node", rand.Reader, "")
	require.NoError(t, err)
	n := newNode(Options{Name: "app1", Listen: "app1:8081", Log: zerolog.Nop(), Files: fs, WallClock: time.Now}, dir)
	n.opts.Build.FeatureLevel = protocol.MaxSupportedLevel
	require.NoError(t, n.open())
	return n
}

// fakeNode is a fake [statusSource] named app1, together with its HTTP handler.
type fakeNode struct {
	t             *testing.T
	status        wire.Heartbeat
	peers         []wire.Peer
	aliveErr      error
	kill          func()
	adminRequests []string // executed so far
	opts          daemon.Options

	rejection problem.Error
	replica   kv.Service // returned for every map
}

// Status implements [statusSource].
func (n *fakeNode) Status() wire.Heartbeat { return n.status }

// Peers implements [statusSource].
func (n *fakeNode) Peers() []wire.Peer { return n.peers }

// PrimaryAddress implements [statusSource].
func (n *fakeNode) PrimaryAddress() string { return "10.0.0.2:8081" }

// CheckSpare implements [statusSource].
func (n *fakeNode) CheckSpare() error { return nil }

// Rejection implements [statusSource].
func (n *fakeNode) Rejection() problem.Error { return n.rejection }

// LocalService implements [statusSource].
func (n *fakeNode) LocalService(protocol.MapID) kv.Service { return n.replica }

// CheckAlive implements [statusSource].
func (n *fakeNode) CheckAlive() error { return n.aliveErr }

// Kill implements [statusSource].
func (n *fakeNode) Kill() { n.kill() }

func newFakeNode(t *testing.T) *fakeNode {
	n := &fakeNode{t: t, status: wire.Heartbeat{V: wire.Format, NodeReport: protocol.NodeReport{Name: "app1", State: protocol.StateStandby}}}
	n.replica = fakemap.New("app1")
	n.opts = daemon.Options{Name: "app1", AllowKill: true, Log: zerolog.Nop()}
	n.opts.Freeze = func(d time.Duration) error {
		n.adminRequests = append(n.adminRequests, "freeze "+d.String())
		return nil
	}
	n.kill = func() { n.adminRequests = append(n.adminRequests, "kill") }
	return n
}

// handler returns the node's router.
func (n *fakeNode) handler() http.Handler {
	r := endpoint.NewRouter(n.opts, endpoint.Handlers{
		Clients: echoHandler("clients"), RPC: echoHandler("calls"), Health: echoHandler("health"), Metrics: echoHandler("metrics"), Data: echoHandler("data"),
	})
	addStatusRoutes(r, nil, n)
	return r
}

// echoHandler responds with label and the request URI.
func echoHandler(label string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = w.Write([]byte(label + " " + r.RequestURI)) })
}

func (n *fakeNode) do(method, target, body string) *httptest.ResponseRecorder {
	n.t.Helper()
	w := httptest.NewRecorder()
	n.handler().ServeHTTP(w, httptest.NewRequestWithContext(n.t.Context(), method, target, strings.NewReader(body)))
	return w
}

// requireRejected asserts that w is an error response with the given status and code, and that it contains detail.
func requireRejected(t *testing.T, w *httptest.ResponseRecorder, status int, code problem.Code, detail string) {
	t.Helper()
	require.Equal(t, status, w.Code, w.Body)
	require.Equal(t, httpx.ErrorType, w.Header().Get("Content-Type"))
	require.Equal(t, "app1", w.Header().Get(wire.HeaderNode))
	var b httpx.ErrorBody
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &b))
	require.Equal(t, code, b.Code)
	require.Contains(t, b.Detail, detail)
}
