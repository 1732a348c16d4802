package server

import (
	"context"
	"net/http"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// members is a fake [apiMembership] that notes what the leader alone is asked.
type members struct {
	err      error
	atLeader []string
	met      []wire.MonitorSelf
	joined   []wire.MonitorSelf
}

func (p *members) AtLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.atLeader = append(p.atLeader, r.Method+" "+r.URL.Path)
		next.ServeHTTP(w, r)
	})
}

func (p *members) Self() wire.MonitorSelf { return wire.MonitorSelf{V: wire.Format, Name: "m1"} }

func (p *members) Meet(who wire.MonitorSelf) wire.MonitorSelf {
	p.met = append(p.met, who)
	return p.Self()
}

func (p *members) Join(_ context.Context, who wire.MonitorSelf) error {
	p.joined = append(p.joined, who)
	return p.err
}

func TestOnlyWhatTheLeaderDecidesIsPassedOn(t *testing.T) {
	p := new(members)
	a := route(daemon.Options{Log: zerolog.Nop()}, apiOptions{Coordinator: new(fakeCoordinator), Membership: p, Raft: named("raft")})
	for _, call := range [][2]string{
		{"GET", "/v1/explain"},
		{"POST", wire.PathProposal},
		{"POST", wire.PathJoin},
	} {
		p.atLeader = nil
		ask(t, a, call[0], call[1], "{}")
		require.Equal(t, []string{call[0] + " " + call[1]}, p.atLeader)
	}
	p.atLeader = nil
	for _, call := range [][2]string{
		{"GET", "/v1/cluster"},
		{"GET", "/v1/history"},
		{"GET", "/readyz"},
		{"POST", wire.PathMeet},
		{"GET", wire.PathRaft},
		{"PUT", "/v1/kv/k"},
		{"GET", "/v1/state"},
	} {
		ask(t, a, call[0], call[1], "{}")
	}
	require.Empty(t, p.atLeader, "every monitor does this itself")
}

func TestMonitorsMeetAndJoin(t *testing.T) {
	p := new(members)
	a := route(daemon.Options{Log: zerolog.Nop()}, apiOptions{Coordinator: new(fakeCoordinator), Membership: p, Raft: named("raft")})
	require.Equal(t, http.StatusOK, ask(t, a, "POST", wire.PathJoin, `{"v":1,"name":"m2","id":"m2-x"}`).Code)
	require.Equal(t, "m2-x", p.joined[0].ID)
	requireProblem(t, ask(t, a, "POST", wire.PathJoin, `{"v":9}`), 400, problem.UnsupportedVersion, "format 9")

	w := ask(t, a, "POST", wire.PathMeet, `{"v":1,"name":"m2","id":"m2-x"}`)
	require.Contains(t, w.Body.String(), `"name":"m1"`)
	require.Equal(t, "m2-x", p.met[0].ID)
	requireProblem(t, ask(t, a, "POST", wire.PathMeet, `{"v":9}`), 400, problem.UnsupportedVersion, "format 9")

	p.err = problem.Errorf(problem.DuplicateNode, "another monitor named m2")
	requireProblem(t, ask(t, a, "POST", wire.PathJoin, `{"v":1,"name":"m2","id":"m2-x"}`), 409, problem.DuplicateNode, "m2")
}
