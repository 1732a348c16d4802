package routing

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

// newClientTimeout is how long [Maps.CheckDirectRoute] waits for a route. A client created on demand has none yet, and
// without the wait the requesting process would move on to the next one.
const newClientTimeout = 100 * time.Millisecond

// Maps manages one [Client] per map, created and started on first use. [Maps.Run] must be running. It is safe for
// concurrent use.
type Maps struct {
	newClient func(protocol.MapID) (*Client, error)
	// clients is copy-on-write under mu, so lookups need no lock.
	clients        atomic.Pointer[map[protocol.MapID]*Client]
	probesInFlight atomic.Int64 // shared by all clients

	mu      sync.Mutex      // guards the fields below
	ctx     context.Context // parent context of all clients
	cancel  context.CancelFunc
	running sync.WaitGroup
	stops   map[protocol.MapID]context.CancelFunc // each stops one client's Run
	timeout time.Duration                         // for new clients
	spread  bool                                  // for new clients
	drained bool                                  // no new clients are created
}

// NewMaps returns an empty Maps. newClient creates the client for a map, or returns an error if the map does not exist.
// It is called with a lock held and must not call back into Maps.
func NewMaps(newClient func(protocol.MapID) (*Client, error)) *Maps {
	m := &Maps{newClient: newClient, stops: map[protocol.MapID]context.CancelFunc{}}
	m.clients.Store(&map[protocol.MapID]*Client{})
	m.ctx, m.cancel = context.WithCancel(context.Background())
	return m
}

// Run blocks until ctx is done, then drains and stops all clients and waits for them. It always returns nil.
func (m *Maps) Run(ctx context.Context) error {
	<-ctx.Done()
	m.Drain()
	m.cancel()
	m.running.Wait()
	return nil
}

// Client returns the client for a map, creating it if necessary. Creation fails if the map does not exist, or after Drain.
func (m *Maps) Client(id protocol.MapID) (*Client, error) {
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

// All returns the current clients. The caller must not modify the result.
func (m *Maps) All() map[protocol.MapID]*Client { return *m.clients.Load() }

// Route returns this process's view of a map's topology. It is empty if [Maps.Client] fails.
func (m *Maps) Route(id protocol.MapID) *Route {
	c, err := m.Client(id)
	if err != nil {
		return new(Route)
	}
	return c.Route()
}

// Retain stops the clients of deleted maps, for which exists returns false, and fails their buffered requests. exists
// is called with a lock held and must not call back into Maps.
func (m *Maps) Retain(exists func(protocol.MapID) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	next := maps.Clone(m.All())
	for id, c := range next {
		if !exists(id) {
			c.drain(protocol.MapDroppedError())
			m.stops[id]()
			delete(m.stops, id)
			delete(next, id)
		}
	}
	m.clients.Store(&next)
}

// SetRequestTimeout applies [Client.SetRequestTimeout] to all current and future clients.
func (m *Maps) SetRequestTimeout(timeout time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.timeout = timeout
	for _, c := range m.All() {
		c.SetRequestTimeout(timeout)
	}
}

// SetSpread applies [Client.SetSpread] to all current and future clients.
func (m *Maps) SetSpread(on bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.spread = on
	for _, c := range m.All() {
		c.SetSpread(on)
	}
}

// Drain calls [Client.Drain] on all clients and prevents new ones from being created.
func (m *Maps) Drain() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.drained = true
	for _, c := range m.All() {
		c.Drain()
	}
}

// Service returns a [kv.Service] that dispatches each request to its map's client.
func (m *Maps) Service() kv.Service {
	return kv.ByMap(func(id protocol.MapID) (kv.Service, error) { return m.Client(id) })
}

// Forwarder is [Client.Forwarder] for all maps.
func (m *Maps) Forwarder() kv.Service {
	return kv.ByMap(func(id protocol.MapID) (kv.Service, error) {
		c, err := m.Client(id)
		if err != nil {
			return nil, err
		}
		return c.Forwarder(), nil
	})
}

// CheckDirectRoute is [Client.CheckDirectRoute] for a map. If the map has no route, it first waits up to 100 ms for
// one.
func (m *Maps) CheckDirectRoute(ctx context.Context, id protocol.MapID) error {
	c, err := m.Client(id)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, newClientTimeout)
	defer cancel()
	_, _ = c.awaitRoute(ctx, 0) // If this fails, so does the check below.
	return c.CheckDirectRoute()
}

// Range calls [Replicas.Range] for r.Map.
func (m *Maps) Range(ctx context.Context, from string, r *kv.RangeRequest) (*kv.RangeResult, error) {
	c, err := m.Client(r.Map)
	if err != nil {
		return nil, err
	}
	return c.Replicas.Range(ctx, from, r)
}
