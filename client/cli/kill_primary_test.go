package cli

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

func TestNodeKill_ReportsResult(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("POST /v1/nodes/app2/kill", wire.KillResponse{Node: "app2"})
	require.Equal(t, result{problem.ExitOK, "killed app2\n", ""}, f.run(t, "node", "kill", "app2"))
	f.on("POST /v1/nodes/app1/kill", problem.Errorf(problem.Forbidden, "app1 runs without --allow-kill"))
	require.Equal(t, result{problem.ExitRejected, "", "client: app1 runs without --allow-kill\n"}, f.run(t, "node", "kill", "app1"))
}

func clusterOf(m wire.MapStatus) wire.Cluster {
	return wire.Cluster{Leader: "m1", Maps: []wire.MapStatus{m}, Settings: protocol.Settings{ReplicationFactor: 2}}
}

// onKill makes the fake report before until its primary is killed, and after from then on.
func (f *fakeMonitor) onKill(before, after wire.MapStatus) {
	f.on("GET /v1/status", clusterOf(before))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.handlers["POST /v1/nodes/"+before.Primary+"/kill"] = func(w http.ResponseWriter, _ *http.Request) {
		f.on("GET /v1/status", clusterOf(after))
		_ = json.NewEncoder(w).Encode(wire.KillResponse{Node: before.Primary})
	}
}

// reportChange makes the fake report a change of the default map to epoch 4. The first response shows the measurement
// as still in progress.
func (f *fakeMonitor) reportChange(change webui.Change) {
	f.on("GET /v1/history", registry.History{Events: []registry.HistoryEvent{
		{ID: 1, Epoch: 3, TimelineMS: map[string]float64{"serving": 11}},
		{ID: 2, Epoch: 4, TimelineMS: map[string]float64{"serving": 96.5, "first_response": 120}},
		{ID: 3, Epoch: 4, Map: 1, MapName: "orders", TimelineMS: map[string]float64{"serving": 22}},
		{ID: 4, Epoch: 4},
	}})
	change.FirstReport, change.LastReport = 2, 2
	f.mu.Lock()
	defer f.mu.Unlock()
	f.handlers["GET "+webui.PathView] = func(w http.ResponseWriter, _ *http.Request) {
		f.on("GET "+webui.PathView, webui.View{Changes: []webui.Change{change}})
		_ = json.NewEncoder(w).Encode(webui.View{Changes: []webui.Change{{FirstReport: 2, LastReport: 2, Measuring: true}}})
	}
}

func TestKillPrimary_ReportsClientWait(t *testing.T) {
	t.Parallel()
	const served = "; it served 97 ms after the last heartbeat of app1"
	for end, change := range map[string]webui.Change{
		": no measured request took longer than 26 ms": {Wait: "no measured request took longer than 26 ms", WaitMS: 26},
		": no delayed request was measured" + served:   {Wait: "no delayed request was measured"},
		served: {},
	} {
		f := newFakeMonitor(t)
		f.onKill(wire.MapStatus{Name: "default", Epoch: 3, Primary: "app1", Serving: true},
			wire.MapStatus{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
		f.reportChange(change)
		require.Equal(t, result{problem.ExitOK, "killed app1\napp2 took over in epoch 4 (failover)" + end + "\n", ""}, f.run(t, "-kill-primary"))
	}
}

func TestKillPrimary_PrintsJSON(t *testing.T) {
	before := wire.MapStatus{Name: "default", Epoch: 3, Primary: "app1", Serving: true}

	t.Run("failover", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			f := newUnstartedFakeMonitor(t, "m1:8080")
			f.onKill(before, wire.MapStatus{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
			f.reportChange(webui.Change{})

			stdout, err := f.runInMemory(t, "", "-kill-primary", "-o", "json")

			require.NoError(t, err)
			require.JSONEq(t, `{"map": "default", "kind": "failover", "from": "app1", "to": "app2", "epoch": 4,
				"timeline_ms": {"serving": 96.5, "first_response": 120}}`, stdout)
		})
	})

	t.Run("no failover", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			f := newUnstartedFakeMonitor(t, "m1:8080")
			f.onKill(before, before)

			stdout, err := f.runInMemory(t, "", "-kill-primary", "-o", "json")

			require.ErrorContains(t, err, "killed app1: no failover within 5s")
			require.Empty(t, stdout)
		})
	})
}

func TestKillPrimary_OmitsUnknownDuration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.onKill(wire.MapStatus{Name: "default", Epoch: 3, Primary: "app1", Serving: true},
			wire.MapStatus{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
		f.on("GET /v1/history", registry.History{})
		got := f.run(t, "-kill-primary", "--timeout", "1s")
		require.Equal(t, problem.ExitOK, got.code, got.stderr)
		require.Equal(t, "killed app1\napp2 took over in epoch 4 (failover)\n", got.stdout)
	})
}

func TestKillPrimary_WaitsUntilSuccessorServes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.onKill(wire.MapStatus{Name: "default", Epoch: 3, Primary: "app1", Serving: true}, wire.MapStatus{Name: "default", Epoch: 4, Primary: "app2"})
		got := f.run(t, "-kill-primary", "--timeout", "100ms")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Equal(t, "killed app1\n", got.stdout)
		require.Contains(t, got.stderr, "no failover within 100ms: see understudy status")
	})
}

func TestKillPrimary_ExplainsImpossibleFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.onKill(
			wire.MapStatus{Name: "default", Epoch: 3, Primary: "app1", Serving: true},
			wire.MapStatus{
				Name: "default", Epoch: 3, Primary: "app1",
				Failover: wire.FailoverStatus{
					Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "app1 held the only copy: start it again"},
				},
			},
		)
		got := f.run(t, "-kill-primary", "--timeout", "100ms")
		require.Equal(t, problem.ExitRejected, got.code)
		require.Equal(t, "killed app1\n", got.stdout)
		require.Equal(t, "client: no failover is possible now: app1 held the only copy: start it again\n"+
			"client: no failover within 100ms: app1 held the only copy: start it again\n", got.stderr)
	})
}

// healthyPair returns the status of a map whose standby app2 can take over.
func healthyPair() wire.MapStatus {
	return wire.MapStatus{
		Name: "default", Epoch: 3, Primary: "app1", Serving: true,
		Members: []string{"app1", "app2"}, InSync: []string{"app1", "app2"},
		Failover: wire.FailoverStatus{Possible: true, Candidate: "app2"},
	}
}

// primaryWithoutStandby returns the status of a map whose standby app2 is not in sync.
func primaryWithoutStandby() wire.MapStatus {
	m := healthyPair()
	m.InSync, m.Failover = []string{"app1"}, wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "no standby is in sync"}}
	return m
}

func TestKillPrimary_KillsNothingWithoutStandby(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.onKill(primaryWithoutStandby(), primaryWithoutStandby())
		want := "client: waiting up to 200ms for a standby of map default to be in sync\n" +
			"client: a standby of map default is not in sync after 200ms, so nothing was killed: see understudy status\n"
		require.Equal(t, result{problem.ExitUnavailable, "", want}, f.run(t, "-kill-primary", "--timeout", "200ms"))
		require.NotContains(t, strings.Join(f.requests(), "\n"), "POST")
	})
}

// The standby is in sync at the fourth poll, after a poll without a leader. No takeover follows, so the command uses up
// a second, full timeout.
func TestKillPrimary_WaitsForStandby(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 500 * time.Millisecond
		f := newInMemoryMonitor(t)
		f.onKill(healthyPair(), healthyPair())
		statuses := make(chan wire.Cluster, 3)
		for _, c := range []wire.Cluster{clusterOf(primaryWithoutStandby()), {}, clusterOf(primaryWithoutStandby())} {
			statuses <- c
		}
		f.mu.Lock()
		f.handlers["GET /v1/status"] = func(w http.ResponseWriter, _ *http.Request) {
			status := clusterOf(healthyPair())
			select {
			case status = <-statuses:
			default:
			}
			_ = json.NewEncoder(w).Encode(status)
		}
		f.mu.Unlock()
		start := time.Now()
		got := f.run(t, "-kill-primary", "--timeout", timeout.String())
		require.Empty(t, statuses, "the primary was killed too early")
		require.Equal(t, "killed app1\n", got.stdout)
		require.Equal(t, "client: waiting up to 500ms for a standby of map default to be in sync\n"+
			"client: no failover within 500ms: see understudy status\n", got.stderr)
		require.GreaterOrEqual(t, time.Since(start), timeout+2*failoverPollInterval)
	})
}

func TestKillPrimary_WaitsBrieflyForOtherMaps(t *testing.T) {
	const never = time.Hour
	for name, tc := range map[string]struct {
		isPair                     bool
		otherJoins, selectedLeaves time.Duration // when the standby enters or leaves that map's in-sync set
		want                       time.Duration
	}{
		"in sync":               {true, 0, never, 0},
		"joins in time":         {true, otherMapsWait - time.Second, never, otherMapsWait - time.Second},
		"joins at the limit":    {true, otherMapsWait, never, otherMapsWait},
		"never joins":           {true, never, never, otherMapsWait},
		"not a pair":            {false, never, never, 0},
		"selected map degrades": {true, never, time.Second, otherMapsWait + 30*time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				monitor := func(w http.ResponseWriter, _ *http.Request) {
					selected, other := healthyPair(), healthyPair()
					if time.Since(start) >= tc.selectedLeaves {
						selected = primaryWithoutStandby()
					}
					if time.Since(start) < tc.otherJoins {
						other = primaryWithoutStandby()
					}
					other.Name = "redis"

					status := clusterOf(selected)
					status.Maps = append(status.Maps, other)
					status.Pair = tc.isPair
					_ = json.NewEncoder(w).Encode(status)
				}

				var output strings.Builder
				s := framework.Session{Stdout: &output, Stderr: &output, Timeout: 5 * time.Second}
				s.Monitors = inMemoryClient(t, http.HandlerFunc(monitor), s.Timeout, s.Notify)

				_, err := new(killPrimaryCommand).awaitStandbys(t.Context(), s)

				require.InDelta(t, tc.want.Seconds(), time.Since(start).Seconds(), 0.1)
				if tc.selectedLeaves != never {
					require.Equal(t, problem.TooFewReplicas, problem.CodeOf(err))
					return
				}
				require.NoError(t, err)
				require.Empty(t, output.String())
			})
		})
	}
}

func TestLacksStandby_ClassifiesMapStates(t *testing.T) {
	primaryOnly, noCandidate := []string{"app1"}, wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "any"}}
	for name, tc := range map[string]struct {
		change func(*wire.Cluster, *wire.MapStatus)
		want   bool
	}{
		"healthy":     {func(*wire.Cluster, *wire.MapStatus) {}, false},
		"out of sync": {func(_ *wire.Cluster, m *wire.MapStatus) { *m = primaryWithoutStandby() }, true},
		"restarted":   {func(_ *wire.Cluster, m *wire.MapStatus) { m.Failover = noCandidate }, true},
		"leaving":     {func(_ *wire.Cluster, m *wire.MapStatus) { m.Leaving = []string{"app2"} }, true},
		"limited":     {func(_ *wire.Cluster, m *wire.MapStatus) { m.Failover.Possible = false }, false},
		"single node": {func(_ *wire.Cluster, m *wire.MapStatus) {
			m.Members, m.InSync, m.Failover = primaryOnly, primaryOnly, noCandidate
		}, false},
		"spare not yet a member": {func(_ *wire.Cluster, m *wire.MapStatus) {
			m.Members, m.InSync, m.Spares, m.Failover = primaryOnly, primaryOnly, []string{"app2"}, noCandidate
		}, true},
		"one replica wanted": {func(c *wire.Cluster, m *wire.MapStatus) {
			c.Settings.ReplicationFactor = 1
			m.Members, m.InSync, m.Spares, m.Failover = primaryOnly, primaryOnly, []string{"app2"}, noCandidate
		}, false},
		"third replica out of sync": {func(c *wire.Cluster, m *wire.MapStatus) {
			c.Settings.ReplicationFactor, m.Members = 3, append(m.Members, "app3")
		}, true},
		"replaced member": {func(_ *wire.Cluster, m *wire.MapStatus) { m.Members = append(m.Members, "app3") }, false},
		"paused":          {func(c *wire.Cluster, m *wire.MapStatus) { c.Settings.Paused, m.Failover = true, noCandidate }, false},
		"paused, standby down": {func(c *wire.Cluster, m *wire.MapStatus) {
			c.Settings.Paused, m.Failover = true, noCandidate
			c.Nodes = []wire.NodeStatus{{Name: "app2", State: protocol.StateUnreachable}}
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			c := clusterOf(healthyPair())
			tc.change(&c, &c.Maps[0])
			require.Equal(t, tc.want, lacksStandby(c, c.Maps[0]))
		})
	}
}

func TestKillPrimary_FailsWithoutPrimary(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("GET /v1/status", wire.Cluster{Leader: "m1"})
	require.Equal(t, result{problem.ExitFailed, "", "client: " + errNoMap.Error() + "\n"}, f.run(t, "-kill-primary"))
	f.on("GET /v1/status",
		clusterOf(wire.MapStatus{
			Name:     "default",
			Failover: wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "no node has joined"}},
		}))
	require.Equal(t, result{problem.ExitUnavailable, "", "client: map default has no primary to kill: no node has joined\n"}, f.run(t, "-kill-primary"))
	f.on("GET /v1/status", wire.Cluster{Maps: []wire.MapStatus{{Primary: "app1", Epoch: 3}}})
	leaderless := f.run(t, "-kill-primary")
	require.Equal(t, problem.ExitUnavailable, leaderless.code)
	require.Contains(t, leaderless.stderr, "no leader")
	require.NotContains(t, strings.Join(f.requests(), "\n"), "POST")
}

// The switchover has already completed, and a retry notice would suggest that it is being resent.
func TestSwitchover_SucceedsIfHistoryIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.on("POST /v1/switchover", wire.PrimaryChangeResponse{Map: "default", Kind: "switchover", From: "app1", To: "app2", Epoch: 4})
		f.mu.Lock()
		f.handlers["GET /v1/history"] = func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
		f.mu.Unlock()
		want := result{problem.ExitOK, "app2 took over from app1 in epoch 4 (switchover)\n", ""}
		require.Equal(t, want, f.run(t, "switchover", "--timeout", "1s"))
	})
}
