package reroute

import (
	"context"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Maps has a [Client] for each map, made when the map is first asked for. Run must be
// running. Its methods may be called at the same time.
type Maps struct {
	open      func(protocol.MapID) (*Client, error)
	clients   atomic.Pointer[map[protocol.MapID]*Client] // replaced, never changed, with mu held
	searching atomic.Int64                               // see the field of [Client]

	mu      sync.Mutex // guards the fields below
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
	ends    map[protocol.MapID]context.CancelFunc // of the clients
	hold    time.Duration
	spread  bool
	drained bool
}

// NewMaps returns the clients of all maps. open makes one, or returns an error if there is no
// such map. It must not call the Maps.
func NewMaps(open func(protocol.MapID) (*Client, error)) *Maps {
	m := &Maps{open: open, ends: map[protocol.MapID]context.CancelFunc{}}
	m.clients.Store(&map[protocol.MapID]*Client{})
	m.ctx, m.cancel = context.WithCancel(context.Background())
	return m
}

// Run ends everything when ctx does.
func (m *Maps) Run(ctx context.Context) error {
	<-ctx.Done()
	m.Drain()
	m.cancel()
	m.running.Wait()
	return nil
}

// Of returns the client of a map.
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
	c, err := m.open(id)
	if err != nil {
		return nil, err
	}
	c.searching = &m.searching
	c.SetHold(m.hold)
	c.SetSpread(m.spread)
	ctx, end := context.WithCancel(m.ctx)
	m.ends[id] = end
	m.running.Go(func() { _ = c.Run(ctx) }) // it has no error
	next := maps.Clone(all)
	next[id] = c
	m.clients.Store(&next)
	return c, nil
}

// All returns the clients that were made. The result must not be changed.
func (m *Maps) All() map[protocol.MapID]*Client { return *m.clients.Load() }

// View returns what this process knows of a map; nothing if there is none.
func (m *Maps) View(id protocol.MapID) *View {
	c, err := m.Of(id)
	if err != nil {
		return new(View)
	}
	return c.View()
}

// errDropped is why requests end that waited for the primary of a dropped map.
var errDropped = errors.New("the map was dropped")

// Keep ends the clients of the maps for which there is false: they were dropped.
func (m *Maps) Keep(there func(protocol.MapID) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	next := maps.Clone(m.All())
	for id, c := range next {
		if !there(id) {
			c.drain(errDropped)
			m.ends[id]()
			delete(m.ends, id)
			delete(next, id)
		}
	}
	m.clients.Store(&next)
}

// Closed reports whether no primary of a map is known to serve. It is false before the map's
// client is made.
func (m *Maps) Closed(id protocol.MapID) bool {
	c := m.All()[id]
	return c != nil && !c.Open()
}

// SetHold changes how long requests are held, for all maps.
func (m *Maps) SetHold(hold time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.hold = hold
	for _, c := range m.All() {
		c.SetHold(hold)
	}
}

// SetSpread is [Client.SetSpread] for all maps.
func (m *Maps) SetSpread(on bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.spread = on
	for _, c := range m.All() {
		c.SetSpread(on)
	}
}

// Drain ends the wait of all requests for a primary, and lets none wait from now on.
func (m *Maps) Drain() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.drained = true
	for _, c := range m.All() {
		c.Drain()
	}
}

// Service returns a [kv.Service] for all maps.
func (m *Maps) Service() kv.Service {
	return kv.ByMap(func(id protocol.MapID) (kv.Service, error) { return m.Of(id) })
}

// Once returns a service for requests that another process has passed on: see [Client.Once].
func (m *Maps) Once() kv.Service {
	return kv.ByMap(func(id protocol.MapID) (kv.Service, error) {
		c, err := m.Of(id)
		if err != nil {
			return nil, err
		}
		return c.Once(), nil
	})
}

// newClientWait is how long another process waits for a client that was just made to find the
// primary. Otherwise it would turn to the next process first.
const newClientWait = 100 * time.Millisecond

// Reached returns an error unless requests of others can be passed on to a map's primary.
func (m *Maps) Reached(ctx context.Context, id protocol.MapID) error {
	c, err := m.Of(id)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, newClientWait)
	defer cancel()
	_, _ = c.await(ctx, 0) // Reached says what is wrong
	return c.Reached()
}

// Range reads the copy of a replica: see [Replicas.Range].
func (m *Maps) Range(ctx context.Context, from string, r *kv.RangeRequest) (*kv.RangeResult, error) {
	c, err := m.Of(r.Map)
	if err != nil {
		return nil, err
	}
	return c.Replicas.Range(ctx, from, r)
}
