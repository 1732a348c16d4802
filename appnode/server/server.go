// Package server runs a node: a locked data directory with the replicas of its maps, the
// heartbeats to the monitors, and the HTTP interface. paths.go has the paths that it adds to those
// of package endpoint.
package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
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
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// node is a running node with one data directory. All fields but the atomic ones are set before
// its goroutines start.
type node struct {
	opts   Options
	log    zerolog.Logger
	dir    *datadir.Dir
	maps   *heldMaps // the replicas of this node
	client *http.Client

	known   known // the registry's newest state; replaced with knowing held
	knowing sync.Mutex
	probe   *disk.Probe
	started time.Time
	// stopping is true while this node hands over its role before it exits.
	stopping atomic.Bool
	// gone is true once the data directory was found deleted, renamed or replaced.
	gone atomic.Bool
	// answering is the number of monitors that answered the last heartbeat.
	answering atomic.Int32
	informed  atomic.Int32                  // monitors that have heard that this node stops
	refusal   atomic.Pointer[problem.Error] // the monitors' last refusal; nil: the leader has accepted this node since
	monitors  *monitors
	users     *access.Users
	stamp     atomic.Pointer[protocol.Stamp] // the newest one of the registry; replaced with knowing held
	saved     *saved                         // only sendHeartbeats uses it
	encoded   encodedHeartbeat
	siblings  *replica.Siblings
	news      wake.Signal // there may be a newer [node.view] of a map
	requests  latencies   // that the replicas here have answered
	waits     *tally.Counter
	port      *endpoint.Endpoint

	peers     *peers
	proposals proposals
	serving   wake.Bell // this node may have become a serving primary

	virtual   *vip.Holder                        // nil without a virtual address
	promotion atomic.Pointer[protocol.MapConfig] // see notePromotion
}

// Run runs a node until ctx ends, or returns why it cannot continue.
func Run(ctx context.Context, o Options) (err error) {
	if err := o.Validate(); err != nil {
		return err
	}
	dir, err := datadir.Open(o.Files, o.Data, rand.Reader)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, dir.Close()) }()
	o.Log = o.Log.With().Str("node", o.Name).Logger()
	address, err := o.openVirtual()
	if err != nil {
		return err
	}
	if err := o.Secure(access.Peer{Role: access.RoleNode, Name: o.Name, UUID: dir.UUID(), Boot: dir.Boot()}); err != nil {
		return err
	}
	n := newNode(o, dir)
	n.virtual = address
	log := n.log
	log.Info().Str("uuid", string(dir.UUID())).Stringer("boot", dir.Boot()).Str("address", o.Address()).Str("data", o.Data).Msg("node starting")

	if err := n.open(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, n.maps.Close()) }()
	ln, err := o.Network.Listen(ctx, o.Listen)
	if err != nil {
		return err
	}
	g := daemon.NewGroup(context.WithoutCancel(ctx), log)
	g.Go("end", n.handOver(ctx, g))
	n.port.Start(g, ln)
	g.Go("replicas", n.maps.Run)
	g.Go("spares", n.confirmSpares)
	g.Go("heartbeats", n.sendHeartbeats)
	g.Go("proposer", n.sendProposals)
	g.Go("peers", n.peers.Run)
	g.Go("members", n.informMembers)
	g.Go("disk probe", n.probeDisk)
	if address != nil {
		g.Go("virtual address", func(ctx context.Context) error { return address.Run(ctx, holding{n}) })
	}
	err = g.Wait()
	n.client.CloseIdleConnections()
	log.Info().Err(err).Msg("node stopped")
	return err
}

func newNode(o Options, dir *datadir.Dir) *node {
	n := &node{
		opts: o, dir: dir, started: time.Now(), waits: tally.NewCounter(), users: new(access.Users),
		log: o.Log,
		client: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext: o.Network.Dial, DisableCompression: true, MaxIdleConnsPerHost: proposing, IdleConnTimeout: time.Minute,
			ResponseHeaderTimeout: web.ForwardTimeout,
		})},
		probe:     disk.NewProbe(o.Files, filepath.Join(o.Data, "probe")),
		proposals: newProposals(),
		siblings:  replica.NewSiblings(o.HistoryBytes),
		serving:   wake.NewBell(),
	}
	n.known.self = wire.NodeInfo{Name: o.Name, UUID: dir.UUID(), Address: o.Address()}
	var users protocol.Users
	n.saved, users = readSaved(dir, o.Log)
	n.monitors = newMonitors(o.Monitors, n.saved.monitors)
	n.users.Set(users)
	n.stamp.Store(new(n.saved.stamp))
	n.peers = newPeers(&n.known, n.monitors, o.Network, n.client)
	return n
}

// open opens the journals, and creates the replicas and the HTTP interface.
func (n *node) open() error {
	reg, err := n.opts.Metrics("appnode")
	measures, replicaErr := replica.NewMetrics(reg)
	if err := errors.Join(err, replicaErr, reg.Register(newStatusCollector(n))); err != nil {
		return fmt.Errorf("register metrics: %w", err)
	}
	n.maps, err = openMaps(mapsOptions{
		Dir: n.dir, Files: n.opts.Files, NoSync: !n.opts.Fsync, SegmentBytes: n.opts.SegmentBytes,
		Profile: n.opts.Profile, Changed: n.changed, Log: n.log,
		Replica: replica.Options{
			Name: n.opts.Name, Cluster: n.dir.Cluster, Me: protocol.ReplicaBoot{UUID: n.dir.UUID(), Boot: n.dir.Boot()},
			Epochs: n.dir, Config: n.opts.Protocol, MaxBytes: n.opts.MaxBytes, SnapshotBytes: n.opts.SnapshotBytes, Follower: n.opts.Follower,
			Dial: n.opts.Network.Dial, Address: n.known.addressOf, BootAt: n.peers.bootAt, NameOf: n.known.nameOf,
			Propose: n.proposals.add, Changed: n.changed, Siblings: n.siblings, Metrics: measures, Log: n.log.With().Str("component", "replica").Logger(),
		},
	})
	if err != nil {
		return err
	}
	n.serve(reg)
	return nil
}

// serve creates the port. Its client API is the same at every process and in every role.
func (n *node) serve(metrics *prometheus.Registry) {
	n.port = endpoint.New(endpoint.Options{
		Options: n.opts.Options, Users: n.users, Metrics: metrics, Waits: n.waits,
		Reach: n.reach, Own: func(id protocol.MapID) reroute.Own { return own{n, id} }, MapNamed: n.mapNamed,
		Size: n.defaultSize, Cluster: n.dir.Cluster,
	})
	addStatusPaths(n.port.Router, n.users, n)
	api{n}.route()
}

// changed sends the replica's new status to monitors and members at once.
func (n *node) changed() {
	n.heartbeatNow()
	n.news.Send()
	n.serving.Ring()
}

// replicaOf returns this node's replica of a map, or why it has none.
func (n *node) replicaOf(id protocol.MapID) (*replica.Replica, error) {
	switch h := n.maps.Get(id); {
	case h == nil:
		return nil, problem.Errorf(problem.NotPrimary, "%s holds no copy of map %s", n.opts.Name, n.known.mapName(id))
	case h.Replica == nil:
		return nil, problem.Errorf(problem.NotPrimary, "the journal of %s for map %s is corrupt: %s", n.opts.Name, h.Name, h.Corrupt)
	default:
		return h.Replica, nil
	}
}

// probeEvery is the interval of the disk probe.
const probeEvery = time.Second

// goneCheck is how often a node whose data is gone checks whether it may end.
const goneCheck = 100 * time.Millisecond

// probeDisk writes a small file in every interval, to detect a stalled disk even if there are
// no writes. It runs apart from the heartbeats, so that they never wait for the disk.
func (n *node) probeDisk(ctx context.Context) error {
	for said := ""; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(probeEvery)):
		}
		err := n.probe.Write([]byte(time.Now().UTC().Format(time.RFC3339Nano)+"\n"), n.maps.CheckPlace)
		if errors.Is(err, disk.ErrGone) {
			return n.giveUp(ctx, err)
		}
		if text := fmt.Sprint(err); text != said { // repeated errors are logged once
			said = text
			if err != nil {
				n.log.Warn().Err(err).Msg("disk probe failed")
			}
		}
		for _, r := range n.maps.Replicas() {
			r.CheckRoom()
		}
		if err := n.dir.Reserve().Fill(); err != nil && !disk.IsFull(err) {
			n.log.Warn().Err(err).Msg("cannot keep disk space in reserve")
		}
	}
}

// giveUp ends this node with err once others have its maps, so that its next start can copy them.
// Until then it takes no writes. If it has the last copy, that is in memory only, and can still be
// read.
func (n *node) giveUp(ctx context.Context, err error) error {
	n.log.Error().Err(err).Msg("the data is gone: taking no more writes, and stopping once others have it")
	n.gone.Store(true)
	n.stopping.Store(true)
	n.heartbeatNow()
	for {
		needed := false
		for _, r := range n.maps.Replicas() {
			r.Gone()
			needed = needed || r.Record().IsInSync(n.dir.UUID())
		}
		if !needed {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(goneCheck)):
		}
	}
}
