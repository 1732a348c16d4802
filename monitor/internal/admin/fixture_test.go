package admin

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// fixture implements [Store], [Coordinator] and [Membership] with the real failover rules and registry. Its simulated
// nodes follow each change immediately.
type fixture struct {
	*endpoint.Router
	t            *testing.T
	rules        *failover.Monitor
	reg          registry.Registry
	now          time.Time
	nodesStalled bool  // if set, nodes do not follow changes
	err          error // returned by the registry and by calls

	leaderRequests []string // requests that a follower would forward
	calls          []string // calls to other processes
	monitors       []string // membership changes
}

// newFixture returns a three-node cluster in which app1 is the default map's primary, app2 its standby and app3 a
// spare.
func newFixture(t *testing.T) *fixture {
	t.Helper()
	f := &fixture{t: t, now: time.Now()}
	settings := protocol.DefaultSettings()
	settings.ReplicationFactor = 2
	f.mustApply(registry.Command{Init: &registry.Init{Cluster: "c1", Settings: settings}})
	f.rules = failover.New(failover.DefaultConfig(), f.reg, f.now)
	f.rules.SetLeader(true, f.now)
	for _, name := range []string{"app1", "app2", "app3"} {
		incarnation := protocol.Incarnation{Count: 1, Nonce: name}
		f.mustApply(registry.Command{
			Register: &registry.Register{
				Node: registry.NodeEntry{
					Name: name, UUID: protocol.UUID(name), Incarnation: incarnation, Address: name + ":1", Priority: 50,
				},
				Empty: true,
			},
		})
	}
	for range 20 { // until the map has its members
		f.now = f.now.Add(100 * time.Millisecond)
		f.syncNodes()
		f.rules.Tick(f.now)
		f.runEffects()
	}
	require.Len(t, f.reg.Maps[0].InSync, 2)
	f.Router = endpoint.NewRouter(daemon.Options{Log: zerolog.Nop()}, endpoint.Handlers{
		Clients: http.NotFoundHandler(), RPC: http.NotFoundHandler(), Health: http.NotFoundHandler(),
		Metrics: http.NotFoundHandler(), Data: http.NotFoundHandler(),
	})
	Route(f.Router, Options{Store: f, Coordinator: f, Membership: f})
	return f
}

func (f *fixture) mustApply(cmd registry.Command) {
	f.t.Helper()
	_, err := f.Apply(f.t.Context(), cmd)
	require.NoError(f.t, err)
}

// syncNodes simulates the nodes adopting the latest configuration, and the primaries adding every eligible member to the
// in-sync set.
func (f *fixture) syncNodes() {
	for _, id := range slices.Sorted(maps.Keys(f.reg.Maps)) {
		cfg := f.reg.Maps[id]
		change := protocol.ChangeInSync{Map: id, Version: cfg.Version, Epoch: cfg.Epoch, Primary: cfg.Primary}
		for _, n := range f.reg.Nodes {
			if n.UUID == cfg.Primary.UUID || cfg.CanAdd(n.UUID) {
				change.InSync = append(change.InSync, n.UUID)
				if !cfg.IsInSync(n.UUID) {
					change.Added = append(change.Added, protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation})
				}
			}
		}
		if !f.nodesStalled && cfg.Epoch > 0 && (change.Added != nil || len(change.InSync) != len(cfg.InSync)) {
			f.mustApply(registry.Command{ChangeInSync: &change})
		}
	}
	for _, n := range f.reg.Nodes {
		report := protocol.NodeReport{
			Cluster: "c1", Name: n.Name, UUID: n.UUID, Incarnation: n.Incarnation, Address: n.Address,
			Priority: n.Priority, UsersVersion: f.reg.Users.Version,
		}
		for _, id := range slices.Sorted(maps.Keys(f.reg.Maps)) {
			if cfg := f.reg.Maps[id]; cfg.IsMember(n.UUID) {
				at := protocol.Position{Epoch: cfg.Epoch, Seq: 10}
				report.Maps = append(report.Maps, protocol.MapReport{
					Map: id, Name: cfg.Name, Epoch: cfg.Epoch, Version: cfg.Version, Position: at,
					Serving: cfg.Primary.UUID == n.UUID,
				})
			}
		}
		require.NoError(f.t, f.rules.HandleHeartbeat(report, f.now))
	}
}

// runEffects executes the rules' effects. It returns the effect that completes a primary change, if any.
func (f *fixture) runEffects() (done failover.Effect) {
	for effects := f.rules.Effects(); len(effects) > 0; effects = f.rules.Effects() {
		for _, e := range effects {
			switch e.Kind {
			case failover.EffectPropose:
				_, _ = f.Apply(f.t.Context(), e.Command) // Later effects reflect a rejection.
			case failover.EffectQuiesce:
				f.rules.HandleQuiesceResponse(failover.QuiesceResponse{
					Map: e.Map, Request: e.Request, Position: protocol.Position{Epoch: f.reg.Maps[e.Map].Epoch, Seq: 10},
				}, f.now)
			case failover.EffectRequestDone:
				done = e
			case failover.EffectProbe, failover.EffectLog, failover.EffectFailover, failover.EffectFirstResponse,
				failover.EffectQueryPeers, failover.EffectTransferLeadership: // not awaited
			case failover.EffectRaiseLevel: // All binaries are at feature level 0.
			case failover.EffectTestDisk: // No disk fails.
			case failover.EffectCheckReachability: // No primary proposes a removal.
			}
		}
		f.rules.Tick(f.now)
	}
	return done
}

func (f *fixture) State() registry.Registry { return f.reg }

func (f *fixture) CheckCommits(context.Context) error { return nil }

func (f *fixture) Apply(_ context.Context, cmd registry.Command) (registry.Registry, error) {
	cmd.At = f.now
	next, err := f.reg.Apply(cmd)
	switch {
	case f.err != nil:
		return f.reg, f.err
	case err != nil:
		return f.reg, err
	}
	f.reg = next
	if f.rules != nil {
		f.rules.SetRegistry(f.reg, f.now)
		f.syncNodes()
	}
	return f.reg, nil
}

func (f *fixture) RunEvent(fn func(*failover.Monitor, time.Time)) error {
	fn(f.rules, f.now)
	return nil
}

func (f *fixture) ChangePrimary(_ context.Context, begin func(*failover.Monitor, time.Time) (uint64, error)) (failover.Failover, error) {
	n, err := begin(f.rules, f.now)
	if err != nil {
		return failover.Failover{}, err
	}
	done := f.runEffects()
	require.Equal(f.t, n, done.Request)
	require.Empty(f.t, done.Text)
	return done.Report, nil
}

func (f *fixture) Latest() (out []wire.PrimaryEvent, _ []registry.HistoryEvent, _ <-chan struct{}) {
	for id, cfg := range f.reg.Maps {
		out = append(out, wire.PrimaryEvent{Map: id, Epoch: cfg.Epoch, Serving: !f.nodesStalled})
	}
	return out, nil, nil // Nothing changes while a request waits.
}

func (f *fixture) Cluster() wire.Cluster {
	return wire.Cluster{Monitors: []wire.MonitorStatus{{Name: "m1"}, {Name: "m2"}}}
}

func (f *fixture) Evidence() (wire.Evidence, error) {
	return wire.Evidence{Cluster: "c1", Reports: []wire.NodeEvidence{{Name: "app1"}}}, nil
}

func (f *fixture) Call(_ context.Context, limit time.Duration, address, path string, message, response any) error {
	require.Positive(f.t, limit)
	f.calls = append(f.calls, address+path)
	if f.err == nil && response != nil {
		text, err := json.Marshal(message)
		require.NoError(f.t, err)
		require.NoError(f.t, json.Unmarshal(text, response))
	}
	return f.err
}

func (f *fixture) AtLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f.leaderRequests = append(f.leaderRequests, r.Method+" "+r.URL.Path)
		next.ServeHTTP(w, r)
	})
}

func (f *fixture) Add(_ context.Context, req wire.MonitorRequest) error {
	f.monitors = append(f.monitors, "add "+req.Name+" "+req.Address)
	return f.err
}

func (f *fixture) Remove(_ context.Context, name string) error {
	f.monitors = append(f.monitors, "remove "+name)
	return f.err
}

func (f *fixture) RaiseLevel(context.Context, protocol.FeatureLevel) error { return f.err }

func (f *fixture) MonitorAddress(name string) (string, bool) { return name + ":1", name == "m2" }

// do sends an admin request as root.
func (f *fixture) do(method, path, body string) *httptest.ResponseRecorder {
	f.t.Helper()
	ctx := access.WithPeer(f.t.Context(), access.Peer{Encrypted: true, Role: access.RoleClient})
	w := httptest.NewRecorder()
	f.ServeHTTP(w, httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body)))
	return w
}

func mustDo[T any](f *fixture, method, path, body string) (v T) {
	f.t.Helper()
	w := f.do(method, path, body)
	require.Equal(f.t, http.StatusOK, w.Code, w.Body)
	require.NoError(f.t, json.Unmarshal(w.Body.Bytes(), &v))
	return v
}

func (f *fixture) requireRejected(code problem.Code, detail, method, path, body string) {
	f.t.Helper()
	w := f.do(method, path, body)
	var b httpx.ErrorBody
	require.NoError(f.t, json.Unmarshal(w.Body.Bytes(), &b), w.Body)
	require.Equal(f.t, code, b.Code, b.Detail)
	require.Equal(f.t, httpx.Status(code), w.Code)
	require.Contains(f.t, b.Detail, detail)
}
