package server

import (
	"net/http"
	"testing"

	"github.com/go-chi/chi/v5"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/access/accesstest"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// Lists which callers may use each path of a node. A new path needs an entry.
func TestAccess(t *testing.T) {
	paths := map[accesstest.Audience][]string{
		accesstest.Open:     {"OPTIONS /", "/primary", "/replica", "/standby", "/read-only", "/health", "/readyz", "/livez"},
		accesstest.Users:    {"/v1/state", "/v1/kv", "/v1/kv/*", "/v1/watch", "/v1/maps/{map}/*", "/v1/maps/{map}", "/v1/events", "/", "/page/*", "/page/view", "/page/data"},
		accesstest.Readers:  {"/metrics"},
		accesstest.Status:   {"/status", "/heartbeat"},
		accesstest.Admins:   {"/v1/kill", "/v1/freeze", "/v1/switchover", "/v1/nodes/{name}/maintenance", "/v1/nodes/{name}/kill", "/v1/nodes/{name}/freeze"},
		accesstest.Callers:  {"/internal/rpc", "/v1/clock"},
		accesstest.Members:  {"/internal/assign"},
		accesstest.Monitors: {"/internal/ring", "/internal/seal"},
		accesstest.Nodes:    {"/internal/stream", "/internal/snapshot"},
	}
	accesstest.Check(t, routesOf(t, newTestNode(t).port), paths)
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

// The limit of connections leaves places for members, and knows them by these paths.
func TestWhoIsAMember(t *testing.T) {
	for path, caller := range map[string]access.Caller{
		wire.PathProbe: access.Member, wire.PathClock: access.Member, wire.PathAssign: access.Member, wire.PathSeal: access.Member, wire.PathStream: access.Member,
		wire.PathSnapshot: access.Member, wire.PathHeartbeat: access.Member, wire.PathRaft: access.Member,
		wire.PathWatch: access.Client, rpc.Path: access.Client, "/livez": access.Checker,
	} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, path, http.NoBody)
		require.NoError(t, err)
		r.Host = access.MemberHost
		require.Equal(t, caller, access.CallerOf(r), path)
		if r.Host = "192.0.2.7:80"; caller != access.Checker {
			require.Equal(t, access.Outsider, access.CallerOf(r), path)
		}
	}
}
