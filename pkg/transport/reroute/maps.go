package reroute

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// newClientTimeout is how long [Maps.CheckDirectRoute] waits for a route. A client that was just made for the question
// has none yet. Without the wait, the process that asks would turn to the next one.
const newClientTimeout = 100 * time.Millisecond

// Maps has a [Client] for each map. It makes and runs a client when the map is first used. [Maps.Run] must be running.
// The methods may be called concurrently.
type Maps struct {
	newClient func(protocol.MapID) (*Client, error)
	// clients is copied on write, with mu held. So requests find their client without a lock.
	clients        atomic.Pointer[map[protocol.MapID]*Client]
	probesInFlight atomic.Int64 // shared by all clients

	mu      sync.Mutex      // guards the fields below
	ctx     context.Context // the parent of the contexts in which the clients run
	cancel  context.CancelFunc
	running sync.WaitGroup
	stops   map[protocol.MapID]context.CancelFunc // each ends the Run of one client
	timeout time.Duration                         // for new clients
	spread  bool                                  // for new clients
	drained bool                                  // no more clients are made
}

// NewMaps returns a Maps without clients. newClient makes the client of a map, or returns an error if there is no such
// map. It is called with a lock held, and must not call the Maps.
func NewMaps(newClient func(protocol.MapID) (*Client, error)) *Maps {
	m := &Maps{newClient: newClient, stops: map[protocol.MapID]context.CancelFunc{}}
	m.clients.Store(&map[protocol.MapID]*Client{})
	m.ctx, m.cancel = context.WithCancel(context.Background())
	return m
}

// Run waits until ctx ends. Then it drains and stops all clients, and waits for them. It always returns nil.
func (m *Maps) Run(ctx context.Context) error {
	<-ctx.Done()
	m.Drain()
	m.cancel()
	m.running.Wait()
	return nil
}

// Of returns the client of a map, and makes it if necessary. That fails if there is no such map, and after Drain.
func (m *Maps) Of(id protocol.MapID) (*Client, error) {
	if c := m.All()[id]; c != nil {
		return c, nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	all := m.All()
	switch {
	case all[id] != nil:
		return all[id], nil
	case m.drained:
		return nil, problem.RetryLater(problem.NoPrimary, "this process is stopping")
	}
	c, err := m.newClient(id)
	if err != nil {
		return nil, err
	}
	c.probesInFlight = &m.probesInFlight
	c.SetRequestTimeout(m.timeout)
	c.SetSpread(m.spread)
	ctx, stop := context.WithCancel(m.ctx)
	m.stops[id] = stop
	m.running.Go(func() { _ = c.Run(ctx) }) // Run always returns nil.
	next := maps.Clone(all)
	next[id] = c
	m.clients.Store(&next)
	return c, nil
}

// All returns the clients that exist now. The result must not be modified.
func (m *Maps) All() map[protocol.MapID]*Client { return *m.clients.Load() }

// Route returns what this process knows about a map. The view is empty if [Maps.Of] fails.
func (m *Maps) Route(id protocol.MapID) *Route {
	c, err := m.Of(id)
	if err != nil {
		return new(Route)
	}
	return c.Route()
}

// Retain stops the clients of dropped maps, which are those for which exists returns false. Their held requests fail.
// exists is called with a lock held, and must not call the Maps.
func (m *Maps) Retain(exists func(protocol.MapID) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	next := maps.Clone(m.All())
	for id, c := range next {
		if !exists(id) {
			c.drain(protocol.MapDropped())
			m.stops[id]()
			delete(m.stops, id)
			delete(next, id)
		}
	}
	m.clients.Store(&next)
}

// SetRequestTimeout is [Client.SetRequestTimeout] for all present and future clients.
func (m *Maps) SetRequestTimeout(timeout time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.timeout = timeout
	for _, c := range m.All() {
		c.SetRequestTimeout(timeout)
	}
}

// SetSpread is [Client.SetSpread] for all present and future clients.
func (m *Maps) SetSpread(on bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.spread = on
	for _, c := range m.All() {
		c.SetSpread(on)
	}
}

// Drain is [Client.Drain] for all clients. No more clients are made afterwards.
func (m *Maps) Drain() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.drained = true
	for _, c := range m.All() {
		c.Drain()
	}
}

// Service returns a [kv.Service] that passes each request to the client of its map.
func (m *Maps) Service() kv.Service {
	return kv.ByMap(func(id protocol.MapID) (kv.Service, error) { return m.Of(id) })
}

// Forwarder is [Client.Forwarder] for all maps.
func (m *Maps) Forwarder() kv.Service {
	return kv.ByMap(func(id protocol.MapID) (kv.Service, error) {
		c, err := m.Of(id)
		if err != nil {
			return nil, err
		}
		return c.Forwarder(), nil
	})
}

// CheckDirectRoute is [Client.CheckDirectRoute] for a map. If the map has no route, it first waits up to 100 ms for one.
func (m *Maps) CheckDirectRoute(ctx context.Context, id protocol.MapID) error {
	c, err := m.Of(id)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, newClientTimeout)
	defer cancel()
	_, _ = c.awaitRoute(ctx, 0) // If this fails, so does the check below.
	return c.CheckDirectRoute()
}

// Range is [Replicas.Range] for the map that r names.
func (m *Maps) Range(ctx context.Context, from string, r *kv.RangeRequest) (*kv.RangeResult, error) {
	c, err := m.Of(r.Map)
	if err != nil {
		return nil, err
	}
	return c.Replicas.Range(ctx, from, r)
}
