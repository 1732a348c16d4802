package admin

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

func TestPrimaryChange_SwitchesOverAndFailsOver(t *testing.T) {
	c := newFixture(t)
	changed := responseOf[wire.PrimaryChanged](c, "POST", "/v1/switchover", "")
	require.Equal(t, []string{"default", "switchover", "app1", "app2"}, []string{changed.Map, changed.Kind, changed.From, changed.To})
	require.EqualValues(t, 2, changed.Epoch)
	changed = responseOf[wire.PrimaryChanged](c, "POST", "/v1/failover", `{"to":"app1"}`)
	require.Equal(t, []string{"failover", "app1"}, []string{changed.Kind, changed.To})
	c.requireRejected(problem.WouldLoseData, "app3 is not in the in-sync set", "POST", "/v1/switchover", `{"to":"app3"}`)
	c.requireRejected(problem.WouldLoseData, "app1 is the primary and not down", "POST", "/v1/failover", `{"to":"app3","force":true,"reason":"r"}`)
	c.requireRejected(problem.NoSuchMap, `there is no map "orders"`, "POST", "/v1/failover", `{"map":"orders"}`)
}

func TestMaps_CreateAndDelete(t *testing.T) {
	c := newFixture(t)
	created := responseOf[wire.MapChanged](c, "POST", "/v1/maps", `{"name":"orders"}`)
	require.Equal(t, "orders", created.Name)
	require.True(t, created.Serving)
	require.Len(t, created.Members, 2)
	require.Contains(t, created.Members, created.Primary)
	require.Equal(t, "orders", c.reg.Maps[created.Map].Name)
	c.requireRejected(problem.StaleVersion, "map orders already exists", "POST", "/v1/maps", `{"name":"orders"}`)

	c.requireRejected(problem.BadRequest, "destroys all its data: confirm with", "DELETE", "/v1/maps/orders", "")
	c.requireRejected(problem.BadRequest, "destroys all its data: confirm with", "DELETE", "/v1/maps/orders?yes=order", "")
	require.Equal(t, wire.MapChanged{Name: "orders", Map: created.Map}, responseOf[wire.MapChanged](c, "DELETE", "/v1/maps/orders?yes=orders", ""))
	require.Len(t, c.reg.Maps, 1)
	c.requireRejected(problem.NoSuchMap, `there is no map "orders": create it with`, "DELETE", "/v1/maps/orders?yes=orders", "")
}

func TestCreateMap_BoundsWaitForNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, start := newFixture(t), time.Now()
		c.lag = true
		require.False(t, responseOf[wire.MapChanged](c, "POST", "/v1/maps", `{"name":"late"}`).Serving)
		require.Equal(t, nodesTimeout, time.Since(start))
	})
}

func TestNodes_MaintenanceAndRemoval(t *testing.T) {
	c := newFixture(t)
	require.Equal(t, wire.Maintenance{Node: "app3", On: true}, responseOf[wire.Maintenance](c, "PUT", "/v1/nodes/app3/maintenance", `{"on":true}`))
	require.True(t, c.reg.Nodes["app3"].Maintenance)
	responseOf[wire.Maintenance](c, "PUT", "/v1/nodes/app3/maintenance", `{"on":false}`)
	require.False(t, c.reg.Nodes["app3"].Maintenance)
	c.requireRejected(problem.StaleVersion, "app1 is the serving primary", "POST", "/v1/nodes/app2/moved", "")
	require.Contains(t, responseOf[wire.Removed](c, "DELETE", "/v1/nodes/app2", "").Why, "a spare replaces it in each of its maps")
	require.True(t, c.reg.Nodes["app2"].Removed)
	for _, req := range [][2]string{
		{"PUT", "/v1/nodes/app%204/maintenance"}, {"POST", "/v1/nodes/app%204/moved"}, {"DELETE", "/v1/nodes/app%204"}, {"POST", "/v1/nodes/app%204/kill"},
	} {
		c.requireRejected(problem.NotFound, `"app 4"`, req[0], req[1], "")
	}
}

// A request that would stop all writes requires force.
func TestRequests_NeedForceToStopAllWrites(t *testing.T) {
	c := newFixture(t)
	responseOf[protocol.Settings](c, "PATCH", "/v1/config", `{"min_copies":2}`)
	c.requireRejected(problem.BadRequest, "without app2, all writes to map default would be rejected", "PUT", "/v1/nodes/app2/maintenance", `{"on":true}`)
	responseOf[wire.Maintenance](c, "PUT", "/v1/nodes/app2/maintenance?force=true", `{"on":true}`)
	c.requireRejected(problem.BadRequest, "min-replicas", "PATCH", "/v1/config", `{"want_copies":3,"min_copies":3}`)
	responseOf[protocol.Settings](c, "PATCH", "/v1/config?force=true", `{"want_copies":3,"min_copies":3}`)
}

func TestSettings_PatchAndValidate(t *testing.T) {
	c := newFixture(t)
	require.True(t, responseOf[protocol.Settings](c, "PATCH", "/v1/config", `{"paused":true}`).Paused)
	require.True(t, c.reg.Settings.Paused)
	require.Equal(t, "replication-factor is 5, but the node count is 3: start more nodes", responseOf[wire.Configured](c, "PATCH", "/v1/config", `{"want_copies":5}`).Warning)
	// The error identifies the invalid setting.
	for patch, want := range map[string]string{
		"":                      "empty request body",
		`{"want_copies":"a"}`:   "want_copies cannot be a JSON string",
		`{"hold":10}`:           "hold cannot be a JSON number",
		`[]`:                    "the request body cannot be a JSON array",
		`{"holds":"10s"}`:       `unknown field "holds"`,
		`{"hold":"10s"} {}`:     "unexpected data after the JSON object",
		`{"hold":"10 seconds"}`: "is not of the form 300ms or 10s",
	} {
		c.requireRejected(problem.BadRequest, want, "PATCH", "/v1/config", patch)
	}
}

func TestRebuild_RejectsCurrentRegistry(t *testing.T) {
	c := newFixture(t)
	c.requireRejected(problem.StaleVersion, "the registry is up to date", "POST", "/v1/adopt", `{"reason":"lost","force":true}`)
}

func TestUsers_Lifecycle(t *testing.T) {
	c := newFixture(t)
	first := responseOf[wire.UserChanged](c, "POST", wire.PathUsers, `{"name":"ann","can":"read","map":"default"}`)
	require.NotEmpty(t, first.Password)
	require.Empty(t, first.Unconfirmed)
	require.Empty(t, responseOf[wire.UserChanged](c, "POST", wire.PathUsers, `{"name":"ann","can":"write"}`).Password, "an existing user keeps their password")
	require.NotEmpty(t, responseOf[wire.UserChanged](c, "POST", wire.PathUsers+"/ann/password", "").Password)
	require.Len(t, c.reg.Users.List[0].Passwords, 2)
	responseOf[wire.UserChanged](c, "DELETE", wire.PathUsers+"/ann/password", "")
	require.Len(t, c.reg.Users.List[0].Passwords, 1)
	responseOf[wire.UserChanged](c, "DELETE", wire.PathUsers+"/ann", "")
	require.Empty(t, c.reg.Users.List)
	c.requireRejected(problem.BadRequest, "maps", "POST", wire.PathUsers, `{"name":"ann","can":"read","maps":"orders"}`)
	c.requireRejected(problem.NoSuchMap, `there is no map "orders"`, "POST", wire.PathUsers, `{"name":"ann","can":"read","map":"orders"}`)
	history := c.reg.History[len(c.reg.History)-1]
	require.Contains(t, history.Detail, "root")
}

func TestProcesses_KillAndFreeze(t *testing.T) {
	c := newFixture(t)
	require.Equal(t, wire.Killed{Node: "app1"}, responseOf[wire.Killed](c, "POST", "/v1/nodes/app1/kill", ""))
	for _, name := range []string{"app2", "m2"} {
		require.Equal(t, protocol.Duration(5*time.Second), responseOf[wire.Freeze](c, "POST", "/v1/nodes/"+name+"/freeze", `{"for":"5s"}`).For)
	}
	require.Equal(t, []string{"app1:1/v1/kill", "app2:1/v1/freeze", "m2:1/v1/freeze"}, c.calls)
	require.Empty(t, c.atLeader, "these requests must be handled locally")
	c.requireRejected(problem.NotFound, "not found", "POST", "/v1/nodes/m2/kill", "")
	c.requireRejected(problem.BadRequest, "at most 1m0s", "POST", "/v1/nodes/app1/freeze", `{"for":"2m"}`)
	c.err = problem.Errorf(problem.Forbidden, "app1 was started without --allow-kill")
	c.requireRejected(problem.Forbidden, "-allow-kill", "POST", "/v1/nodes/app1/kill", "")
}

func TestMonitors_AddAndRemove(t *testing.T) {
	c := newFixture(t)
	responseOf[wire.Monitors](c, "POST", wire.PathMonitors, `{"name":"m4","address":"h:1"}`)
	left := responseOf[wire.Monitors](c, "DELETE", wire.PathMonitors+"/m2", "")
	require.Equal(t, []string{"add m4 h:1", "remove m2"}, c.monitors)
	require.Equal(t, []wire.MonitorStatus{{Name: "m1"}}, left.Monitors, "the response must reflect the removal before this monitor applies it")
	c.requireRejected(problem.BadRequest, "names", "POST", wire.PathMonitors, `{"names":"m4"}`)
	c.err = problem.Errorf(problem.DuplicateNode, "another monitor named m4")
	c.requireRejected(problem.DuplicateNode, "m4", "POST", wire.PathMonitors, `{"name":"m4","address":"h:1"}`)
	c.requireRejected(problem.DuplicateNode, "m4", "DELETE", wire.PathMonitors+"/m2", "")
}

func TestRequests_RejectInvalidBody(t *testing.T) {
	for _, o := range []struct{ method, path, body, why string }{
		{"POST", "/v1/switchover", `{"two":"app2"}`, "two"},
		{"POST", "/v1/switchover", `{"to":"app2"} x`, "invalid"},
		{"POST", "/v1/switchover", `{"force":true}`, "cannot be forced"},
		{"POST", "/v1/switchover", `{"discard":["app2"]}`, "cannot be forced"},
		{"POST", wire.PathForceLostMap, `{"maps":[0,1],"reason":"r"}`, "specify exactly one"},
		{"POST", wire.PathForceLostMap, `{"reason":"r"}`, "specify exactly one"},
		{"POST", "/v1/failover", `{"discard":["app2"]}`, "discard requires force"},
		{"POST", "/v1/failover", `{"force":true,"to":"app2"}`, "a reason"},
		{"POST", "/v1/failover", `{"force":true,"reason":"r"}`, "requires a target node"},
		{"POST", "/v1/failover", `{"primary_is_stopped":true}`, "requires force"},
		{"POST", "/v1/maps", `{"nane":"orders"}`, "nane"},
		{"PUT", "/v1/nodes/app2/maintenance", `on`, "invalid"},
		{"POST", "/v1/adopt", `{"node":"app1"}`, "a reason"},
		{"POST", "/v1/adopt", `{"node":"app1","reason":"r","primary_is_stopped":true}`, "primary_is_stopped"},
		{"POST", "/v1/nodes/app2/freeze", `{"for":"long"}`, "300ms"},
	} {
		c := newFixture(t)
		before := c.reg.LastEventID
		c.requireRejected(problem.BadRequest, o.why, o.method, o.path, o.body)
		require.Equal(t, before, c.reg.LastEventID)
		require.Empty(t, c.calls)
	}
}

func TestRequests_AreForwardedToLeader(t *testing.T) {
	c := newFixture(t)
	for _, row := range table {
		c.atLeader = nil
		path := strings.ReplaceAll(row.path, "{name}", "none")
		c.do(row.method, path, "{}")
		if row.location == atLeader {
			require.Equal(t, []string{row.method + " " + path}, c.atLeader)
		} else {
			require.Empty(t, c.atLeader)
		}
	}
}

// A request with an unknown outcome must not be reported as rejected.
func TestRequests_PreserveRegistryErrorCode(t *testing.T) {
	for _, err := range []error{
		problem.Errorf(problem.OutcomeUnknown, "a reason"), problem.Errorf(problem.NoLeader, "a reason"),
	} {
		c := newFixture(t)
		c.err = err
		c.requireRejected(problem.CodeOf(err), "a reason", "PATCH", "/v1/config", `{"paused":true}`)
	}
	for code := range problem.Codes() {
		c := newFixture(t)
		c.err = &problem.Error{Code: code, Detail: "a reason"}
		c.requireRejected(code, "a reason", "PATCH", "/v1/config", `{"paused":true}`)
		require.NotZero(t, web.Status(code))
	}
}
