// Package server runs a monitor. It connects the monitor's parts, and serves its HTTP paths:
//   - Package consensus replicates the registry among the monitors.
//   - Package coordinator runs the failover rules, which are in pkg/protocol/failover.
//   - Package orders carries out the orders of operators, and package hook reports failovers to other programs.
//   - Package endpoint serves the clients' requests, as it does in a node.
//
// Read server.go first: [Run] starts every part, with [Options]. paths.go lists the paths that only a monitor has.
package server

import (
	"cmp"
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

	"understudy.example/monitor/internal/admin"
	"understudy.example/monitor/internal/bucket"
	"understudy.example/monitor/internal/consensus"
	"understudy.example/monitor/internal/coordinator"
	"understudy.example/monitor/internal/hook"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/daemon/etcdapi"
	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// reserveBytes is the disk space that is kept for the registry's log. It is enough for hundreds of failovers.
const reserveBytes = 1 << 20

// resolveInterval is the time between two passes of resolveNames.
const resolveInterval = 2 * time.Second

const (
	// healthInterval is the time between two checks of the cluster's health, for the log.
	healthInterval = 5 * time.Second
	// maxLoggedProblems bounds the problems in one log line. Each of 1,000 maps can have one.
	maxLoggedProblems = 5
)

// Run runs a monitor until ctx ends, or returns why it cannot continue. If the data directory turns out to be an
// old copy, Run sets its log aside and starts again as a new monitor, which joins the others.
func Run(ctx context.Context, o Options) error {
	if err := o.Validate(); err != nil {
		return err
	}
	if o.Bucket.TestURL != "" {
		return testBucket(ctx, o)
	}
	if o.Bucket.KeyFile != "" { // Otherwise a wrong file could go unnoticed until a bucket is added.
		if err := bucket.CheckKeyFile(o.Bucket.KeyFile); err != nil {
			return fmt.Errorf("--bucket-key-file: %w", err)
		}
	}
	externalDial := o.Network.Dial // Secure replaces Dial by one that works only within the cluster.
	limited, flushLog := logs.Limit(o.Log.With().Str("monitor", o.Name).Logger())
	defer flushLog()
	o.Advertise, o.Log = o.advertised(), limited
	if err := o.Secure(access.Peer{Role: access.RoleMonitor, Name: o.Name}); err != nil {
		return err
	}
	o.LimitHeap()
	for {
		err := runOnce(ctx, o, externalDial)
		if !errors.Is(err, consensus.ErrLogRewound) {
			return err
		}
		if len(o.Peers) < 2 {
			return fmt.Errorf("%w: it must rejoin as a new monitor: list all monitors in --peers", err)
		}
		o.Log.Warn().Err(err).Msg("quarantining the Raft log and restarting as a new monitor")
		if err := consensus.Quarantine(o.Data); err != nil {
			return err
		}
	}
}

// runOnce opens the monitor's parts and runs their goroutines, until ctx ends or one of them fails. outside
// connects to programs that are no part of the cluster.
func runOnce(ctx context.Context, o Options, externalDial secure.Dial) (err error) {
	log := o.Log
	ln, err := o.Network.Listen(ctx, o.Listen)
	if err != nil {
		return err
	}
	buckets := o.newBucketClient(externalDial)
	defer buckets.Close()
	m, err := open(ctx, o, buckets)
	if err != nil {
		return errors.Join(err, ln.Close())
	}
	defer func() { err = errors.Join(err, m.store.Close()) }()
	log.Info().Str("address", o.Address()).Str("data", o.Data).Msg("monitor starting")

	g := daemon.NewGroup(ctx, log)
	g.Go("coordinator", m.coordinator.Run)
	m.endpoint.Start(g, ln)
	g.Go("membership", m.membership.Run)
	g.Go("requests", func(ctx context.Context) error { return m.requests.run(ctx, m.coordinator.History) })
	g.Go("names", func(ctx context.Context) error { return m.resolveNames(ctx, o.Network.Learn) })
	g.Go("health", func(ctx context.Context) error { return m.logHealth(ctx, o.Name, log) })
	g.Go("hook", m.newHook(o, externalDial, log).Run)
	g.Go("disk probe", func(ctx context.Context) error {
		return m.disk.Run(ctx, log, func() {
			// The status of the other monitors must name the cause at once.
			m.membership.Announce(ctx)
			m.transferLeadership(ctx, log)
		})
	})
	g.Go("leadership", func(ctx context.Context) error {
		// A monitor that stops hands the leadership over, so that the others need not wait for an election timeout.
		<-ctx.Done()
		m.store.Resign(context.WithoutCancel(ctx))
		return nil
	})
	g.Go("registry watch", func(ctx context.Context) error {
		select {
		case <-ctx.Done():
			return nil
		case <-m.store.Failed():
			return fmt.Errorf("registry failed: %w", m.store.Err())
		}
	})
	err = g.Wait()
	log.Info().Err(err).Msg("monitor stopped")
	return err
}

// monitor holds the parts of a running monitor.
type monitor struct {
	disk        *diskProbe
	store       *consensus.Store
	membership  *consensus.Membership
	coordinator *coordinator.Coordinator
	hookMetrics *hook.Metrics

	endpoint      *endpoint.Endpoint
	users         *access.Users
	clientMetrics *clientMetrics
	requests      *requestTally
}

// open opens the store, and creates and connects the other parts. The caller starts them, and must close m.store.
func open(ctx context.Context, o Options, buckets consensus.BucketClient) (*monitor, error) {
	log := o.Log
	metrics, err := o.Metrics("monitor")
	coordinatorMetrics, coordinatorErr := coordinator.NewMetrics(metrics)
	hookMetrics, hookErr := hook.NewMetrics(metrics, o.Hook.Command != "", o.Hook.URL != "")
	if err := errors.Join(err, coordinatorErr, hookErr); err != nil {
		return nil, fmt.Errorf("register metrics: %w", err)
	}
	reserve, err := disk.OpenReserve(disk.OS(), filepath.Join(o.Data, "reserve"), reserveBytes)
	if err != nil {
		return nil, err
	}
	probe := newDiskProbe(cmp.Or(o.ProbedFiles, disk.OS()), o.Data, reserve)
	m := &monitor{hookMetrics: hookMetrics, users: new(access.Users), disk: probe}
	// The store reports changes before the coordinator exists, which needs the store. These reports can be dropped,
	// because the coordinator reads the newest state when it starts.
	var started atomic.Pointer[coordinator.Coordinator]
	changed := func() {
		if c := started.Load(); c != nil {
			c.RegistryChanged()
		}
	}
	m.store, err = consensus.Open(ctx, consensus.Options{
		Name:          o.Name,
		Address:       o.Address(),
		MovedFrom:     o.MovedFrom,
		Dir:           o.Data,
		Reserve:       reserve,
		BeforeWrite:   o.BeforeLogWrite,
		AfterWrite:    m.disk.NoteWrite,
		Peers:         o.Peers,
		Settings:      o.Settings,
		Program:       o.Program,
		Dial:          o.Network.Dial,
		Bucket:        buckets,
		Encryption:    o.EncryptionStatus,
		DiskErr:       m.disk.Err,
		HeartbeatAges: func() map[string]int64 { return m.coordinator.HeartbeatAges() },
		Unreached:     func() map[string]protocol.Incarnation { return m.coordinator.Unreached() },
		OnChange:      func(registry.Registry) { changed() },
		OnLeader:      func(bool) { changed() },
		Log:           log.With().Str("component", "registry").Logger(),
	})
	if err != nil {
		return nil, err
	}
	if err := m.disk.watch(m.store); err != nil {
		return nil, errors.Join(err, m.store.Close())
	}
	m.membership = consensus.NewMembership(m.store)
	m.requests = newRequestTally(m.membership.PeerReports)
	var compared sync.Once
	o.Protocol.Generation = rand.Text() // See pkg/protocol/DESIGN.md, "An old copy of the registry".
	m.coordinator = coordinator.New(coordinator.Options{
		Name:       o.Name,
		Store:      m.store,
		Membership: m.membership,
		Config:     o.Protocol,
		Dial:       o.Network.Dial,
		Reaches:    o.Network.ReachesNode,
		OnRegistry: func(r registry.Registry) {
			compared.Do(func() { o.logIgnoredFlags(r.Settings, log) })
			m.users.Set(r.Users)
			m.applySettings(r.Settings)
		},
		OnHeartbeat: m.requests.addHeartbeat,
		DiskErr:     m.disk.Err,
		RaiseLevel:  m.membership.RaiseLevel,
		BeforeEvent: o.BeforeEvent,
		Metrics:     coordinatorMetrics,
		Log:         log.With().Str("component", "coordinator").Logger(),
	})
	m.newEndpoint(o, metrics)
	addRoutes(m.endpoint.Router, apiOptions{
		Coordinator: m.coordinator,
		Membership:  m.membership,
		Raft:        m.store.Link(),
		Users:       m.users,
		Requests:    m.requests,
		Admin:       admin.Index(),
	})
	admin.Route(m.endpoint.Router, admin.Options{
		Store: m.store, Coordinator: m.coordinator, Membership: m.membership, Users: m.users,
	})
	if err := metrics.Register(coordinator.NewCollector(m.coordinator)); err != nil {
		return nil, errors.Join(fmt.Errorf("register metrics: %w", err), m.store.Close())
	}
	started.Store(m.coordinator)
	return m, nil
}

// newEndpoint creates the endpoint that serves the clients' requests, and its metrics. It does not listen yet.
func (m *monitor) newEndpoint(o Options, metrics *prometheus.Registry) {
	m.clientMetrics = newClientMetrics(metrics, m.coordinator.Nodes)
	m.endpoint = endpoint.New(endpoint.Options{
		Options:         o.Options,
		Users:           m.users,
		Metrics:         metrics,
		Waits:           m.requests.local,
		ConfigureClient: m.configureReroute,
		NewEtcd:         etcdapi.ForEndpoint,
		MapNamed:        m.coordinator.MapNamed,
		MapName:         func(id protocol.MapID) string { return m.store.State().MapName(id) },
		RefreshMap:      m.membership.RefreshMap,
		Observe:         m.clientMetrics.observe,
		Cluster:         func() string { return m.store.State().Cluster },
		Size: func() int64 {
			status, _ := m.coordinator.MapStatus(protocol.DefaultMapName) // After an error the size is 0.
			return status.Size.Bytes
		},
	})
	m.clientMetrics.registerGauges(metrics, m.endpoint)
	m.applySettings(o.Settings)
}

// configureReroute completes the options of the reroute client for the map o.Map. That client learns the map's
// primary from the coordinator.
func (m *monitor) configureReroute(o *reroute.Options) error {
	id := o.Map
	name, ok := m.coordinator.MapName(id)
	if !ok {
		return m.coordinator.UnknownMapError(id)
	}
	o.Route = func() (reroute.Route, <-chan struct{}) { return m.coordinator.Route(id) }
	o.Log = o.Log.With().Str("map", name).Logger()
	o.Reopened = func(r reroute.Reopening) { m.coordinator.Reopened(id, r) }
	o.Resent = m.clientMetrics.resent
	return nil
}

// applySettings applies the cluster's settings to the endpoint, and closes the reroute clients of dropped maps. It
// is called after each change of the registry, with the coordinator's mutex held.
func (m *monitor) applySettings(s protocol.Settings) {
	m.endpoint.Maps.Retain(func(id protocol.MapID) bool {
		_, exists := m.coordinator.MapName(id)
		return exists
	})
	m.endpoint.Maps.SetRequestTimeout(time.Duration(s.Hold))
	m.endpoint.Maps.SetSpread(s.Reads == protocol.ReadsSpread)
	m.requests.heartbeatInterval.Store(int64(s.HeartbeatInterval))
}

// newHook returns the hook that reports the coordinator's events.
func (m *monitor) newHook(o Options, dial secure.Dial, log zerolog.Logger) *hook.Hook {
	return hook.New(hook.Options{
		Command: o.Hook.Command, URL: o.Hook.URL, Secret: o.Hook.Secret, Proxy: o.Hook.Proxy,
		Latest: func() (string, []registry.HistoryEvent, <-chan struct{}) {
			_, history, changed := m.coordinator.Latest()
			return m.store.State().Cluster, history, changed
		},
		IsLeader: m.store.IsLeader,
		Dial:     dial,
		Metrics:  m.hookMetrics,
		Log:      log.With().Str("component", "hook").Logger(),
	})
}

// transferLeadership transfers the leadership to another monitor, if this one leads.
func (m *monitor) transferLeadership(ctx context.Context, log zerolog.Logger) {
	if err := m.store.TransferLeadership(ctx, ""); err != nil {
		log.Debug().Err(err).Msg("failed to transfer leadership")
	}
}

// resolveNames resolves the host names of all nodes and monitors in advance, until ctx ends. So a failover does not
// wait for a resolver. The port also learns which addresses belong to the cluster, so that a flood of other
// connections does not keep them out.
func (m *monitor) resolveNames(ctx context.Context, learn func(address string)) error {
	for {
		for _, n := range m.store.State().Nodes {
			learn(n.Address)
		}
		for _, address := range m.membership.Addresses() {
			learn(address)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(resolveInterval)):
		}
	}
}

// logHealth logs the page's summary while the cluster is not well, until ctx ends. Other code does not warn of a
// process that is missing after a start or a stop, because that is normal for a while. This is the warning if it
// stays away.
func (m *monitor) logHealth(ctx context.Context, name string, log zerolog.Logger) error {
	var unhealthy daemon.FaultLog
	for wake.Sleep(ctx, wake.Until(healthInterval)) == nil {
		if leader := m.store.LeaderName(); leader != name && leader != "" {
			unhealthy.End() // The leader has the better view, and logs it.
			continue
		}
		status := m.coordinator.Cluster()
		switch v := uiserver.NewStatus(name, status, uiserver.AllPermissions()); {
		case ctx.Err() != nil: // The status of a stopped coordinator is empty.
		case needsAttention(status):
			level := zerolog.WarnLevel
			if v.Health == webui.Failure {
				// This may be the only error in the log. The rules log a refused failover as an info if the primary was
				// stopped, or has never sent a heartbeat.
				level = zerolog.ErrorLevel
			}
			// The texts of problems have times in them, so only their number makes a new line.
			unhealthy.EventAt(&log, level, fmt.Sprint(v.Summary, len(v.Problems))).Str("summary", v.Summary).
				Strs("problems", v.Problems[:min(len(v.Problems), maxLoggedProblems)]).Msg("cluster is unhealthy")
		case unhealthy.End():
			log.Info().Str("summary", v.Summary).Msg("cluster is healthy")
		}
	}
	return nil
}

// needsAttention reports whether a status has a finding that is worth a warning in the log. With a replication factor
// of 1, the operator has chosen to do without failover.
func needsAttention(c wire.Cluster) bool {
	unexpected := diagnose.Check(c, time.Now()).Filter(func(f diagnose.Finding) bool {
		return f.Code != diagnose.FailoverUnavailable || c.Settings.ReplicationFactor > 1
	})
	return unexpected.Worst() > diagnose.Info
}
