package server

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestWhatANodeSaysOfItself(t *testing.T) {
	n := newFakeNode(t)
	n.peers = []wire.Peer{{Name: "app2", Sees: wire.SeesUp, AgeMS: 40}}
	var heartbeat wire.Heartbeat
	require.NoError(t, json.Unmarshal(n.do("GET", wire.PathProbe, "").Body.Bytes(), &heartbeat))
	require.Equal(t, n.status, heartbeat)
	for _, path := range []string{"/", "/status"} {
		var body self
		require.NoError(t, json.Unmarshal(n.do("GET", path, "").Body.Bytes(), &body))
		require.Equal(t, self{n.status, "10.0.0.2:8081", n.peers}, body)
	}
}

// The answer must be with the client before the process ends.
func TestKillAnswersFirst(t *testing.T) {
	n := newFakeNode(t)
	ended, release := make(chan struct{}), make(chan struct{})
	n.kill = func() { close(ended); <-release }
	srv := httptest.NewServer(n.handler())
	defer srv.Close()
	defer close(release)
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, srv.URL+"/v1/kill", http.NoBody)
	require.NoError(t, err)
	answer, err := srv.Client().Do(r)
	require.NoError(t, err)
	defer answer.Body.Close()
	require.Equal(t, http.StatusAccepted, answer.StatusCode)
	<-ended
	body, err := io.ReadAll(answer.Body) // while Kill has not returned
	require.NoError(t, err)
	require.JSONEq(t, `{"node": "app1"}`, string(body))
}

func TestOrdersThatAreNotCarriedOut(t *testing.T) {
	n := newFakeNode(t)
	for _, path := range []string{"/v1/kill", "/v1/freeze"} {
		r := httptest.NewRequestWithContext(t.Context(), "POST", path, http.NoBody)
		r.Header.Set(wire.HeaderDeadline, "another-run.5")
		w := httptest.NewRecorder()
		n.handler().ServeHTTP(w, r)
		require.Contains(t, w.Body.String(), problem.TooLate, "its sender has given up")
	}
	n.opts.AllowKill = false
	refused(t, n.do("POST", "/v1/kill", ""), http.StatusForbidden, problem.Forbidden, "app1 cannot be killed or frozen over HTTP: it was started without -allow-kill")
	require.Empty(t, n.orders)
}

// Paths of the monitors are the most likely ones to be looked for at a node.
func TestPathsThatANodeDoesNotHave(t *testing.T) {
	n := newFakeNode(t)
	refused(t, n.do("GET", "/v1/maps/orders", ""), http.StatusNotFound, problem.NotFound, "A node has data at /v1/state and /v1/kv/KEY, that of other maps at /v1/maps/NAME/state and /v1/maps/NAME/kv/KEY,")
	refused(t, n.do("POST", "/v1/failover", "{}"), http.StatusNotFound, problem.NotFound, "there is nothing at /v1/failover, because app1 is a node: name a monitor")
}

func TestAHeartbeatWithOnlyTheDefaultMap(t *testing.T) {
	n := newFakeNode(t)
	n.status.Maps = []protocol.MapReport{{Map: protocol.DefaultMap, Keys: 3}, {Map: 7}}
	var heartbeat wire.Heartbeat
	require.NoError(t, json.Unmarshal(n.do("GET", wire.PathProbe+"?only=default", "").Body.Bytes(), &heartbeat))
	require.Equal(t, []protocol.MapReport{{Map: protocol.DefaultMap, Keys: 3}}, heartbeat.Maps)
	require.Equal(t, http.StatusBadRequest, n.do("GET", wire.PathProbe+"?only=orders", "").Code)
}
