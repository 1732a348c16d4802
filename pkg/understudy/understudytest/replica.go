package understudytest

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/routing"
)

// replica serves one map, subject to the injected faults. During a fault it rejects requests instead of blocking, and
// package routing buffers and retries them as in a real cluster.
type replica struct {
	*Cluster
	id protocol.MapID
	// allowStale is set for HTTP and etcd clients, whose stale reads a real cluster serves from a standby while there
	// is no primary. The Go client queries only the primary.
	allowStale bool
}

func (c *Cluster) replica(id protocol.MapID) routing.LocalReplica { return replica{Cluster: c, id: id} }

// servingMapLocked returns the map, along with an error if it currently has no primary. If the map has been deleted, it
// returns nil and an error. The caller must hold mu.
func (r replica) servingMapLocked() (*namedMap, error) {
	m, err := r.mapByID(r.id)
	if err != nil {
		return nil, err
	}
	return m, r.faults.check()
}

// servingMap is like servingMapLocked, but acquires mu.
func (r replica) servingMap() (*namedMap, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.servingMapLocked()
}

// CheckServing implements [routing.LocalReplica].
func (r replica) CheckServing(context.Context) error {
	_, err := r.servingMap()
	return err
}

// Txn implements [kv.Service]. It holds mu so that no write is applied after Hang returns.
func (r replica) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	m, err := r.servingMapLocked()
	if err != nil {
		return nil, err
	}
	res, err := m.Txn(ctx, t)
	if err != nil {
		return nil, err
	}
	if t.Writes() {
		if err := r.afterWrite(ctx); err != nil {
			return nil, err
		}
	}
	return res, nil
}

// Range implements [kv.Service].
func (r replica) Range(ctx context.Context, q *kv.RangeRequest) (*kv.RangeResult, error) {
	m, err := r.servingMap()
	needsPrimary := !r.allowStale || (q.Consistency != kv.Stale && q.Consistency != kv.Session)
	if m == nil || (err != nil && needsPrimary) {
		return nil, err
	}
	if view, _ := m.State(); q.Consistency == kv.Session && q.MinRevision > view.Revision() {
		return nil, problem.RetryLater(problem.Overloaded,
			"the map has not reached revision %s yet: it is at %s", q.MinRevision, view.Revision())
	}
	return m.Range(ctx, q)
}

// Lease implements [kv.Service].
func (r replica) Lease(ctx context.Context, q *kv.LeaseRequest) (*kv.LeaseResult, error) {
	m, err := r.servingMap()
	if err != nil {
		return nil, err
	}
	return m.Lease(ctx, q)
}

// Watch implements [kv.Service].
func (r replica) Watch(ctx context.Context, q *kv.WatchRequest) (kv.Watcher, error) {
	m, err := r.servingMap()
	if err != nil {
		return nil, err
	}
	w, err := m.Watch(ctx, q)
	if err != nil {
		return nil, err
	}
	return watcher{w, r}, nil
}

// watcher wraps a map's watcher. While the map has no primary, it returns an error instead of a progress event so that
// clients detect the outage.
type watcher struct {
	kv.Watcher
	replica replica
}

// Next implements [kv.Watcher].
func (w watcher) Next(ctx context.Context, idleTimeout time.Duration) (kv.Event, error) {
	e, err := w.Watcher.Next(ctx, min(idleTimeout, time.Second)) // A real replica also checks once a second.
	if err == nil && len(e.Entries) == 0 {
		err = w.replica.CheckServing(ctx)
	}
	return e, err
}
