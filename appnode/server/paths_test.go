package server

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// A node belongs to the first cluster whose assignment it takes, and to no other.
func TestWhatANodeTakesFromOthers(t *testing.T) {
	n := newTestNode(t)
	send := func(method, target, body string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		n.port.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), method, target, strings.NewReader(body)))
		return w
	}
	var answer wire.Heartbeat
	require.NoError(t, json.Unmarshal(send("POST", wire.PathAssign, `{"v":1,"cluster":"c-1","event":7}`).Body.Bytes(), &answer))
	require.Equal(t, "c-1", answer.Cluster)
	require.Equal(t, protocol.StateSpare, answer.State)

	for _, c := range []struct {
		method, target, body string
		code                 problem.Code
		words                string
	}{
		{"POST", wire.PathAssign, `{"v":1,"cluster":"c-2","event":8}`, problem.WrongCluster, "app1 belongs to cluster c-1, and the assignment is for cluster c-2"},
		{"POST", wire.PathAssign, `{"v":9,"cluster":"c-1"}`, problem.UnsupportedVersion, "format 9"},
		{"POST", wire.PathAssign, `c-1`, problem.BadRequest, "the message to /internal/assign is not valid"},
		{"GET", wire.PathSnapshot + "?map=1", "", problem.NotPrimary, "app1 holds no copy of map 1"},
		{"GET", wire.PathSnapshot + "?map=x", "", problem.BadRequest, `map "x" is no id of a map`},
	} {
		w := send(c.method, c.target, c.body)
		e := web.ParseError(w.Code, w.Header(), w.Body.Bytes())
		require.Equal(t, c.code, e.Code)
		require.ErrorContains(t, e, c.words)
	}
	require.EqualValues(t, 7, n.known.Load().Event)
}

func TestARingAsksForAHeartbeat(t *testing.T) {
	n := newTestNode(t)
	bell := n.monitors.begin("m1:8080")
	w := httptest.NewRecorder()
	n.port.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodPost, wire.PathRing, nil))
	require.Equal(t, http.StatusNoContent, w.Code)
	require.Len(t, bell, 1)
}
