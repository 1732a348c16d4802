package understudy

import (
	"context"
	"sync/atomic"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// loginMap is the [kv.Service] for the map named in a login file. Requests need the map's ID, but [Open] must not block
// to look it up. The first request therefore does, and every request is then readdressed to that map's own client.
type loginMap struct {
	name       string
	defaultMap *Client                // performs the lookup
	lookupSlot chan struct{}          // held during a lookup, so that concurrent requests do not each open a connection
	target     atomic.Pointer[Client] // nil until a lookup has succeeded, and then constant
}

// lookupError is a failed lookup of a login file's map. Its no_such_map must not mark the map as deleted, because a later
// lookup may already have found it.
type lookupError struct{ error }

// Unwrap returns the error of [Client.Map].
func (e lookupError) Unwrap() error { return e.error }

// newLoginMapClient returns a client for the named map without contacting the cluster.
func newLoginMapClient(defaultMap *Client, name string) *Client {
	m := &loginMap{name: name, defaultMap: defaultMap, lookupSlot: make(chan struct{}, 1)}
	return &Client{clusterClient: defaultMap.clusterClient, id: protocol.NoMapID, service: m, loginMap: m}
}

// resolved returns the client that has the ID and router of c's map, or nil if the map has not been looked up yet.
func (c *Client) resolved() *Client {
	if c.loginMap == nil {
		return c
	}
	return c.loginMap.target.Load()
}

// resolve returns the map's client, and looks it up if necessary. Failures are not cached.
func (m *loginMap) resolve(ctx context.Context) (*Client, error) {
	if target := m.target.Load(); target != nil {
		return target, nil
	}

	ctx, cancel := context.WithTimeout(ctx, m.defaultMap.requestTimeout())
	defer cancel()
	select {
	case m.lookupSlot <- struct{}{}:
		defer func() { <-m.lookupSlot }()
	case <-ctx.Done():
		return nil, problem.Errorf(problem.NoPrimary, "the lookup of map %s did not complete", m.name)
	}
	if target := m.target.Load(); target != nil {
		return target, nil
	}

	target, err := m.defaultMap.Map(ctx, m.name)
	if err != nil {
		return nil, lookupError{err}
	}
	m.target.Store(target)
	return target, nil
}

// Range implements [kv.Service].
func (m *loginMap) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	target, err := m.resolve(ctx)
	if err != nil {
		return nil, err
	}
	r.Map = target.id
	return target.service.Range(ctx, r)
}

// Txn implements [kv.Service].
func (m *loginMap) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	target, err := m.resolve(ctx)
	if err != nil {
		return nil, err
	}
	t.Map = target.id
	return target.service.Txn(ctx, t)
}

// Watch implements [kv.Service].
func (m *loginMap) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	target, err := m.resolve(ctx)
	if err != nil {
		return nil, err
	}
	w.Map = target.id
	return target.service.Watch(ctx, w)
}

// Lease implements [kv.Service].
func (m *loginMap) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	target, err := m.resolve(ctx)
	if err != nil {
		return nil, err
	}
	r.Map = target.id
	return target.service.Lease(ctx, r)
}
