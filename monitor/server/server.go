// Package server runs a monitor: the registry, the coordinator with the failover rules, and the
// HTTP interface. paths.go has the paths that it adds to those
// of package endpoint. The rules themselves are in pkg/protocol/failover.
package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"

	"understudy.example/monitor/internal/consensus"
	"understudy.example/monitor/internal/coordinator"
	"understudy.example/monitor/internal/hook"
	"understudy.example/monitor/internal/orders"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/secure"
)

// reserveBytes is the disk reserve of the registry: enough for hundreds of failovers.
const reserveBytes = 1 << 20

// namesEvery is how often the addresses of new nodes are resolved.
const namesEvery = 2 * time.Second

const (
	// healthEvery is how often the monitor looks whether the cluster is well, for its log.
	healthEvery = 5 * time.Second
	// loggedProblems bounds the problems in a line. Each of 1,000 maps can have one.
	loggedProblems = 5
)

// Run runs a monitor until ctx ends, or returns why it cannot continue.
func Run(ctx context.Context, o Options) error {
	if err := o.Validate(); err != nil {
		return err
	}
	outside := o.Network.Dial
	o.Advertise, o.Log = o.advertised(), o.Log.With().Str("monitor", o.Name).Logger()
	if err := o.Secure(access.Peer{Role: access.RoleMonitor, Name: o.Name}); err != nil {
		return err
	}
	for {
		err := runOnce(ctx, o, outside)
		if !errors.Is(err, consensus.ErrWentBack) {
			return err
		}
		if len(o.Peers) < 2 {
			return fmt.Errorf("%w: it can only continue as a new monitor: list all monitors in -peers", err)
		}
		o.Log.Warn().Err(err).Msg("setting the log aside and restarting as a new monitor")
		if err := consensus.SetAside(o.Data); err != nil {
			return err
		}
	}
}

// runOnce runs the monitor until it stops, or must continue as a new voter. outside connects to
// programs that are no part of the cluster.
func runOnce(ctx context.Context, o Options, outside secure.Dial) (err error) {
	log := o.Log
	ln, err := o.Network.Listen(ctx, o.Listen)
	if err != nil {
		return err
	}
	m, err := open(ctx, o)
	if err != nil {
		return errors.Join(err, ln.Close())
	}
	defer func() { err = errors.Join(err, m.registry.Close()) }()
	log.Info().Str("address", o.Address()).Str("data", o.Data).Msg("monitor starting")

	g := daemon.NewGroup(ctx, log)
	g.Go("coordinator", m.coordinator.Run)
	m.port.Start(g, ln)
	g.Go("membership", m.membership.Run)
	g.Go("requests", m.requests.run)
	g.Go("names", func(ctx context.Context) error { return m.learnNames(ctx, o.Network.Learn) })
	g.Go("health", func(ctx context.Context) error { return m.logHealth(ctx, o.Name, log) })
	g.Go("hook", m.newHook(o, outside, log).Run)
	g.Go("disk probe", func(ctx context.Context) error {
		return m.disk.Run(ctx, log, func() { m.handOver(ctx, log) })
	})
	g.Go("leadership", func(ctx context.Context) error {
		<-ctx.Done() // another monitor leads while this one finishes its requests
		m.handOver(context.WithoutCancel(ctx), log)
		return nil
	})
	g.Go("registry watch", func(ctx context.Context) error {
		select {
		case <-ctx.Done():
			return nil
		case <-m.registry.Failed():
			return fmt.Errorf("the registry cannot go on: %w", m.registry.Err())
		}
	})
	err = g.Wait()
	log.Info().Err(err).Msg("monitor stopped")
	return err
}

// monitor holds the parts of a running monitor.
type monitor struct {
	disk        *diskProbe
	registry    *consensus.Store
	membership  *consensus.Membership
	coordinator *coordinator.Coordinator
	hooks       *hook.Metrics

	port     *endpoint.Endpoint
	users    *access.Users
	measures *clientMetrics
	requests *requests
}

func open(ctx context.Context, o Options) (*monitor, error) {
	log := o.Log
	metrics, err := o.Metrics("monitor")
	measures, coordinatorErr := coordinator.NewMetrics(metrics)
	hooks, hookErr := hook.NewMetrics(metrics, o.Hook.Command != "", o.Hook.URL != "")
	if err := errors.Join(err, coordinatorErr, hookErr); err != nil {
		return nil, fmt.Errorf("register metrics: %w", err)
	}
	reserve, err := disk.OpenReserve(disk.OS(), filepath.Join(o.Data, "reserve"), reserveBytes)
	if err != nil {
		return nil, err
	}
	m := &monitor{hooks: hooks, users: new(access.Users), disk: newDiskProbe(o.Data, reserve)}
	// The registry starts first, because the coordinator needs it. Earlier changes do not count: the
	// coordinator reads the newest state when it starts.
	var started atomic.Pointer[coordinator.Coordinator]
	changed := func() {
		if c := started.Load(); c != nil {
			c.RegistryChanged()
		}
	}
	m.registry, err = consensus.Open(ctx, consensus.Options{
		Name: o.Name, Address: o.Address(), Dir: o.Data, Reserve: reserve, Peers: o.Peers, Settings: o.Settings, Program: o.Program,
		Dial: o.Network.Dial, Encryption: o.EncryptionStatus, Hears: func() map[string]int64 { return m.coordinator.Hears() },
		OnChange: func(registry.Registry) { changed() }, OnLeader: func(bool) { changed() },
		Log: log.With().Str("component", "registry").Logger(),
	})
	if err != nil {
		return nil, err
	}
	m.membership = consensus.NewMembership(m.registry)
	m.requests = newRequests(m.membership.Waits)
	var compared sync.Once
	o.Protocol.Stamp = rand.Text()
	m.coordinator = coordinator.New(coordinator.Options{
		Name: o.Name, Address: o.Address(), Registry: m.registry, Membership: m.membership, Config: o.Protocol, Dial: o.Network.Dial, Reaches: o.Network.Reaches,
		Applied: func(r registry.Registry) {
			compared.Do(func() { o.logIgnoredFlags(r.Settings, log) })
			m.users.Set(r.Users)
			m.set(r.Settings)
		},
		Heard: m.requests.heard, Disk: m.disk.Err, Metrics: measures, Log: log.With().Str("component", "coordinator").Logger(),
	})
	m.serve(o, metrics)
	addPaths(m.port.Router, apiOptions{
		Coordinator: m.coordinator, Membership: m.membership, Raft: m.registry.Link(), Users: m.users, Requests: m.requests, Orders: orders.Index(),
	})
	orders.Route(m.port.Router, orders.Options{Registry: m.registry, Coordinator: m.coordinator, Membership: m.membership})
	if err := metrics.Register(coordinator.NewCollector(m.coordinator)); err != nil {
		return nil, errors.Join(fmt.Errorf("register metrics: %w", err), m.registry.Close())
	}
	started.Store(m.coordinator)
	return m, nil
}

// serve creates the port.
func (m *monitor) serve(o Options, metrics *prometheus.Registry) {
	m.measures = newClientMetrics(metrics, m.coordinator.Nodes)
	m.port = endpoint.New(endpoint.Options{
		Options: o.Options, Users: m.users, Metrics: metrics, Waits: m.requests.own,
		Reach: m.reach, MapNamed: m.coordinator.MapNamed, Observe: m.measures.observe,
		Cluster: func() string { return m.registry.State().Cluster }, Size: func() int64 {
			view, _ := m.coordinator.MapView(protocol.DefaultMapName) // without a map, its size is 0
			return view.Size.Bytes
		},
	})
	m.measures.gauges(metrics, m.port)
	m.set(o.Settings)
}

// reach adds to the options of a map's client what depends on the map.
func (m *monitor) reach(o *reroute.Options) error {
	id := o.Map
	name, ok := m.coordinator.MapName(id)
	if !ok {
		return problem.Errorf(problem.NotFound, "there is no map %d", id)
	}
	o.View = func() (reroute.View, <-chan struct{}) { return m.coordinator.View(id) }
	o.Log = o.Log.With().Str("map", name).Logger()
	o.Reopened = func(r reroute.Reopening) { m.coordinator.Reopened(id, r) }
	o.Resent = m.measures.resent
	return nil
}

// set applies the cluster's settings. It is called after each change of the registry, and ends the
// clients of dropped maps, too.
func (m *monitor) set(s protocol.Settings) {
	m.port.Maps.Keep(func(id protocol.MapID) bool {
		_, there := m.coordinator.MapName(id)
		return there
	})
	m.port.Maps.SetHold(time.Duration(s.Hold))
	m.port.Maps.SetSpread(s.Reads == protocol.ReadsSpread)
}

// newHook returns the hook that reports the coordinator's events.
func (m *monitor) newHook(o Options, dial secure.Dial, log zerolog.Logger) *hook.Hook {
	return hook.New(hook.Options{
		Command: o.Hook.Command, URL: o.Hook.URL, Secret: o.Hook.Secret,
		Latest: func() (string, []registry.HistoryEvent, <-chan struct{}) {
			_, history, changed := m.coordinator.Latest()
			return m.registry.State().Cluster, history, changed
		},
		Leads: m.registry.Leader, Dial: dial, Metrics: m.hooks, Log: log.With().Str("component", "hook").Logger(),
	})
}

// handOver transfers the leadership to another monitor, if this one leads.
func (m *monitor) handOver(ctx context.Context, log zerolog.Logger) {
	if err := m.registry.HandOver(ctx, ""); err != nil {
		log.Debug().Err(err).Msg("leadership not handed over")
	}
}

// learnNames resolves the host names of all nodes and monitors. So a failover does not wait for
// a resolver, and strangers do not keep them out.
func (m *monitor) learnNames(ctx context.Context, learn func(address string)) error {
	for {
		for _, n := range m.registry.State().Nodes {
			learn(n.Address)
		}
		for _, address := range m.membership.Addresses() {
			learn(address)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(namesEvery)):
		}
	}
}

// logHealth logs what the page says while the cluster is not well. A process that is missing after a
// start or a stop is no warning elsewhere, so it must become one here if it stays away.
func (m *monitor) logHealth(ctx context.Context, name string, log zerolog.Logger) error {
	var unwell daemon.Lasting
	for wake.Sleep(ctx, wake.Until(healthEvery)) == nil {
		if leader := m.registry.LeaderName(); leader != name && leader != "" {
			unwell.End() // the leader knows it best, and logs it
			continue
		}
		switch v := page.NewView(name, m.coordinator.Cluster(), page.Everything()); {
		case ctx.Err() != nil:
		case v.Health != page.Well:
			level := zerolog.WarnLevel
			if v.Health == page.Failure {
				level = zerolog.ErrorLevel // "failover refused" is an info if the primary has stopped, or was never heard
			}
			// The texts of problems have times in them, so only their number makes a new line.
			unwell.EventAt(&log, level, fmt.Sprint(v.Summary, len(v.Problems))).Str("summary", v.Summary).
				Strs("problems", v.Problems[:min(len(v.Problems), loggedProblems)]).Msg("the cluster is not well")
		case unwell.End():
			log.Info().Str("summary", v.Summary).Msg("the cluster is well")
		}
	}
	return nil
}
