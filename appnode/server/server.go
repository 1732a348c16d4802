package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
)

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

// reach adds to the options of a map's client what depends on the map.
func (n *node) reach(o *reroute.Options) error {
	id := o.Map
	if err := n.known.missing(id); err != nil && (!n.isLoneFollower() || n.maps.Get(id) == nil) {
		return err
	}
	o.View = func() (reroute.View, <-chan struct{}) { return n.view(id) }
	o.Log = o.Log.With().Str("map", n.known.mapName(id)).Logger()
	return nil
}

// defaultSize returns the memory of the default map; 0 if it is not here.
func (n *node) defaultSize() int64 {
	for _, m := range n.Status().Maps {
		if m.Map == protocol.DefaultMap {
			return m.Bytes
		}
	}
	return 0
}
