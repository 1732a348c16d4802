// Package server runs a node: the process that keeps copies of maps in one data directory. It connects the
// replicas, which are in package replica, with the monitors, the other nodes and the clients.
//
// [Run] is the entry point, and [Options] are its settings. Read server.go first: it has the type node and
// lists its goroutines. Each other file has one part of the node:
//
//   - assignment.go receives the registry's state, caches it, and passes it on.
//   - copies.go opens, runs and closes the replicas. release.go deletes copies that are no longer needed.
//   - heartbeat.go reports to the monitors, whose addresses are in monitors.go. heartbeat_async.go says which
//     heartbeats a follower leaves out.
//   - proposals.go sends the primaries' requests to change an in-sync set.
//   - peers.go watches the other nodes. peers_async.go says what differs for a passive follower.
//   - memory.go has the limits for the maps, of this node and of the others.
//   - disk.go probes the disk, stores the stamp, and scrubs the small files.
//   - requests.go connects the requests of clients with the replicas.
//   - paths.go and handlers_status.go have the HTTP paths that a node adds to those of package endpoint.
//   - cluster.go and backup.go answer for the status and for a backup, also while no monitor does.
//   - refresh.go gets a new assignment before the node answers that a map does not exist.
//   - handover.go hands the node's roles over before it stops.
//   - virtual.go connects the node with package vip.
package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/appnode/internal/replica"
	"understudy.example/appnode/internal/vip"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/daemon/etcdapi"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// dataGoneInterval is how often a node whose data is gone checks whether it may exit.
const dataGoneInterval = 100 * time.Millisecond

// node is a running node with one data directory.
//
// A node does not choose its roles. It reports its state to the monitors, receives the registry's state in
// return, and passes the configuration of each map to the replica of that map. [Run] starts these goroutines
// besides those of the port, and the first error of one of them stops all:
//
//	replicas         replicaManager.Run         opens, runs and deletes the copies of maps
//	spares           node.confirmStrays      asks primaries whether a copy here may be deleted
//	heartbeats       node.sendHeartbeats     reports to each monitor, and applies the answers
//	proposer         node.sendProposals      sends requests to change an in-sync set
//	peers            peerWatcher.Run         polls the other nodes
//	memory           node.trackMemoryLimits  learns and stores the limits of the other nodes
//	members          node.pushToMembers      sends the registry's state to members that do not follow
//	disk probe       node.probeDisk          detects a stalled or failed disk, or a deleted data directory
//	scrubber         node.scrubFiles         verifies and rewrites the small files of the data directory
//	virtual address  vip.Holder.Run          takes and releases the virtual address, if there is one
//	end              node.stopAfterHandOver  hands the roles over, and then stops the others
//
// One loop for all this would be simpler, but each task can wait for a disk or for a dead machine. A heartbeat
// that waited behind such a task would make the monitors replace a healthy node. For the same reason there is no
// lock for the whole node. The pointers to its parts are set before the goroutines start, and each part has its
// own mutex or belongs to one goroutine. The registry's state and the set of copies are immutable values behind
// atomic pointers, so a request reads them without a lock.
//
// Changes spread by wake-ups that carry no data (package wake). A goroutine that wakes reads the present state,
// so it does not matter if several wake-ups become one.
//
// ARCHITECTURE.md shows the node among the other processes, and docs/internals.md lists all goroutines.
type node struct {
	opts      Options
	log       zerolog.Logger
	started   time.Time
	dir       *datadir.Dir
	diskProbe *disk.Probe
	endpoint  *endpoint.Endpoint // serves clients, monitors and other nodes
	client    *http.Client       // for requests to monitors and other nodes
	// statusClient asks a monitor for the status, always on a new connection. A promoted standby may need a new
	// connection to a monitor before it can serve. Over an old connection, a monitor that accepts no new ones would still
	// answer, and predict a takeover that could never end.
	statusClient *http.Client

	replicas  *replicaManager
	siblings  *replica.Siblings // what all replicas here share
	monitors  *monitorList
	peers     *peerWatcher
	proposals proposalQueue
	vip       *vip.Holder // nil without a virtual address

	// registryMu serializes [node.cacheAssignment], which replaces the next five fields. Readers do not take it.
	registryMu sync.Mutex
	registry   registryCache
	users      *access.Users
	generation atomic.Pointer[protocol.Generation] // the newest stamp of the registry that this node has seen
	usedLevel  atomic.Uint32                       // the highest feature level that this node has seen in an assignment
	promotion  atomic.Pointer[protocol.MapConfig]  // see [node.recordPromotion]
	// registryFiles belongs to the goroutine [node.sendHeartbeats].
	registryFiles *registryFiles

	heartbeatCache heartbeatCache
	refreshes      refreshes
	// responsiveMonitors counts the monitors that answered the last heartbeat.
	responsiveMonitors atomic.Int32
	// notifiedMonitors counts the monitors that have answered a heartbeat which said that this node is stopping.
	notifiedMonitors atomic.Int32
	// rejection is the monitors' last refusal of a heartbeat. It is nil again once the leader accepts one.
	rejection atomic.Pointer[problem.Error]

	// stopping is true while this node hands over its roles before it exits.
	stopping atomic.Bool
	// dataGone is true once the data directory was found deleted, renamed or replaced.
	dataGone atomic.Bool
	// corruptFile is why a small file of the data directory is being repaired, or nil.
	corruptFile atomic.Pointer[error]

	// routeChanged signals that [node.route] may return something new for a map.
	routeChanged wake.Signal
	// servingChanged wakes [node.pushToMembers], because this node may have become a serving primary.
	servingChanged wake.Notifier

	latencies latencyHistogram // of the requests that the replicas here have answered
	waits     *tally.Counter   // failed and slow requests
}

// Run runs a node until ctx ends, or returns why the node cannot start or continue. After the end of ctx the
// node first hands over its roles, for up to [Options.HandOff]. Run returns when its goroutines have ended and
// the data directory is unlocked.
func Run(ctx context.Context, o Options) (err error) {
	if err := o.Validate(); err != nil {
		return err
	}
	dir, err := datadir.Open(o.Files, o.Data, rand.Reader)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, dir.Close()) }()
	limited, flushLog := logs.Limit(o.Log.With().Str("node", o.Name).Logger())
	defer flushLog()
	o.Log = limited
	holder, err := o.openVIP()
	if err != nil {
		return err
	}
	if err := o.Secure(access.Peer{Role: access.RoleNode, Name: o.Name, UUID: dir.UUID(), Incarnation: dir.Incarnation()}); err != nil {
		return err
	}
	n := newNode(o, dir)
	n.vip = holder
	log := n.log
	log.Info().Str("uuid", string(dir.UUID())).Stringer("boot", dir.Incarnation()).
		Str("address", o.Address()).Str("data", o.Data).Msg("node starting")
	o.LimitHeap()
	storedLimits := n.loadMemoryLimits()

	if err := n.open(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, n.replicas.Close()) }()
	ln, err := o.Network.Listen(ctx, o.Listen)
	if err != nil {
		return err
	}

	// The goroutines must outlive ctx, because the hand-over needs them.
	g := daemon.NewGroup(context.WithoutCancel(ctx), log)
	g.Go("end", n.stopAfterHandOver(ctx, g))
	n.endpoint.Start(g, ln)
	g.Go("replicas", n.replicas.Run)
	g.Go("spares", n.confirmStrays)
	g.Go("heartbeats", n.sendHeartbeats)
	g.Go("proposer", n.sendProposals)
	g.Go("peers", n.peers.Run)
	g.Go("memory", func(ctx context.Context) error { return n.trackMemoryLimits(ctx, storedLimits) })
	g.Go("members", n.pushToMembers)
	g.Go("disk probe", n.probeDisk)
	g.Go("scrubber", n.scrubFiles)
	if holder != nil {
		g.Go("virtual address", func(ctx context.Context) error { return holder.Run(ctx, vipNode{n}) })
	}
	err = g.Wait()
	n.client.CloseIdleConnections()
	log.Info().Err(err).Msg("node stopped")
	return err
}

// newNode returns a node with what its last run stored of the registry's state. It has no copies and no port
// until [node.open].
func newNode(o Options, dir *datadir.Dir) *node {
	n := &node{
		opts:    o,
		log:     o.Log,
		started: time.Now(),
		dir:     dir,
		client: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext:           o.Network.Dial,
			DisableCompression:    true,
			MaxIdleConnsPerHost:   maxProposalRequests,
			IdleConnTimeout:       time.Minute,
			ResponseHeaderTimeout: web.ForwardTimeout,
		})},
		statusClient: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext:        o.Network.Dial,
			DisableCompression: true,
			DisableKeepAlives:  true,
		})},
		siblings:       replica.NewSiblings(o.memoryLimits()),
		proposals:      newProposalQueue(),
		users:          new(access.Users),
		servingChanged: wake.NewNotifier(),
		waits:          tally.NewCounter(),
	}
	n.registry.self = wire.NodeInfo{Name: o.Name, UUID: dir.UUID(), Address: o.Address()}
	var users protocol.Users
	n.registryFiles, users = loadRegistryFiles(dir, o.Log)
	n.monitors = newMonitorList(o.Monitors, n.registryFiles.monitors)
	n.users.Set(users)
	n.openDiskProbe()
	n.usedLevel.Store(uint32(n.registryFiles.level))
	n.peers = newPeerWatcher(&n.registry, n.monitors, o.Network, n.client, &n.responsiveMonitors)
	return n
}

// open opens the journals, and creates the replicas and the port. It does not start them.
func (n *node) open() error {
	metrics, err := n.opts.Metrics("appnode")
	replicaMetrics, replicaErr := replica.NewMetrics(metrics)
	if err := errors.Join(err, replicaErr, metrics.Register(newStatusCollector(n))); err != nil {
		return fmt.Errorf("register metrics: %w", err)
	}
	n.replicas, err = openReplicas(replicaManagerOptions{
		Dir:          n.dir,
		Files:        n.opts.Files,
		NoSync:       !n.opts.Fsync,
		SegmentBytes: n.opts.SegmentBytes,
		Profile:      n.opts.Profile,
		Changed:      n.statusChanged,
		Log:          n.log,
		Replica: replica.Options{
			Name:          n.opts.Name,
			Cluster:       n.dir.Cluster,
			Me:            protocol.ReplicaIncarnation{UUID: n.dir.UUID(), Incarnation: n.dir.Incarnation()},
			Epochs:        n.dir,
			Config:        n.opts.Protocol,
			MaxBytes:      n.opts.MaxBytes,
			SnapshotBytes: n.opts.SnapshotBytes,
			ScrubInterval: n.opts.ScrubInterval,
			Async:         n.opts.Async,
			Dial:          n.opts.Network.Dial,
			Address:       n.registry.addressOf,
			IncarnationAt: n.peers.incarnationAt,
			NameOf:        n.registry.nameOf,
			Propose:       n.proposals.add,
			Changed:       n.statusChanged,
			Siblings:      n.siblings,
			Metrics:       replicaMetrics,
			Log:           n.log.With().Str("component", "replica").Logger(),
		},
	})
	if err != nil {
		return err
	}
	n.createEndpoint(metrics)
	return nil
}

// createEndpoint creates the port with all its paths. Package endpoint provides the client API, which is the same at
// every process and in every role.
func (n *node) createEndpoint(metrics *prometheus.Registry) {
	n.endpoint = endpoint.New(endpoint.Options{
		Options:         n.opts.Options,
		Users:           n.users,
		Metrics:         metrics,
		Waits:           n.waits,
		ConfigureClient: n.configureReroute,
		LocalReplica:    func(id protocol.MapID) reroute.LocalReplica { return localService{n, id} },
		NewEtcd:         etcdapi.ForEndpoint,
		MapNamed:        n.mapNamed,
		MapName:         n.registry.mapName,
		RefreshMap:      func(ctx context.Context, _ string) error { return n.refreshAssignment(ctx) },
		Size:            n.defaultMapSize,
		Cluster:         n.dir.Cluster,
	})
	addStatusRoutes(n.endpoint.Router, n.users, n)
	nodeAPI{n}.addRoutes()
}

// statusChanged is called when the status of a replica or the set of copies has changed. It wakes the goroutines
// that depend on them, so that a failover does not wait for the next interval of any of them.
func (n *node) statusChanged() {
	n.heartbeatNow()
	n.routeChanged.Send()
	n.servingChanged.Notify()
}

// replicaOf returns this node's replica of a map. The error has the code [problem.NotPrimary] if there is no copy
// here, or if its journal is corrupt.
func (n *node) replicaOf(id protocol.MapID) (*replica.Replica, error) {
	switch c := n.replicas.Get(id); {
	case c == nil:
		return nil, problem.Errorf(problem.NotPrimary, "%s has no replica of map %s", n.opts.Name, n.registry.mapName(id))
	case c.Replica == nil:
		return nil, problem.Errorf(problem.NotPrimary, "the journal of %s for map %s is corrupt: %s",
			n.opts.Name, c.Name, c.Corrupt)
	default:
		return c.Replica, nil
	}
}

// stopAfterDataLoss handles a data directory that was deleted, renamed or replaced while the node runs. The next
// start would not find what is written now, so all replicas stop taking writes.
//
// The node does not exit at once, because its memory may have the last copy of a map. That copy can still be read,
// and other nodes can load it. When no in-sync set contains this node any more, the function returns err, which
// stops the node. Its next start copies the maps from the others.
func (n *node) stopAfterDataLoss(ctx context.Context, err error) error {
	n.log.Error().Err(err).Msg("data directory is gone: rejecting writes, and stopping once other nodes have the data")
	n.dataGone.Store(true)
	n.stopping.Store(true)
	n.heartbeatNow()
	for {
		needed := false
		for _, r := range n.replicas.Replicas() {
			r.MarkGone()
			needed = needed || r.MapConfig().IsInSync(n.dir.UUID())
		}
		if !needed {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(dataGoneInterval)):
		}
	}
}
