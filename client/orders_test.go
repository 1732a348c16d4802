package main

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestOrders(t *testing.T) {
	f := newFake(t)
	changed := wire.PrimaryChanged{Kind: "switchover", From: "app1", To: "app2", Epoch: 4, TimelineMS: map[string]float64{"sealed": 2, "serving": 12.4}}
	f.on("POST /v1/switchover", changed)
	f.on("POST /v1/failover", wire.PrimaryChanged{Kind: "override", From: "app1", To: "app2", Epoch: 4, Loss: "at least 2 records"})
	f.on("PUT /v1/nodes/app2/maintenance", wire.Maintenance{Node: "app2", On: true})
	f.on("PUT /v1/nodes/app1/maintenance", wire.Maintenance{Node: "app1", On: true, Needed: "app1 holds the only copy"})
	settings := protocol.DefaultSettings()
	settings.Paused, settings.WantCopies, settings.Hold = true, 3, protocol.Duration(time.Second)
	f.on("PATCH /v1/config", wire.Configured{Settings: settings, Warning: "start more nodes"})
	f.on("POST /v1/nodes/app2/freeze", wire.Freeze{Node: "app2", For: protocol.Duration(2 * time.Second)})
	f.on("DELETE /v1/nodes/app3", wire.Removed{Node: "app3", Why: "app4 takes its place"})
	monitors := wire.Monitors{Monitors: []wire.MonitorView{{Name: "m1"}, {Name: "m4"}}}
	f.on("POST /v1/monitors", monitors)
	f.on("DELETE /v1/monitors/m2", monitors)
	for _, c := range []struct {
		args []string
		sent string
		out  string
	}{
		{[]string{"-add-monitor", "m4=127.0.0.1:8110"}, `POST /v1/monitors {"name":"m4","address":"127.0.0.1:8110"}`, "the monitors are m1, m4\n"},
		{[]string{"-remove-monitor", "m2"}, `DELETE /v1/monitors/m2`, "the monitors are m1, m4\n"},
		{[]string{"-switchover"}, `POST /v1/switchover {}`, "app2 took over from app1 in epoch 4 (switchover) in 12 ms (sealed 2 ms, serving 12 ms)\n"},
		{[]string{"-switchover", "-to", "app2"}, `POST /v1/switchover {"to":"app2"}`, "app2 took over from app1 in epoch 4 (switchover) in 12 ms (sealed 2 ms, serving 12 ms)\n"},
		{[]string{"-switchover", "-map", "orders"}, `POST /v1/switchover {"map":"orders"}`, "app2 took over from app1 in epoch 4 (switchover) in 12 ms (sealed 2 ms, serving 12 ms)\n"},
		{
			[]string{"-failover", "-to", "app2", "-force", "-reason", "app1 burnt", "-primary-is-stopped"},
			`POST /v1/failover {"to":"app2","reason":"app1 burnt","force":true,"primary_is_stopped":true}`,
			"app2 took over from app1 in epoch 4 (override)\nlost: at least 2 records\n",
		},
		{[]string{"-maintenance", "app2=on"}, `PUT /v1/nodes/app2/maintenance {"on":true}`, "app2 is in maintenance, and its copy is not needed, until -maintenance app2=off\n"},
		{[]string{"-maintenance", "app2=on", "-force"}, `PUT /v1/nodes/app2/maintenance?force=true {"on":true}`, "app2 is in maintenance, and its copy is not needed, until -maintenance app2=off\n"},
		{[]string{"-maintenance", "app1=on"}, `PUT /v1/nodes/app1/maintenance {"on":true}`, "app1 is in maintenance, but do not stop it or remove its data yet: app1 holds the only copy\n"},
		{[]string{"-remove", "app3"}, "DELETE /v1/nodes/app3", "app3 is removed: app4 takes its place\n"},
		{[]string{"-pause"}, `PATCH /v1/config {"paused":true}`, "automatic failover is paused: if the primary fails, no node takes over until -resume\n"},
		{
			[]string{"-set", "want-copies=3, hold=1s,paused=true"},
			`PATCH /v1/config {"hold":"1s","paused":true,"want_copies":3}`,
			"the settings are now want-copies=3 hold=1s paused=true; start more nodes\n",
		},
		{[]string{"-set", "min_copies=2", "-force"}, `PATCH /v1/config?force=true {"min_copies":2}`, "the settings are now min-copies=1; start more nodes\n"},
		{[]string{"-freeze", "app2", "-for", "2s"}, `POST /v1/nodes/app2/freeze {"for":"2s"}`, "app2 is frozen for 2s\n"},
	} {
		r := f.run(t, c.args...)
		require.Zero(t, r.code, r.errors)
		require.Equal(t, c.out, r.out)
		seen := f.requests()
		require.Equal(t, c.sent, seen[len(seen)-1])
	}
}

func TestSettings(t *testing.T) {
	f := newFake(t)
	f.on("GET /v1/cluster", wire.Cluster{Cluster: "c1", Leader: "m1", Settings: protocol.DefaultSettings()})
	r := f.run(t, "-settings")
	require.Zero(t, r.code, r.errors)
	require.Contains(t, r.out, "SETTING             VALUE    MEANING\nwant-copies         2        wanted copies of a map\n")
	f.on("GET /v1/cluster", wire.Cluster{})
	require.Contains(t, f.run(t, "-settings").errors, "does not know the cluster yet")
	for set, why := range map[string]string{
		"want-copies": `"want-copies" is not of the form NAME=VALUE`, "hold=": "is not of the form NAME=VALUE", "copies=2": `there is no setting "copies"`,
		"retries=many": `retries is a whole number, and "many" is none`, "paused=yes": `paused is true or false, and not "yes"`, "hold=1s,hold=2s": "hold is given twice",
	} {
		r := f.run(t, "-set", set)
		require.Equal(t, problem.ExitUsage, r.code)
		require.Contains(t, r.errors, why)
	}
}

func TestARefusedOrder(t *testing.T) {
	f := newFake(t)
	f.on("POST /v1/switchover", problem.Errorf(problem.StaleVersion, "another change is under way"))
	r := f.run(t, "-switchover")
	require.Equal(t, problem.ExitRefused, r.code)
	require.Equal(t, "client: another change is under way\n", r.errors)
}

func TestOrdersThatSayTooLittleOrTooMuch(t *testing.T) {
	f := newFake(t)
	for _, c := range []struct {
		args []string
		why  string
	}{
		{[]string{"-status", "-to", "app2"}, "-to belongs to -switchover and -failover"},
		{[]string{"-switchover", "-force"}, "-force belongs to -set and -failover and -maintenance"},
		{[]string{"-failover", "-force", "-to", "app2"}, "-reason TEXT"},
		{[]string{"-switchover", "-reason", strings.Repeat("a", 1001)}, "-reason: the reason has 1001 bytes, and at most 1000 are possible"},
		{[]string{"-switchover", "-reason", "a\nb"}, "one line of text"},
		{[]string{"-failover", "-force", "-reason", "r"}, "-to NAME"},
		{[]string{"-failover", "-primary-is-stopped"}, "-force"},
		{[]string{"-adopt", "app1"}, "-reason TEXT"},
		{[]string{"-adopt", "", "-reason", "lost"}, "the name of a node"},
		{[]string{"-adopt", "app1", "-reason", "lost", "-to", "app2"}, "-to belongs to -switchover and -failover"},
		{[]string{"-adopt-all"}, "-reason TEXT"},
		{[]string{"-create-map", "a b"}, `"a b" is no name for a map`},
		{[]string{"-drop-map", "orders"}, "-drop-map deletes all data of map orders: repeat its name with -yes orders"},
		{[]string{"-drop-map", "orders", "-yes", "order"}, "repeat its name with -yes orders"},
		{[]string{"-create-map", "orders", "-yes", "orders"}, "-yes belongs to -delete and -drop-map"},
		{[]string{"-status", "-map", "orders"}, "-map belongs to -get and"},
		{[]string{"-maps", "-map", "orders"}, "-map belongs to -get and"},
		{[]string{"-maintenance", "app2"}, "NAME=on or NAME=off"},
		{[]string{"-add-monitor", "m4"}, "NAME=host:port"},
		{[]string{"-add-monitor", "m4=8110"}, "NAME=host:port"},
		{[]string{"-freeze", "app2", "-for", "-1s"}, "-for -1s"},
		{[]string{"-kill", "app2", "-for", "1s"}, "-for belongs to -freeze"},
	} {
		r := f.run(t, c.args...)
		require.Equal(t, problem.ExitUsage, r.code, c.args)
		require.Contains(t, r.errors, c.why)
	}
	require.Empty(t, f.requests())
}
