package cli

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

func TestStatusAndEvents_PrintTextAndJSON(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("GET /v1/status", wire.Cluster{Cluster: "c1", Leader: "m1"})
	f.on("GET /v1/history", registry.History{Cluster: "c1", Events: []registry.HistoryEvent{{Kind: "cluster-initialized", Subject: "c1"}}})
	require.Contains(t, f.run(t, "status", "-o", "wide").stdout, "cluster c1, led by m1")
	require.Contains(t, f.run(t, "cluster", "events").stdout, "cluster c1 initialized")

	var c wire.Cluster
	require.NoError(t, json.Unmarshal([]byte(f.run(t, "status", "-o", "json").stdout), &c))
	require.Equal(t, "c1", c.Cluster)
	var h registry.History
	require.NoError(t, json.Unmarshal([]byte(f.run(t, "cluster", "events", "-o", "json").stdout), &h))
	require.Equal(t, registry.EventKind("cluster-initialized"), h.Events[0].Kind)
}

func TestJSONOutput_QuotesLargeIntegers(t *testing.T) {
	f := newFakeMonitor(t)
	sent := []wire.MapStatus{{Map: 1<<53 - 1, Name: `a\`}, {Map: 1 << 53, Name: `"18446744073709551613`}, {Map: 1<<64 - 2}}
	f.on("GET /v1/maps", sent)
	out := f.run(t, "map", "list", "-o", "json").stdout
	for _, id := range []string{`9007199254740991`, `"9007199254740992"`, `"18446744073709551614"`} {
		require.Contains(t, out, `"map": `+id+",")
	}
	require.Contains(t, out, `"name": "\"18446744073709551613",`)
}

func TestMap_ListsCreatesAndDeletes(t *testing.T) {
	t.Parallel()
	f := newFakeMonitor(t)
	f.on("GET /v1/maps", []wire.MapStatus{{Name: "default", Primary: "app1"}, {Map: ordersID, Name: "orders", Primary: "app2"}})
	require.Regexp(t, `(?s)^MAP .*\ndefault +app1 .*\norders +app2 `, f.run(t, "map", "list").stdout)
	var all []wire.MapStatus
	require.NoError(t, json.Unmarshal([]byte(f.run(t, "map", "list", "-o", "json").stdout), &all))
	require.Equal(t, "orders", all[1].Name)

	f = newFakeMonitor(t)
	f.on("POST /v1/maps", wire.MapResponse{Name: "users", Primary: "app1", Members: []string{"app1", "app2"}, Serving: true})
	require.Equal(t, result{problem.ExitOK, "created map users on app1, app2, with app1 as primary\n", ""}, f.run(t, "map", "create", "users"))
	f.on("DELETE /v1/maps/users", wire.MapResponse{Name: "users"})
	f.on("GET /v1/users", wire.Users{})
	f.on("GET /v1/status", wire.Cluster{Leader: "m1"})
	require.Equal(t, result{problem.ExitOK, "deleted map users and all its data\n", ""}, f.run(t, "map", "delete", "users", "--yes", "users"))
	require.Equal(t, []string{`POST /v1/maps {"name":"users"}`, "GET /v1/status", "GET /v1/users", "DELETE /v1/maps/users?yes=users"}, f.requests())
}

func TestEvents_IncludeMapName(t *testing.T) {
	f := newFakeMonitor(t)
	second := f.ordersPrimary()
	second.Version++
	dropped := wire.PrimaryEvent{Cluster: "c1", Map: ordersID, MapName: "orders", Dropped: true}
	f.stream("/v1/events", f.primaryEvent(t), event(t, "7", wire.EventPrimary, f.ordersPrimary()), f.primaryEvent(t),
		event(t, "7", wire.EventPrimary, second), event(t, "7", wire.EventPrimary, dropped),
		event(t, "8", wire.EventHistory, registry.HistoryEvent{
			ID: 8, Kind: "promoted", Map: ordersID, MapName: "orders", Epoch: 4, Node: "app2", FormerPrimary: "app1",
		}))
	lines, code := f.runUntilLines(t, 4, "cluster", "events", "-f")
	require.Equal(t, problem.ExitOK, code)
	require.Contains(t, lines[0], "  primary is app1 at ")
	require.Contains(t, lines[1], "  map orders: primary is app2 at ")
	require.Contains(t, lines[2], "  map orders: deleted")
	require.Contains(t, lines[3], "  promoted: app2 took over from app1 (map orders, epoch 4)")
}

var promotedEvent = registry.HistoryEvent{
	ID: 8, At: time.Date(2026, 3, 4, 5, 6, 7, 89e6, time.UTC), Kind: "promoted", Epoch: 4, Node: "app2", FormerPrimary: "app1",
	TimelineMS: map[string]float64{"serving": 180.4, "suspected": 30},
}

func TestEvents_PrintTextAndJSON(t *testing.T) {
	f := newFakeMonitor(t)
	f.stream("/v1/events", f.primaryEvent(t), event(t, "8", wire.EventHistory, promotedEvent), httpx.AppendComment(nil, "quiet"),
		event(t, "8", wire.EventPrimary, wire.PrimaryEvent{
			Cluster: "c1", MapName: "default", Name: "app1", Address: f.address, Epoch: 3, Version: 10, Serving: true,
		}),
		event(t, "8", wire.EventPrimary, wire.PrimaryEvent{MapName: "default", Epoch: 3}))
	lines, code := f.runUntilLines(t, 3, "cluster", "events", "-f")
	require.Equal(t, problem.ExitOK, code)
	require.Regexp(t, `^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}Z  primary is app1 at `+f.address+`, epoch 3$`, lines[0])
	require.Equal(t,
		"2026-03-04 05:06:07.089Z  promoted: app2 took over from app1 (epoch 4); steps since the last heartbeat: suspected 30 ms, serving 180 ms",
		lines[1])
	require.Contains(t, lines[2], "no primary")

	lines, code = f.runUntilLines(t, 2, "cluster", "events", "-f", "-o", "json")
	require.Equal(t, problem.ExitOK, code)
	require.JSONEq(t,
		`{"primary":{"cluster":"c1","map":0,"map_name":"default","name":"app1","address":"`+f.address+
			`","epoch":3,"version":9,"serving":true}}`,
		lines[0])
	require.Contains(t, lines[1], `{"history":{"id":8,`)
}

func TestEvents_ResumeFromLastID(t *testing.T) {
	f := newFakeMonitor(t)
	lastIDs := make(chan string, 10)
	f.handlers["GET /v1/events"] = func(w http.ResponseWriter, r *http.Request) {
		lastIDs <- r.Header.Get(httpx.HeaderLastEventID)
		w.Header().Set("Content-Type", httpx.EventsType)
		_, _ = w.Write(f.primaryEvent(t)) // the duplicate is not printed
		if len(lastIDs) < 2 {
			_, _ = w.Write(event(t, "8", wire.EventHistory, promotedEvent))
			return
		}
		nextEvent := promotedEvent
		nextEvent.ID, nextEvent.Kind = 9, "restarted"
		_, _ = w.Write(event(t, "9", wire.EventHistory, nextEvent))
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}
	lines, code := f.runUntilLines(t, 3, "cluster", "events", "-f")
	require.Equal(t, problem.ExitOK, code)
	require.Contains(t, lines[0], "primary is app1")
	require.Contains(t, lines[1], "promoted: ")
	require.Contains(t, lines[2], "restarted: ")
	require.Empty(t, <-lastIDs)
	require.Equal(t, "8", <-lastIDs)
}

func TestEvents_ReportStreamFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.on("GET /v1/events", problem.Errorf(problem.Overloaded, "too many subscribers"))
		got := f.run(t, "cluster", "events", "-f", "--timeout", "200ms")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Contains(t, got.stderr, f.address+": too many subscribers")

		f.on("GET /v1/events", problem.Errorf(problem.Forbidden, "not for you"))
		got = f.run(t, "cluster", "events", "-f")
		require.Equal(t, problem.ExitRejected, got.code)
		require.Contains(t, got.stderr, "not for you")

		f.stream("/v1/events", httpx.AppendEvent(nil, "", wire.EventPrimary, []byte("{")))
		got = f.run(t, "cluster", "events", "-f")
		require.Equal(t, problem.ExitFailed, got.code)
		require.Contains(t, got.stderr, "is this a monitor of the same release?")

		f.stream("/v1/events")
		got = f.run(t, "cluster", "events", "-f", "--timeout", "100ms")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Contains(t, got.stderr, "does not respond")
	})
}

func TestAdminCommands_SendRequestAndPrintResult(t *testing.T) {
	f := newFakeMonitor(t)
	changed := wire.PrimaryChangeResponse{
		Map: "default", Kind: "switchover", From: "app1", To: "app2", Epoch: 4,
		TimelineMS: map[string]float64{"quiesced": 2, "serving": 12.4},
	}
	f.on("POST /v1/switchover", changed)
	f.reportChange(webui.Change{Wait: "no measured request took longer than 14 ms", WaitMS: 14})
	f.on("POST /v1/failover", wire.PrimaryChangeResponse{
		Map: "default", Kind: "forced-failover", From: "app1", To: "app2", Epoch: 4, Loss: "at least 2 records",
	})
	f.on("PUT /v1/nodes/app2/maintenance", wire.Maintenance{Node: "app2", On: true})
	f.on("PUT /v1/nodes/app1/maintenance", wire.Maintenance{Node: "app1", On: true, NeededReason: "app1 holds the only copy"})
	settings := protocol.DefaultSettings()
	settings.Paused, settings.ReplicationFactor, settings.RequestTimeout = true, 3, protocol.Duration(time.Second)
	f.on("PATCH /v1/config", wire.ConfigResponse{Settings: settings, Warning: "start more nodes"})
	f.on("POST /v1/nodes/app2/freeze", wire.Freeze{Node: "app2", Duration: protocol.Duration(2 * time.Second)})
	f.on("DELETE /v1/nodes/app3", wire.RemoveResponse{Node: "app3", NextSteps: "app4 takes its place"})
	monitors := wire.Monitors{Monitors: []wire.MonitorStatus{{Name: "m1"}, {Name: "m4"}}}
	f.on("POST /v1/monitors", monitors)
	f.on("DELETE /v1/monitors/m2", monitors)
	for _, c := range []struct {
		args []string
		sent string
		out  string
	}{
		{[]string{"monitor", "add", "m4", "127.0.0.1:8110"}, `POST /v1/monitors {"name":"m4","address":"127.0.0.1:8110"}`, "monitors: m1, m4\n"},
		{[]string{"monitor", "remove", "m2"}, `DELETE /v1/monitors/m2`, "monitors: m1, m4\n"},
		{
			[]string{"switchover"},
			`POST /v1/switchover {}`,
			"app2 took over from app1 in epoch 4 (switchover): no measured request took longer than 14 ms\n",
		},
		{
			[]string{"switchover", "--to", "app2"},
			`POST /v1/switchover {"to":"app2"}`,
			"app2 took over from app1 in epoch 4 (switchover): no measured request took longer than 14 ms\n",
		},
		{
			[]string{"switchover", "--map", "orders"},
			`POST /v1/switchover {"map":"orders"}`,
			"app2 took over from app1 in epoch 4 (switchover): no measured request took longer than 14 ms\n",
		},
		{
			[]string{"failover", "--to", "app2", "--force", "--reason", "app1 burnt", "--confirm-stopped", "--discard", "far,app3"},
			`POST /v1/failover {"to":"app2","reason":"app1 burnt","force":true,"confirm_stopped":true,"discard":["far","app3"]}`,
			"app2 took over from app1 in epoch 4 (forced-failover): no measured request took longer than 14 ms\nlost: at least 2 records\n",
		},
		{
			[]string{"node", "maintenance", "app2", "on"},
			`PUT /v1/nodes/app2/maintenance {"on":true}`,
			"app2 is in maintenance and no map depends on it; end it with understudy node maintenance app2 off\n",
		},
		{
			[]string{"node", "maintenance", "app2", "on", "--force"},
			`PUT /v1/nodes/app2/maintenance?force=true {"on":true}`,
			"app2 is in maintenance and no map depends on it; end it with understudy node maintenance app2 off\n",
		},
		{
			[]string{"node", "maintenance", "app1", "on"},
			`PUT /v1/nodes/app1/maintenance {"on":true}`,
			"app1 is in maintenance, but do not stop it or remove its data yet: app1 holds the only copy\n",
		},
		{[]string{"node", "remove", "app3"}, "DELETE /v1/nodes/app3", "app3 was removed: app4 takes its place\n"},
		{[]string{"node", "remove", "app3", "--force"}, "DELETE /v1/nodes/app3?force=true", "app3 was removed: app4 takes its place\n"},
		{
			[]string{"config", "set", "paused=true"},
			`PATCH /v1/config {"paused":true}`,
			"updated settings: paused=true; automatic failover is paused; start more nodes\n",
		},
		{
			[]string{"config", "set", "replication-factor=3", "request-timeout=1s", "paused=true"},
			`PATCH /v1/config {"paused":true,"replication_factor":3,"request_timeout":"1s"}`,
			"updated settings: replication-factor=3 request-timeout=1s paused=true; automatic failover is paused; start more nodes\n",
		},
		{ // Underscores are accepted too.
			[]string{"config", "set", "replication_factor=3", "request-timeout=1s", "min-replicas=1"},
			`PATCH /v1/config {"min_replicas":1,"replication_factor":3,"request_timeout":"1s"}`,
			"updated settings: replication-factor=3 min-replicas=1 request-timeout=1s; automatic failover is paused; start more nodes\n",
		},
		{
			[]string{"config", "set", "min_replicas=2", "--force"},
			`PATCH /v1/config?force=true {"min_replicas":2}`,
			"updated settings: min-replicas=1; automatic failover is paused; start more nodes\n",
		},
		{[]string{"node", "freeze", "app2", "--for", "2s"}, `POST /v1/nodes/app2/freeze {"duration":"2s"}`, "app2 is frozen for 2s\n"},
	} {
		r := f.run(t, c.args...)
		require.Zero(t, r.code, r.stderr)
		require.Equal(t, c.out, r.stdout)
		// After a primary change, the client also fetches the client wait time.
		mutations := slices.DeleteFunc(f.requests(), func(request string) bool { return strings.HasPrefix(request, "GET ") })
		require.Equal(t, c.sent, mutations[len(mutations)-1])
	}
}

func TestConfig_ListsAndValidatesSettings(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("GET /v1/status", wire.Cluster{Cluster: "c1", Leader: "m1", Settings: protocol.DefaultSettings()})
	r := f.run(t, "config", "list")
	require.Zero(t, r.code, r.stderr)
	require.Contains(t, r.stdout, "SETTING             VALUE    MEANING\nreplication-factor  2        replicas per map\n")
	f.on("GET /v1/status", wire.Cluster{})
	require.Contains(t, f.run(t, "config", "list").stderr, "has no cluster state yet")
	for set, wantErr := range map[string]string{
		"replication-factor": `"replication-factor" is not of the form NAME=VALUE`,
		"request-timeout=":   "is not of the form NAME=VALUE", "copies=2": `unknown setting "copies"`,
		"retries=many":                          `invalid value for retries: "many" is not an integer`,
		"paused=yes":                            `invalid value for paused: expected true or false, got "yes"`,
		"request-timeout=1s request-timeout=2s": "request-timeout is specified more than once",
	} {
		r := f.run(t, splitWords("config set "+set)...)
		require.Equal(t, problem.ExitUsage, r.code)
		require.Contains(t, r.stderr, wantErr)
	}
}

func TestAdminCommands_ReportRejection(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("POST /v1/switchover", problem.Errorf(problem.StaleVersion, "another change is under way"))
	r := f.run(t, "switchover")
	require.Equal(t, problem.ExitRejected, r.code)
	require.Equal(t, "client: another change is under way\n", r.stderr)
}

func TestAdminCommands_ValidateArguments(t *testing.T) {
	f := newFakeMonitor(t)
	for _, c := range []struct {
		args    []string
		wantErr string
	}{
		{[]string{"status", "--to", "app2"}, "unknown flag"},
		{[]string{"switchover", "--force"}, "unknown flag"},
		{[]string{"failover", "--force", "--to", "app2"}, "--reason TEXT"},
		{[]string{"switchover", "--reason", strings.Repeat("a", 1001)}, "--reason: the reason is too long: 1001 bytes, limit 1000"},
		{[]string{"switchover", "--reason", "a\nb"}, "not a single line"},
		{[]string{"failover", "--force", "--reason", "r"}, "--to NAME"},
		{[]string{"failover", "--confirm-stopped"}, "--force"},
		{[]string{"failover", "--discard", "far"}, "--discard requires"},
		{[]string{"failover", "--discard", "far,"}, "not a valid node name"},
		{[]string{"cluster", "recover", "--to", "app1"}, "--reason TEXT"},
		{[]string{"cluster", "recover", "--to", "", "--reason", "lost"}, "--to is empty"},
		{[]string{"cluster", "recover"}, "--reason TEXT"},
		{[]string{"map", "create", "a b"}, `"a b" is not a valid map name`},
		{[]string{"map", "delete", "orders"}, "deletes all data in map orders: confirm with --yes orders"},
		{[]string{"map", "delete", "orders", "--yes", "order"}, "confirm with --yes orders"},
		{[]string{"map", "create", "orders", "--yes", "orders"}, "unknown flag"},
		{[]string{"status", "--map", "orders"}, "unknown flag"},
		{[]string{"map", "list", "--map", "orders"}, "unknown flag"},
		{[]string{"node", "maintenance", "app2"}, "NAME on|off"},
		{[]string{"monitor", "add", "m4"}, "NAME ADDRESS"},
		{[]string{"monitor", "add", "m4", "8110"}, "host:port"},
		{[]string{"node", "freeze", "app2", "--for", "-1s"}, "positive --for"},
		{[]string{"node", "kill", "app2", "--for", "1s"}, "unknown flag"},
	} {
		r := f.run(t, c.args...)
		require.Equal(t, problem.ExitUsage, r.code, c.args)
		require.Contains(t, r.stderr, c.wantErr)
	}
	require.Empty(t, f.requests())
}

func nodeEvidence() []wire.NodeEvidence {
	return []wire.NodeEvidence{
		{
			Name: "app1", UUID: "u1", Address: "127.0.0.1:8081", Cluster: "c-0", State: protocol.StatePrimary, AgeMS: 41, Running: true,
			Maps: []protocol.MapReport{{Name: "default", Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}, Serving: true}},
		},
		{Name: "app2", UUID: "u2", Address: "127.0.0.1:8082", Cluster: "c-0", State: protocol.StateStandby, AgeMS: 61234},
	}
}

const evidenceTable = `NODE  STATE    MAP      EPOCH  VERSION  POSITION  SERVING  LAST SEEN  CLUSTER  ADDRESS
app1  primary  default  3      12       3.100     yes      41ms       c-0      127.0.0.1:8081
app2  down     -        -      -        -         -        1m1s       c-0      127.0.0.1:8082

`

func TestClusterRecover_PrintsOutcome(t *testing.T) {
	f := newFakeMonitor(t)
	rebuilt := wire.RebuildResponse{
		Node: "app1", Cluster: "c-0", Serving: true, Reports: nodeEvidence(),
		Maps: []protocol.MapConfig{{Name: "default", Epoch: 4, Version: 13, Primary: protocol.ReplicaIncarnation{UUID: "u1"}}},
	}
	f.on("POST /v1/rebuild", rebuilt)
	r := f.run(t, "cluster", "recover", "--to", "app1", "--reason", "disk lost")
	require.Zero(t, r.code, r.stderr)
	require.Equal(t, []string{`POST /v1/rebuild {"node":"app1","reason":"disk lost"}`}, f.requests())
	require.Equal(t,
		evidenceTable+
			"the registry of cluster c-0 was rebuilt\napp1 is the primary of map default in epoch 4, version 13\nno acknowledged writes were lost\n",
		r.stdout)

	rebuilt.Loss, rebuilt.Serving = "app2 was last heard 1m0s ago", false
	f.on("POST /v1/rebuild", rebuilt)
	r = f.run(t, "cluster", "recover", "--to", "app1", "--reason", "disk lost", "--force")
	require.Zero(t, r.code, r.stderr)
	require.Contains(t, r.stdout, "not serving yet: see understudy status\nacknowledged writes may be lost: app2 was last heard 1m0s ago\n")
	require.Regexp(t, "keep each lost machine off .*\n.*delete its old object", r.stdout)
	require.Contains(t, f.requests()[1], `"force":true`)
	r = f.run(t, "cluster", "recover", "--to", "app1", "--reason", "disk lost", "--force", "-o", "json")
	require.Contains(t, r.stdout, `"loss": "app2 was last heard 1m0s ago"`)
	require.Zero(t, f.run(t, "cluster", "recover", "--reason", "disk lost").code)
	require.Equal(t, `POST /v1/rebuild {"reason":"disk lost"}`, f.requests()[3])
}

// The operator needs the node evidence to decide how to proceed after the rejection.
func TestClusterRecover_PrintsEvidenceOnRejection(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("POST /v1/rebuild", problem.Errorf(problem.WouldLoseData, "app2 was last heard 1m0s ago"))
	f.on("GET /v1/rebuild", wire.Evidence{Reports: nodeEvidence()})
	r := f.run(t, "cluster", "recover", "--to", "app1", "--reason", "disk lost")
	require.Equal(t, problem.ExitRejected, r.code)
	require.Empty(t, r.stdout)
	require.Equal(t, evidenceTable+"client: app2 was last heard 1m0s ago\n", r.stderr)
}

func TestStatus_ListsRejectedNodes(t *testing.T) {
	f := newFakeMonitor(t)
	rejected := nodeEvidence()[:1]
	rejected[0].Rejection.Summary = "app1 belongs to another cluster"
	f.on("GET /v1/status", wire.Cluster{Cluster: "c-1", Rejected: rejected})
	r := f.run(t, "status", "-o", "wide")
	require.Contains(t, r.stdout, "  Detail:  app1 belongs to another cluster\n")
	require.Contains(t, r.stdout, "app1  primary  default  3      12       3.100     yes      41ms       c-0")
}

func TestSwitchover_ToServingPrimarySucceeds(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("POST /v1/switchover", problem.Errorf(problem.StaleVersion, "not now"))
	f.on("GET /v1/maps/default", wire.MapStatus{Name: "default", Primary: "app1", Serving: true})
	require.Equal(t, result{problem.ExitOK, "app1 is already the primary\n", ""}, f.run(t, "switchover", "--to", "app1"))
	require.Equal(t, problem.ExitRejected, f.run(t, "switchover", "--to", "app2").code)
	f.on("GET /v1/maps/default", wire.MapStatus{Name: "default", Primary: "app1"})
	require.Equal(t, problem.ExitRejected, f.run(t, "switchover", "--to", "app1").code, "app1 is not serving")
}

func TestStatus_SuggestsNoDestructiveCommand(t *testing.T) {
	f, c := newFakeMonitor(t), healthyCluster()
	c.Maps[0].Serving = false
	c.Maps[0].Failover = wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "app1 is lost"}}
	c.Rejected = []wire.NodeEvidence{{
		Name: "app4",
		Rejection: protocol.Reason{
			Code: protocol.ReasonOther, Summary: "app4 has moved", NextStep: "Run understudy join",
			UnsafeStep: "Add --confirm-stopped",
		},
	}}
	f.on("GET /v1/status", c)
	for _, args := range [][]string{{"status"}, {"status", "-o", "wide"}, {"status", "-o", "json"}} {
		out := f.run(t, args...).stdout
		require.NotRegexp(t, "--force|--confirm-stopped", out)
		require.Regexp(t, "(?s)app1 is lost.*understudy join", out)
	}
}
