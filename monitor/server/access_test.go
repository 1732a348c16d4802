package server

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/go-chi/chi/v5"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/access/accesstest"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/wire"
)

// Lists which callers may use each path of a monitor. A new path needs an entry.
func TestAccess(t *testing.T) {
	paths := map[accesstest.Audience][]string{
		accesstest.Open: {"OPTIONS /", "/livez", "/readyz", "/health", "/primary", "/replica", "/standby", "/read-only"},
		accesstest.Users: {
			"/v1/state", "/v1/kv", "/v1/kv/*", "/v1/watch", "/v1/maps/{map}/*",
			"GET /v1/maps", "GET /v1/maps/{name}", "/v1/events", "/v1/waited",
			"/", "/page/*", "/page/view", "/page/data",
		},
		accesstest.Readers: {"/metrics", "/v1/cluster", "/v1/history", "/v1/explain", "GET /v1/adopt"},
		accesstest.Admins: {
			"/v1/adopt", "/v1/backup", "/v1/restore", "/v1/switchover", "/v1/failover", "/v1/config", "/v1/freeze",
			"/v1/nodes/{name}", "/v1/nodes/{name}/maintenance", "/v1/nodes/{name}/kill", "/v1/nodes/{name}/freeze", "/v1/nodes/{name}/moved",
			"/v1/monitors", "/v1/monitors/{name}", "/v1/maps", "/v1/maps/{name}", "/v1/users", "/v1/users/{name}", "/v1/users/{name}/password",
		},
		accesstest.Callers:  {"/internal/rpc", "/v1/clock"},
		accesstest.Members:  {"/internal/proposal"},
		accesstest.Monitors: {"/internal/raft", "/internal/monitor/meet", "/internal/monitor/join"},
		accesstest.Nodes:    {"/internal/heartbeat"},
	}
	accesstest.Check(t, routesOf(t, newAPI(new(fakeCoordinator))), paths)
}

// routesOf lists the routes of a router as "METHOD /path".
func routesOf(t *testing.T, router chi.Routes) (routes []string) {
	t.Helper()
	require.NoError(t, chi.Walk(router, func(method, route string, _ http.Handler, _ ...func(http.Handler) http.Handler) error {
		routes = append(routes, method+" "+route)
		return nil
	}))
	return routes
}

// A node's certificate names its data directory and its start. Another node's heartbeat or
// proposal comes by mistake, for example over a connection of an earlier start.
func TestANodeSpeaksForItselfAlone(t *testing.T) {
	app1 := access.Peer{Encrypted: true, Role: access.RoleNode, Name: "app1", UUID: "u1", Boot: protocol.Boot{Count: 1, Nonce: "aa"}}
	other, earlier := app1, app1
	other.Name, other.UUID = "app2", "u2"
	earlier.Boot.Nonce = "ab"
	for _, peer := range []access.Peer{app1, other, earlier, {}} {
		c := new(fakeCoordinator)
		api := newAPI(c)
		from := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			api.ServeHTTP(w, r.WithContext(access.WithPeer(r.Context(), peer)))
		})
		_, err := sender(t, from).Send(t.Context(), heartbeat.Message{Beat: []byte(beat)})
		w := httptest.NewRecorder()
		from.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodPost, wire.PathProposal,
			strings.NewReader(`{"v":1,"cluster":"c1","change":{"primary":{"uuid":"u1","boot":"1-aa"}}}`)))
		if peer == app1 || !peer.Encrypted {
			require.NoError(t, err)
			require.Equal(t, http.StatusOK, w.Code, w.Body)
			continue
		}
		require.Equal(t, problem.Forbidden, problem.CodeOf(err))
		require.ErrorContains(t, err, "a heartbeat of app1 came from "+peer.Name)
		require.Equal(t, http.StatusForbidden, w.Code, w.Body)
		require.Empty(t, c.beats)
		require.Empty(t, c.proposed)
	}
}

func TestEveryChangeOfAProposalMustBeItsSenders(t *testing.T) {
	c := new(fakeCoordinator)
	app1 := access.Peer{Encrypted: true, Role: access.RoleNode, Name: "app1", UUID: "u1", Boot: protocol.Boot{Count: 1, Nonce: "aa"}}
	for more, status := range map[string]int{"u1": http.StatusOK, "u2": http.StatusForbidden} {
		w := httptest.NewRecorder()
		newAPI(c).ServeHTTP(w, httptest.NewRequestWithContext(access.WithPeer(t.Context(), app1), http.MethodPost, wire.PathProposal,
			strings.NewReader(`{"v":1,"cluster":"c1","change":{"primary":{"uuid":"u1","boot":"1-aa"}},
				"more":[{"map":7,"primary":{"uuid":"`+more+`","boot":"1-aa"}}]}`)))
		require.Equal(t, status, w.Code, w.Body)
	}
	require.Len(t, c.proposed, 1)
}
