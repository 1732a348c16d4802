package server

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/wire"
)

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

// view returns what this node knows of a map, and a channel that is closed when it may know more.
func (n *node) view(id protocol.MapID) (reroute.View, <-chan struct{}) {
	changed, rec := n.news.Next(), n.known.record(id) // in this order, so that no change is missed
	if h := n.maps.Get(id); h != nil && h.Replica != nil {
		if own := h.Replica.Record(); own.Version > rec.Version { // the primary's stream may have brought a newer one
			rec = own
		}
	}
	monitors, _ := n.monitors.all()
	v := reroute.ViewOf(n.dir.Cluster(), rec, n.known.withSelf(), monitors)
	for _, u := range slices.Concat(rec.InSync, rec.Members) {
		i := slices.IndexFunc(v.Nodes, func(i wire.NodeInfo) bool { return i.UUID == u })
		if i < 0 || u == rec.Primary.UUID {
			continue
		}
		if v.Standby.Name == "" || u == n.dir.UUID() && rec.IsInSync(u) { // nothing is nearer than this node
			v.Standby = reroute.Target{Name: v.Nodes[i].Name, Address: v.Nodes[i].Address, Epoch: rec.Epoch}
		}
	}
	if why := n.refusal.Load(); why != nil && why.Code == problem.Forbidden {
		v.Refused = why.Detail // it was removed, and gets no newer configuration
	}
	return v, changed
}

// mapNamed returns the id of a map.
func (n *node) mapNamed(name string) (protocol.MapID, error) {
	if n.isLoneFollower() {
		for _, h := range n.maps.All() {
			if h.Name == name {
				return h.ID, nil
			}
		}
	}
	return n.known.mapNamed(name)
}

// isLoneFollower reports whether this is a follower that has reached no monitor since its start. It
// answers stale reads from what it has: all other machines may be gone.
func (n *node) isLoneFollower() bool {
	refusal := n.refusal.Load()
	return n.opts.Follower && n.known.Load() == nil && (refusal == nil || refusal.Code != problem.Forbidden)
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

// own is this node's replica of a map, if it has one. It implements [reroute.Own].
type own struct {
	node *node
	id   protocol.MapID
}

// replica returns the replica, or why there is none.
func (o own) replica() (*replica.Replica, error) {
	r, err := o.node.replicaOf(o.id)
	if err != nil {
		return nil, cmp.Or(o.node.known.missing(o.id), err)
	}
	return r, nil
}

// Serves implements [reroute.Own].
func (o own) Serves(ctx context.Context) error {
	r, err := o.replica()
	if err != nil {
		return err
	}
	return r.Serves(ctx)
}

// Range implements [kv.Service]. A spare has no copy, and that of a removed node is old, so the
// reroute client asks the primary then. Linearizable reads are confirmed by the primary anyway.
// A read that names this node gets any copy: a spare may keep the last one.
func (o own) Range(ctx context.Context, q *kv.RangeRequest) (*kv.RangeResult, error) {
	r, err := o.replica()
	if err != nil {
		return nil, err
	}
	named := q.Node == o.node.opts.Name && r.HasData()
	if q.Level != kv.Linearizable && !named && !o.isValid(r) {
		return nil, problem.Errorf(problem.NotPrimary, "%s has no valid copy of the data: it is not a member of the map", o.node.opts.Name)
	}
	began := time.Now()
	result, err := r.Range(ctx, q)
	if q.Node == "" || (named && q.At == 0) { // else it is a further page, or [kv.Uncounted]
		o.node.count(began, err)
	}
	return result, err
}

// isValid reports whether a copy may answer reads that the primary does not confirm.
func (o own) isValid(r *replica.Replica) bool {
	wanted := o.node.known.record(o.id).WantsCopy(o.node.dir.UUID())
	if o.node.opts.Follower {
		return r.HasData() && (wanted || o.node.isLoneFollower()) // its first load may take hours
	}
	return wanted
}

// Txn implements [kv.Service].
func (o own) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	r, err := o.replica()
	if err != nil {
		return nil, err
	}
	began := time.Now()
	result, err := r.Txn(ctx, t)
	if len(t.If)+len(t.Then)+len(t.Else) > 0 { // an empty one is a standby's question, whose read counts there
		o.node.count(began, err)
	}
	return result, err
}

// Lease implements [kv.Service].
func (o own) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	own, err := o.replica()
	if err != nil {
		return nil, err
	}
	began := time.Now()
	result, err := own.Lease(ctx, r)
	o.node.count(began, err)
	return result, err
}

// Watch implements [kv.Service].
func (o own) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	r, err := o.replica()
	if err != nil {
		return nil, err
	}
	return r.Watch(ctx, w)
}

// latencies counts requests for the status. It is safe for concurrent use.
type latencies [len(wire.Latencies{})]atomic.Uint64

// count counts a request that a replica answers now. After an error it may be sent again, so its
// sender counts it if it fails.
func (n *node) count(began time.Time, err error) {
	if err == nil {
		took := time.Since(began)
		n.requests[wire.LatencyOf(took)].Add(1)
		n.waits.Add(0, took)
	}
}

func (l *latencies) read() (out wire.Latencies) {
	for i := range l {
		out[i] = l[i].Load()
	}
	return out
}
