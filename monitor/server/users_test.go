package server

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// A user with rights for one map cannot find out which others there are.
func TestAUserSeesOneMap(t *testing.T) {
	users := new(access.Users)
	users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Can: protocol.MayRead, Map: new(protocol.MapID(7))}, {Name: "bob", Can: protocol.MayRead, Map: new(protocol.MapID(8))}}})
	c := new(fakeCoordinator)
	api := route(daemon.Options{}, apiOptions{Coordinator: c, Membership: new(members), Raft: named("raft"), Users: users})
	get := func(user string) int {
		ctx, err := access.For(access.WithPeer(t.Context(), access.Peer{Encrypted: true, Role: access.RoleMonitor}), user)
		require.NoError(t, err)
		w := httptest.NewRecorder()
		api.ServeHTTP(w, httptest.NewRequestWithContext(ctx, "GET", wire.PathMaps+"/orders", http.NoBody))
		return w.Code
	}
	require.Equal(t, http.StatusOK, get("ann"))
	require.Equal(t, http.StatusForbidden, get("bob"))
	c.err = problem.Errorf(problem.NotFound, "there is no such map")
	require.Equal(t, http.StatusForbidden, get("bob"))
	require.Equal(t, http.StatusNotFound, get("root"))
}

func TestWhatOperatorsAsk(t *testing.T) {
	api := newAPI(new(fakeCoordinator))
	require.JSONEq(t, `{"users":[{"name":"ann","can":"read","passwords":1}]}`, ask(t, api, "GET", wire.PathUsers, "").Body.String())
	require.Contains(t, ask(t, api, "GET", wire.PathAdopt, "").Body.String(), `"heard":[{"name":"app1"`)
	require.Contains(t, ask(t, api, "GET", "/v1/maps/orders", "").Body.String(), `{"map":7,"name":"orders"`)
	require.Equal(t, "clients GET /v1/maps/orders/kv/k", ask(t, api, "GET", "/v1/maps/orders/kv/k", "").Body.String())
	requireProblem(t, ask(t, newAPI(&fakeCoordinator{err: protocol.NoMap("users")}), "GET", "/v1/maps/users", ""), 404, problem.NotFound, `there is no map "users": create it with`)
}
