package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/monitor/internal/consensus"
	"understudy.example/monitor/internal/coordinator"
	"understudy.example/monitor/internal/hook"
	"understudy.example/monitor/internal/orders"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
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

// reserveBytes is the disk reserve of the registry: enough for hundreds of failovers.
const reserveBytes = 1 << 20

// namesEvery is how often the addresses of new nodes are resolved.
const namesEvery = 2 * time.Second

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

// handOver transfers the leadership to another monitor, if this one leads.
func (m *monitor) handOver(ctx context.Context, log zerolog.Logger) {
	if err := m.registry.HandOver(ctx, ""); err != nil {
		log.Debug().Err(err).Msg("leadership not handed over")
	}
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

// logIgnoredFlags logs the given flags that have no effect, because the cluster has other
// settings.
func (o Options) logIgnoredFlags(cluster protocol.Settings, log zerolog.Logger) {
	for _, d := range o.Settings.Differences(cluster) {
		if slices.Contains(o.Given, d[0]) {
			log.Warn().Str("flag", "-"+d[0]).Str("value", d[1]).Str("cluster", d[2]).
				Msg("a flag has no effect, because the cluster has its own value: change it with client -set")
		}
	}
}
