package main

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

func TestKill(t *testing.T) {
	f := newFake(t)
	f.on("POST /v1/nodes/app2/kill", wire.Killed{Node: "app2"})
	require.Equal(t, result{problem.ExitDone, "killed app2\n", ""}, f.run(t, "-kill", "app2"))
	f.on("POST /v1/nodes/app1/kill", problem.Errorf(problem.Forbidden, "app1 runs without -allow-kill"))
	require.Equal(t, result{problem.ExitRefused, "", "client: app1 runs without -allow-kill\n"}, f.run(t, "-kill", "app1"))
}

func cluster(m wire.MapView) wire.Cluster {
	return wire.Cluster{Leader: "m1", Maps: []wire.MapView{m}}
}

// killed makes the fake change to the given view when its primary is killed.
func (f *fakeMonitor) killed(before, after wire.MapView) {
	f.on("GET /v1/cluster", cluster(before))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.answers["POST /v1/nodes/"+before.Primary+"/kill"] = func(w http.ResponseWriter, _ *http.Request) {
		f.on("GET /v1/cluster", cluster(after))
		_ = json.NewEncoder(w).Encode(wire.Killed{Node: before.Primary})
	}
}

func TestKillPrimary(t *testing.T) {
	f := newFake(t)
	f.killed(wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true}, wire.MapView{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
	f.on("GET /v1/history", wire.History{Events: []registry.HistoryEvent{
		{Epoch: 3, TimelineMS: map[string]float64{"serving": 11}},
		{Epoch: 4, TimelineMS: map[string]float64{"serving": 96.5, "first_answer": 120}},
		{Epoch: 4, Map: 1, TimelineMS: map[string]float64{"serving": 22}},
		{Epoch: 4},
	}})
	got := f.run(t, "-kill-primary")
	require.Equal(t, problem.ExitDone, got.code, got.errors)
	require.Equal(t, "killed app1\napp2 took over in epoch 4 after 97 ms\n", got.out)
	require.Empty(t, got.errors)
}

func TestKillPrimaryNamesNoDurationThatTheHistoryLacks(t *testing.T) {
	f := newFake(t)
	f.killed(wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true}, wire.MapView{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
	f.on("GET /v1/history", wire.History{})
	got := f.run(t, "-kill-primary", "-timeout", "1s")
	require.Equal(t, problem.ExitDone, got.code, got.errors)
	require.Equal(t, "killed app1\napp2 took over in epoch 4\n", got.out)
}

func TestKillPrimaryWaitsUntilTheNextServes(t *testing.T) {
	f := newFake(t)
	f.killed(wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true}, wire.MapView{Name: "default", Epoch: 4, Primary: "app2"})
	got := f.run(t, "-kill-primary", "-timeout", "100ms")
	require.Equal(t, problem.ExitUnavailable, got.code)
	require.Equal(t, "killed app1\n", got.out)
	require.Contains(t, got.errors, "no failover within 100ms: see client -status")
}

func TestKillPrimaryTellsWhyNobodyTakesOver(t *testing.T) {
	f := newFake(t)
	f.killed(
		wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true},
		wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Failover: wire.FailoverView{Reason: "app1 held the only copy: start it again"}},
	)
	got := f.run(t, "-kill-primary", "-timeout", "100ms")
	require.Equal(t, problem.ExitRefused, got.code)
	require.Equal(t, "killed app1\n", got.out)
	require.Equal(t, "client: no failover is possible now: app1 held the only copy: start it again\n"+
		"client: no failover within 100ms: app1 held the only copy: start it again\n", got.errors)
}

func TestKillPrimaryWithoutOne(t *testing.T) {
	f := newFake(t)
	f.on("GET /v1/cluster", wire.Cluster{Leader: "m1"})
	require.Equal(t, result{problem.ExitFailed, "", "client: " + errNoMap.Error() + "\n"}, f.run(t, "-kill-primary"))
	f.on("GET /v1/cluster", cluster(wire.MapView{Name: "default", Failover: wire.FailoverView{Reason: "no node has joined"}}))
	require.Equal(t, result{problem.ExitUnavailable, "", "client: map default has no primary to kill: no node has joined\n"}, f.run(t, "-kill-primary"))
	f.on("GET /v1/cluster", wire.Cluster{Maps: []wire.MapView{{Primary: "app1", Epoch: 3}}})
	leaderless := f.run(t, "-kill-primary")
	require.Equal(t, problem.ExitUnavailable, leaderless.code)
	require.Contains(t, leaderless.errors, "no leader")
	require.NotContains(t, strings.Join(f.requests(), "\n"), "POST")
}
