package server

import (
	"cmp"
	"context"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// own is this node's replica of a map, if it has one. It implements [reroute.Own].
type own struct {
	node *node
	id   protocol.MapID
}

// Copy implements [statusSource].
func (n *node) Copy(id protocol.MapID) kv.Service { return own{n, id} }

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

// isLoneFollower reports whether this is a follower that has reached no monitor since its start. It
// answers stale reads from what it has: all other machines may be gone.
func (n *node) isLoneFollower() bool {
	refusal := n.refusal.Load()
	return n.opts.Follower && n.known.Load() == nil && (refusal == nil || refusal.Code != problem.Forbidden)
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
