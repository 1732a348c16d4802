package admin

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

func TestPrimaryChange_SwitchesOverAndFailsOver(t *testing.T) {
	f := newFixture(t)
	changed := mustDo[wire.PrimaryChangeResponse](f, "POST", "/v1/switchover", "")
	require.Equal(t, []string{"default", "switchover", "app1", "app2"}, []string{changed.Map, changed.Kind, changed.From, changed.To})
	require.EqualValues(t, 2, changed.Epoch)
	changed = mustDo[wire.PrimaryChangeResponse](f, "POST", "/v1/failover", `{"to":"app1"}`)
	require.Equal(t, []string{"failover", "app1"}, []string{changed.Kind, changed.To})
	f.requireRejected(problem.WouldLoseData, "app3 is not in the in-sync set", "POST", "/v1/switchover", `{"to":"app3"}`)
	f.requireRejected(problem.WouldLoseData, "app1 is the primary and not down", "POST", "/v1/failover", `{"to":"app3","force":true,"reason":"r"}`)
	f.requireRejected(problem.NoSuchMap, `there is no map "orders"`, "POST", "/v1/failover", `{"map":"orders"}`)
}

func TestMaps_CreateAndDelete(t *testing.T) {
	f := newFixture(t)
	created := mustDo[wire.MapResponse](f, "POST", "/v1/maps", `{"name":"orders"}`)
	require.Equal(t, "orders", created.Name)
	require.True(t, created.Serving)
	require.Len(t, created.Members, 2)
	require.Contains(t, created.Members, created.Primary)
	require.Equal(t, "orders", f.reg.Maps[created.Map].Name)
	f.requireRejected(problem.StaleVersion, "map orders already exists", "POST", "/v1/maps", `{"name":"orders"}`)

	f.requireRejected(problem.BadRequest, "destroys all its data: confirm with", "DELETE", "/v1/maps/orders", "")
	f.requireRejected(problem.BadRequest, "destroys all its data: confirm with", "DELETE", "/v1/maps/orders?yes=order", "")
	require.Equal(t, wire.MapResponse{Name: "orders", Map: created.Map}, mustDo[wire.MapResponse](f, "DELETE", "/v1/maps/orders?yes=orders", ""))
	require.Len(t, f.reg.Maps, 1)
	f.requireRejected(problem.NoSuchMap, `there is no map "orders": create it with`, "DELETE", "/v1/maps/orders?yes=orders", "")
}

func TestCreateMap_BoundsWaitForNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, start := newFixture(t), time.Now()
		f.nodesStalled = true
		require.False(t, mustDo[wire.MapResponse](f, "POST", "/v1/maps", `{"name":"late"}`).Serving)
		require.Equal(t, nodesTimeout, time.Since(start))
	})
}

func TestNodes_MaintenanceAndRemoval(t *testing.T) {
	f := newFixture(t)
	require.Equal(t, wire.Maintenance{Node: "app3", On: true}, mustDo[wire.Maintenance](f, "PUT", "/v1/nodes/app3/maintenance", `{"on":true}`))
	require.True(t, f.reg.Nodes["app3"].Maintenance)
	mustDo[wire.Maintenance](f, "PUT", "/v1/nodes/app3/maintenance", `{"on":false}`)
	require.False(t, f.reg.Nodes["app3"].Maintenance)
	f.requireRejected(problem.StaleVersion, "app1 is the serving primary", "POST", "/v1/nodes/app2/moved", "")
	require.Contains(t, mustDo[wire.RemoveResponse](f, "DELETE", "/v1/nodes/app2", "").NextSteps, "a spare replaces it in each of its maps")
	require.True(t, f.reg.Nodes["app2"].Removed)
	for _, req := range [][2]string{
		{"PUT", "/v1/nodes/app%204/maintenance"}, {"POST", "/v1/nodes/app%204/moved"}, {"DELETE", "/v1/nodes/app%204"}, {"POST", "/v1/nodes/app%204/kill"},
	} {
		f.requireRejected(problem.NotFound, `"app 4"`, req[0], req[1], "")
	}
}

// A request that would stop all writes requires force.
func TestRequests_RequireForceToBlockWrites(t *testing.T) {
	f := newFixture(t)
	mustDo[protocol.Settings](f, "PATCH", "/v1/config", `{"min_replicas":2}`)
	f.requireRejected(problem.BadRequest, "without app2, all writes to map default would be rejected", "PUT", "/v1/nodes/app2/maintenance", `{"on":true}`)
	mustDo[wire.Maintenance](f, "PUT", "/v1/nodes/app2/maintenance?force=true", `{"on":true}`)
	f.requireRejected(problem.BadRequest, "min-replicas", "PATCH", "/v1/config", `{"replication_factor":3,"min_replicas":3}`)
	mustDo[protocol.Settings](f, "PATCH", "/v1/config?force=true", `{"replication_factor":3,"min_replicas":3}`)
}

func TestSettings_PatchAndValidate(t *testing.T) {
	f := newFixture(t)
	require.True(t, mustDo[protocol.Settings](f, "PATCH", "/v1/config", `{"paused":true}`).Paused)
	require.True(t, f.reg.Settings.Paused)
	require.Equal(t, "replication-factor is 5, but the node count is 3: start more nodes",
		mustDo[wire.ConfigResponse](f, "PATCH", "/v1/config", `{"replication_factor":5}`).Warning)
	// The error identifies the invalid setting.
	for patch, want := range map[string]string{
		"":                                 "empty request body",
		`{"replication_factor":"a"}`:       "replication_factor cannot be a JSON string",
		`{"request_timeout":10}`:           "request_timeout cannot be a JSON number",
		`[]`:                               "the request body cannot be a JSON array",
		`{"holds":"10s"}`:                  `unknown field "holds"`,
		`{"request_timeout":"10s"} {}`:     "unexpected data after the JSON object",
		`{"request_timeout":"10 seconds"}`: "is not of the form 300ms or 10s",
	} {
		f.requireRejected(problem.BadRequest, want, "PATCH", "/v1/config", patch)
	}
}

func TestRebuild_RejectsCurrentRegistry(t *testing.T) {
	f := newFixture(t)
	f.requireRejected(problem.StaleVersion, "the registry is up to date", "POST", "/v1/rebuild", `{"reason":"lost","force":true}`)
}

func TestGrants_ReportAccessBeforeAndAfter(t *testing.T) {
	const path = wire.PathUsers + "/ann" + wire.PathGrants
	f := newFixture(t)
	f.requireRejected(problem.NotFound, "no user", "PUT", path+"/default", `{"permission":"read"}`)
	mustDo[wire.UserResponse](f, "POST", wire.PathUsers, `{"name":"ann","permission":"write","map":"default"}`)
	f.requireRejected(problem.StaleVersion, "different access", "POST", wire.PathUsers, `{"name":"ann","permission":"write"}`)
	f.requireRejected(problem.BadRequest, "not a valid permission", "PUT", path+"/*", "")
	f.requireRejected(problem.BadRequest, "unknown field", "PUT", path+"/*", `{"permission":"read","map":"default"}`)
	f.requireRejected(problem.BadRequest, "not a valid map name", "PUT", path+"/%252A", `{"permission":"read"}`)
	f.requireRejected(problem.BadRequest, "unknown field", "DELETE", path+"/default", `{"permission":"write"}`)

	one := protocol.GrantStatus{Permission: protocol.PermWrite, Map: "default"}
	all := protocol.GrantStatus{Permission: protocol.PermRead, Map: protocol.AllMaps}
	require.Equal(t, wire.GrantResponse{Name: "ann", Before: []protocol.GrantStatus{one}, After: []protocol.GrantStatus{all, one}},
		mustDo[wire.GrantResponse](f, "PUT", path+"/*", `{"permission":"read"}`))
	require.Equal(t, []protocol.GrantStatus{one}, mustDo[wire.GrantResponse](f, "DELETE", path+"/%2a", "").After)
}

func TestUsers_Lifecycle(t *testing.T) {
	f := newFixture(t)
	first := mustDo[wire.UserResponse](f, "POST", wire.PathUsers, `{"name":"ann","permission":"read","map":"default"}`)
	require.NotEmpty(t, first.Password)
	require.Empty(t, first.Unconfirmed)
	require.Empty(t,
		mustDo[wire.UserResponse](f, "POST", wire.PathUsers, `{"name":"ann","permission":"read","map":"default"}`).Password,
		"an existing user keeps their password")
	require.NotEmpty(t, mustDo[wire.UserResponse](f, "POST", wire.PathUsers+"/ann/password", "").Password)
	require.Len(t, f.reg.Users.List[0].Passwords, 2)
	mustDo[wire.UserResponse](f, "DELETE", wire.PathUsers+"/ann/password", "")
	require.Len(t, f.reg.Users.List[0].Passwords, 1)
	mustDo[wire.UserResponse](f, "DELETE", wire.PathUsers+"/ann", "")
	require.Empty(t, f.reg.Users.List)
	f.requireRejected(problem.BadRequest, "maps", "POST", wire.PathUsers, `{"name":"ann","permission":"read","maps":"orders"}`)
	f.requireRejected(problem.NoSuchMap, `there is no map "orders"`, "POST", wire.PathUsers, `{"name":"ann","permission":"read","map":"orders"}`)
	history := f.reg.History[len(f.reg.History)-1]
	require.Contains(t, eventlog.Describe(history).Message, "root")
}

func TestProcesses_KillAndFreeze(t *testing.T) {
	f := newFixture(t)
	require.Equal(t, wire.KillResponse{Node: "app1"}, mustDo[wire.KillResponse](f, "POST", "/v1/nodes/app1/kill", ""))
	for _, name := range []string{"app2", "m2"} {
		require.Equal(t, protocol.Duration(5*time.Second), mustDo[wire.Freeze](f, "POST", "/v1/nodes/"+name+"/freeze", `{"duration":"5s"}`).Duration)
	}
	require.Equal(t, []string{"app1:1/v1/kill", "app2:1/v1/freeze", "m2:1/v1/freeze"}, f.calls)
	require.Empty(t, f.leaderRequests, "these requests must be handled locally")
	f.requireRejected(problem.NotFound, "not found", "POST", "/v1/nodes/m2/kill", "")
	f.requireRejected(problem.BadRequest, "at most 1m0s", "POST", "/v1/nodes/app1/freeze", `{"duration":"2m"}`)
	f.err = problem.Errorf(problem.Forbidden, "app1 was started without --allow-kill")
	f.requireRejected(problem.Forbidden, "-allow-kill", "POST", "/v1/nodes/app1/kill", "")
}

func TestMonitors_AddAndRemove(t *testing.T) {
	f := newFixture(t)
	mustDo[wire.Monitors](f, "POST", wire.PathMonitors, `{"name":"m4","address":"h:1"}`)
	remaining := mustDo[wire.Monitors](f, "DELETE", wire.PathMonitors+"/m2", "")
	require.Equal(t, []string{"add m4 h:1", "remove m2"}, f.monitors)
	require.Equal(t, []wire.MonitorStatus{{Name: "m1"}}, remaining.Monitors, "the response must reflect the removal before this monitor applies it")
	f.requireRejected(problem.BadRequest, "names", "POST", wire.PathMonitors, `{"names":"m4"}`)
	f.err = problem.Errorf(problem.DuplicateNode, "another monitor named m4")
	f.requireRejected(problem.DuplicateNode, "m4", "POST", wire.PathMonitors, `{"name":"m4","address":"h:1"}`)
	f.requireRejected(problem.DuplicateNode, "m4", "DELETE", wire.PathMonitors+"/m2", "")
}

func TestRequests_RejectInvalidBody(t *testing.T) {
	for _, tc := range []struct{ method, path, body, wantText string }{
		{"POST", "/v1/switchover", `{"two":"app2"}`, "two"},
		{"POST", "/v1/switchover", `{"to":"app2"} x`, "invalid"},
		{"POST", "/v1/switchover", `{"force":true}`, "cannot be forced"},
		{"POST", "/v1/switchover", `{"discard":["app2"]}`, "cannot be forced"},
		{"POST", wire.PathForceLostMap, `{"maps":[0,1],"reason":"r"}`, "specify exactly one"},
		{"POST", wire.PathForceLostMap, `{"reason":"r"}`, "specify exactly one"},
		{"POST", "/v1/failover", `{"discard":["app2"]}`, "discard requires force"},
		{"POST", "/v1/failover", `{"force":true,"to":"app2"}`, "a reason"},
		{"POST", "/v1/failover", `{"force":true,"reason":"r"}`, "requires a target node"},
		{"POST", "/v1/failover", `{"confirm_stopped":true}`, "requires force"},
		{"POST", "/v1/maps", `{"nane":"orders"}`, "nane"},
		{"PUT", "/v1/nodes/app2/maintenance", `on`, "invalid"},
		{"POST", "/v1/rebuild", `{"node":"app1"}`, "a reason"},
		{"POST", "/v1/rebuild", `{"node":"app1","reason":"r","confirm_stopped":true}`, "confirm_stopped"},
		{"POST", "/v1/nodes/app2/freeze", `{"duration":"long"}`, "300ms"},
	} {
		f := newFixture(t)
		before := f.reg.LastEventID
		f.requireRejected(problem.BadRequest, tc.wantText, tc.method, tc.path, tc.body)
		require.Equal(t, before, f.reg.LastEventID)
		require.Empty(t, f.calls)
	}
}

func TestRequests_AreForwardedToLeader(t *testing.T) {
	f := newFixture(t)
	for _, row := range table {
		f.leaderRequests = nil
		path := strings.ReplaceAll(row.path, "{name}", "none")
		f.do(row.method, path, "{}")
		if row.location == atLeader {
			require.Equal(t, []string{row.method + " " + path}, f.leaderRequests)
		} else {
			require.Empty(t, f.leaderRequests)
		}
	}
}

// A request with an unknown outcome must not be reported as rejected.
func TestRequests_PreserveRegistryErrorCode(t *testing.T) {
	for _, err := range []error{
		problem.Errorf(problem.OutcomeUnknown, "a reason"), problem.Errorf(problem.NoLeader, "a reason"),
	} {
		f := newFixture(t)
		f.err = err
		f.requireRejected(problem.CodeOf(err), "a reason", "PATCH", "/v1/config", `{"paused":true}`)
	}
	for code := range problem.Codes() {
		f := newFixture(t)
		f.err = &problem.Error{Code: code, Detail: "a reason"}
		f.requireRejected(code, "a reason", "PATCH", "/v1/config", `{"paused":true}`)
		require.NotZero(t, httpx.Status(code))
	}
}
