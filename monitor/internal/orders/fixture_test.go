package orders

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

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// cluster has the real rules and the real registry. Its nodes follow each change at once. It
// implements [Registry], [Coordinator] and [Membership].
type cluster struct {
	*endpoint.Router
	t     *testing.T
	rules *failover.Monitor
	reg   registry.Registry
	now   time.Time
	lag   bool  // nodes do not follow
	err   error // of the registry and of calls

	atLeader []string // requests that another monitor would pass on
	calls    []string // to processes
	monitors []string // changes
}

// newCluster returns a cluster of the nodes app1 to app3, with app1 as the primary of the default map,
// app2 as its standby, and app3 as a spare.
func newCluster(t *testing.T) *cluster {
	t.Helper()
	c := &cluster{t: t, now: time.Now()}
	settings := protocol.DefaultSettings()
	settings.WantCopies = 2
	c.applies(registry.Command{Found: &registry.Found{Cluster: "c1", Settings: settings}})
	c.rules = failover.New(failover.DefaultConfig(), c.reg, c.now)
	c.rules.Lead(true, c.now)
	for _, name := range []string{"app1", "app2", "app3"} {
		boot := protocol.Boot{Count: 1, Nonce: name}
		c.applies(registry.Command{Register: &registry.Register{Node: registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Boot: boot, Address: name + ":1", Priority: 50}, Empty: true}})
	}
	for range 20 { // until the map has its members
		c.now = c.now.Add(100 * time.Millisecond)
		c.follow()
		c.rules.Tick(c.now)
		c.settle()
	}
	require.Len(t, c.reg.Maps[0].InSync, 2)
	c.Router = endpoint.NewRouter(daemon.Options{Log: zerolog.Nop()}, endpoint.Handlers{Clients: http.NotFoundHandler(), Calls: http.NotFoundHandler(), Health: http.NotFoundHandler(), Metrics: http.NotFoundHandler(), Data: http.NotFoundHandler()})
	Route(c.Router, Options{Registry: c, Coordinator: c, Membership: c})
	return c
}

func (c *cluster) applies(cmd registry.Command) {
	c.t.Helper()
	_, err := c.Apply(c.t.Context(), cmd)
	require.NoError(c.t, err)
}

// follow makes the nodes take the newest configuration, and the primaries take all members in sync
// that may be.
func (c *cluster) follow() {
	for _, id := range slices.Sorted(maps.Keys(c.reg.Maps)) {
		rec := c.reg.Maps[id]
		change := protocol.ChangeInSync{Map: id, Version: rec.Version, Epoch: rec.Epoch, Primary: rec.Primary}
		for _, n := range c.reg.Nodes {
			if n.UUID == rec.Primary.UUID || rec.MayAdd(n.UUID) {
				change.InSync = append(change.InSync, n.UUID)
				if !rec.IsInSync(n.UUID) {
					change.Added = append(change.Added, protocol.ReplicaBoot{UUID: n.UUID, Boot: n.Boot})
				}
			}
		}
		if !c.lag && rec.Epoch > 0 && (change.Added != nil || len(change.InSync) != len(rec.InSync)) {
			c.applies(registry.Command{ChangeInSync: &change})
		}
	}
	for _, n := range c.reg.Nodes {
		report := protocol.NodeReport{Cluster: "c1", Name: n.Name, UUID: n.UUID, Boot: n.Boot, Address: n.Address, Priority: n.Priority, UsersVersion: c.reg.Users.Version}
		for _, id := range slices.Sorted(maps.Keys(c.reg.Maps)) {
			if rec := c.reg.Maps[id]; rec.IsMember(n.UUID) {
				at := protocol.Position{Epoch: rec.Epoch, Seq: 10}
				report.Maps = append(report.Maps, protocol.MapReport{Map: id, Name: rec.Name, Epoch: rec.Epoch, Version: rec.Version, Position: at, Serving: rec.Primary.UUID == n.UUID})
			}
		}
		require.NoError(c.t, c.rules.Heard(report, c.now))
	}
}

// settle carries out the decisions of the rules. It returns the end of a change of the primary.
func (c *cluster) settle() (done failover.Effect) {
	for effects := c.rules.Effects(); len(effects) > 0; effects = c.rules.Effects() {
		for _, e := range effects {
			switch e.Kind {
			case failover.EffectPropose:
				_, _ = c.Apply(c.t.Context(), e.Command) // a refusal shows in later effects
			case failover.EffectSeal:
				c.rules.SealAnswered(failover.SealAnswer{Map: e.Map, Order: e.Order, Position: protocol.Position{Epoch: c.reg.Maps[e.Map].Epoch, Seq: 10}}, c.now)
			case failover.EffectOrderDone:
				done = e
			case failover.EffectProbe, failover.EffectLog, failover.EffectFailover, failover.EffectAnswered, failover.EffectAskPeers, failover.EffectYield: // no order waits for these
			}
		}
		c.rules.Tick(c.now)
	}
	return done
}

func (c *cluster) State() registry.Registry { return c.reg }

func (c *cluster) Apply(_ context.Context, cmd registry.Command) (registry.Registry, error) {
	cmd.At = c.now
	next, err := c.reg.Apply(cmd)
	switch {
	case c.err != nil:
		return c.reg, c.err
	case err != nil:
		return c.reg, err
	}
	c.reg = next
	if c.rules != nil {
		c.rules.Registry(c.reg, c.now)
		c.follow()
	}
	return c.reg, nil
}

func (c *cluster) Event(fn func(*failover.Monitor, time.Time)) error {
	fn(c.rules, c.now)
	return nil
}

func (c *cluster) Change(_ context.Context, begin func(*failover.Monitor, time.Time) (uint64, error)) (failover.Failover, error) {
	n, err := begin(c.rules, c.now)
	if err != nil {
		return failover.Failover{}, err
	}
	done := c.settle()
	require.Equal(c.t, n, done.Order)
	require.Empty(c.t, done.Text)
	return done.Report, nil
}

func (c *cluster) Latest() (out []wire.PrimaryEvent, _ []registry.HistoryEvent, _ <-chan struct{}) {
	for id, rec := range c.reg.Maps {
		out = append(out, wire.PrimaryEvent{Map: id, Epoch: rec.Epoch, Serving: !c.lag})
	}
	return out, nil, nil // nothing changes while an order waits
}

func (c *cluster) Cluster() wire.Cluster {
	return wire.Cluster{Monitors: []wire.MonitorView{{Name: "m1"}, {Name: "m2"}}}
}

func (c *cluster) Witnesses() (wire.Witnesses, error) {
	return wire.Witnesses{Cluster: "c1", Heard: []wire.Witness{{Name: "app1"}}}, nil
}

func (c *cluster) Call(_ context.Context, limit time.Duration, address, path string, message, answer any) error {
	require.Positive(c.t, limit)
	c.calls = append(c.calls, address+path)
	if c.err == nil && answer != nil {
		text, err := json.Marshal(message)
		require.NoError(c.t, err)
		require.NoError(c.t, json.Unmarshal(text, answer))
	}
	return c.err
}

func (c *cluster) AtLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c.atLeader = append(c.atLeader, r.Method+" "+r.URL.Path)
		next.ServeHTTP(w, r)
	})
}

func (c *cluster) Add(_ context.Context, o wire.MonitorOrder) error {
	c.monitors = append(c.monitors, "add "+o.Name+" "+o.Address)
	return c.err
}

func (c *cluster) Remove(_ context.Context, name string) error {
	c.monitors = append(c.monitors, "remove "+name)
	return c.err
}

func (c *cluster) AddressOf(name string) (string, bool) { return name + ":1", name == "m2" }

// ask gives an order as the user root.
func (c *cluster) ask(method, path, body string) *httptest.ResponseRecorder {
	c.t.Helper()
	ctx := access.WithPeer(c.t.Context(), access.Peer{Encrypted: true, Role: access.RoleClient})
	w := httptest.NewRecorder()
	c.ServeHTTP(w, httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body)))
	return w
}

func answerOf[T any](c *cluster, method, path, body string) (v T) {
	c.t.Helper()
	w := c.ask(method, path, body)
	require.Equal(c.t, http.StatusOK, w.Code, w.Body)
	require.NoError(c.t, json.Unmarshal(w.Body.Bytes(), &v))
	return v
}

func (c *cluster) refuses(code problem.Code, words, method, path, body string) {
	c.t.Helper()
	w := c.ask(method, path, body)
	var b web.ErrorBody
	require.NoError(c.t, json.Unmarshal(w.Body.Bytes(), &b), w.Body)
	require.Equal(c.t, code, b.Code, b.Detail)
	require.Equal(c.t, web.Status(code), w.Code)
	require.Contains(c.t, b.Detail, words)
}
