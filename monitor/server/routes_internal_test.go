package server

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/wire"
)

// fakeMembership is a fake [apiMembership] that records the requests routed to the leader.
type fakeMembership struct {
	err            error
	leaderRequests []string
	queried        []wire.MonitorReport
	joined         []wire.MonitorReport
}

func (f *fakeMembership) AtLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f.leaderRequests = append(f.leaderRequests, r.Method+" "+r.URL.Path)
		next.ServeHTTP(w, r)
	})
}

func (f *fakeMembership) RefreshMap(context.Context, string) error { return nil }

func (f *fakeMembership) LocalReport() wire.MonitorReport {
	return wire.MonitorReport{V: wire.Format, Name: "m1"}
}

func (f *fakeMembership) QueryPeer(report wire.MonitorReport) wire.MonitorReport {
	f.queried = append(f.queried, report)
	return f.LocalReport()
}

func (f *fakeMembership) Join(_ context.Context, report wire.MonitorReport) error {
	f.joined = append(f.joined, report)
	return f.err
}

func TestRoutes_ForwardOnlyLeaderRequests(t *testing.T) {
	p := new(fakeMembership)
	a := route(daemon.Options{Log: zerolog.Nop()}, apiOptions{Coordinator: new(fakeCoordinator), Membership: p, Raft: echoHandler("raft")})
	for _, call := range [][2]string{
		{"GET", "/v1/explain"},
		{"POST", wire.PathProposal},
		{"POST", wire.PathJoin},
	} {
		p.leaderRequests = nil
		do(t, a, call[0], call[1], "{}")
		require.Equal(t, []string{call[0] + " " + call[1]}, p.leaderRequests)
	}
	p.leaderRequests = nil
	for _, call := range [][2]string{
		{"GET", "/v1/status"},
		{"GET", "/v1/history"},
		{"GET", "/readyz"},
		{"POST", wire.PathQueryPeer},
		{"GET", wire.PathRaft},
		{"PUT", "/v1/kv/k"},
		{"GET", "/v1/state"},
	} {
		do(t, a, call[0], call[1], "{}")
	}
	require.Empty(t, p.leaderRequests, "these requests must be handled locally")
}

func TestRoutes_ServeQueryPeerAndJoin(t *testing.T) {
	p := new(fakeMembership)
	a := route(daemon.Options{Log: zerolog.Nop()}, apiOptions{Coordinator: new(fakeCoordinator), Membership: p, Raft: echoHandler("raft")})
	require.Equal(t, http.StatusOK, do(t, a, "POST", wire.PathJoin, `{"v":2,"name":"m2","id":"m2-x"}`).Code)
	require.Equal(t, "m2-x", p.joined[0].ID)
	requireProblem(t, do(t, a, "POST", wire.PathJoin, `{"v":9}`), 400, problem.UnsupportedVersion, "format 9")

	w := do(t, a, "POST", wire.PathQueryPeer, `{"v":2,"name":"m2","id":"m2-x"}`)
	require.Contains(t, w.Body.String(), `"name":"m1"`)
	require.Equal(t, "m2-x", p.queried[0].ID)
	requireProblem(t, do(t, a, "POST", wire.PathQueryPeer, `{"v":9}`), 400, problem.UnsupportedVersion, "format 9")

	p.err = problem.Errorf(problem.DuplicateNode, "another monitor named m2")
	requireProblem(t, do(t, a, "POST", wire.PathJoin, `{"v":2,"name":"m2","id":"m2-x"}`), 409, problem.DuplicateNode, "m2")
}

// BenchmarkHeartbeat measures a registered node's heartbeat round trip from socket to core and back, including both
// ends.
func BenchmarkHeartbeat(b *testing.B) {
	l, err := new(net.ListenConfig).Listen(b.Context(), "tcp", "127.0.0.1:0")
	require.NoError(b, err)
	o := DefaultOptions()
	o.Data, o.Listen = b.TempDir(), l.Addr().String()
	o.Settings.ReplicationFactor = 1
	require.NoError(b, l.Close())
	ctx, stop := context.WithCancel(b.Context())
	errC := make(chan error, 1)
	go func() { errC <- Run(ctx, o) }()
	defer func() { stop(); require.NoError(b, <-errC) }()

	for _, c := range []struct {
		name    string
		maps    int
		changed bool // whether the maps change between heartbeats
	}{{"1 map", 1, false}, {"1000 maps", protocol.MaxMaps, false}, {"1000 maps, written to", protocol.MaxMaps, true}} {
		b.Run(c.name, func(b *testing.B) { benchmarkHeartbeat(b, o.Listen, c.maps, c.changed) })
	}
}

func benchmarkHeartbeat(b *testing.B, monitor string, maps int, changed bool) {
	s := &heartbeat.Sender{Dial: new(net.Dialer).DialContext, Monitor: monitor, Timeout: 10 * time.Second}
	defer s.Close()
	hb := wire.Heartbeat{
		V: wire.Format, PeerStatus: map[string]string{"app2": wire.PeerUp, "app3": wire.PeerUp},
		Name: "app1", UUID: "0123456789abcdef0123456789abcdef", Incarnation: protocol.Incarnation{Count: 1, Nonce: "00c0ffee"},
		Address: "127.0.0.1:9", Priority: 50, LastContactMS: map[string]int64{"app2": 12, "app3": 345},
	}
	buffered := protocol.NodeReport{State: protocol.StateStandby}
	var m heartbeat.Message
	stale, round := true, 0
	beat := func() (*wire.Assignment, error) {
		var err error
		if stale || changed {
			m.Maps = &protocol.NodeReport{State: buffered.State, Maps: slices.Clone(buffered.Maps)}
			round++
			for i := range m.Maps.Maps {
				m.Maps.Maps[i].Keys += round
			}
			stale = false
		}
		hb.Sent = time.Now()
		m.Beat, err = json.Marshal(hb)
		require.NoError(b, err)
		return s.Send(b.Context(), m)
	}
	require.Eventually(b, func() bool {
		assignment, err := beat()
		return err == nil && len(assignment.Nodes) == 1
	}, 10*time.Second, 10*time.Millisecond)
	at := protocol.Position{Epoch: 3, Seq: 1042}
	for i := range maps {
		buffered.Maps = append(buffered.Maps, protocol.MapReport{
			Map: protocol.MapID(i), Name: fmt.Sprint("map", i), Role: protocol.RoleStandby, State: protocol.StateStandby,
			Epoch: 3, Version: 57, Position: at, Durable: 1042, Commit: at, Keys: 210, Bytes: 65536,
		})
	}
	stale = true
	b.ReportAllocs()
	for b.Loop() {
		if _, err := beat(); err != nil {
			b.Fatal(err)
		}
	}
}
