package rpc

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
)

// Per-client limits on the calls and bytes in flight on the shared connections to one process.
const (
	maxMemberCalls = MaxInFlight / 8
	maxMemberBytes = MaxBytesInFlight / 8
)

// errPoolFull indicates that a call was not sent on the shared connections and must use its client's private ones.
var errPoolFull = errors.New("shared connections are at capacity")

// Pool shares connections among the per-map clients of a process. Without it, a failover of hundreds of maps would open
// hundreds of connections to each new primary, and every map would keep redialing the dead one.
//
// Sharing must not let one map block the others. A connection carries a bounded number of calls and bytes, and the
// calls of a stuck map never complete, so waiting for capacity on a shared connection would let that map stall all
// maps. A call therefore never waits there, and instead falls back to its client's private connections in two cases:
//
//   - The client already uses an eighth of a connection's call or byte limit in the pool.
//   - The shared connection has been filled by many clients together.
//
// On a private connection, a call waits only for calls of the same map. Connections are dialed on demand, so most
// clients never open a private one. The two kinds are indistinguishable to the server, so every release supports both.
//
// All clients of a pool must have the same options, except for Address, Map and Forward, because the shared connections
// to an address use the first client's options. The zero value is ready to use and safe for concurrent use. Calls do
// not acquire the pool's mutex.
type Pool struct {
	// IsMonitor marks all calls of the pool's clients for [IsFromMonitor]. It must not change after the first use.
	IsMonitor bool

	mu   sync.Mutex            // guards sets and their member counts
	sets map[string]*sharedSet // by address
}

// sharedSet holds the pool's connections to one process. It is closed when its last member leaves.
type sharedSet struct {
	*connSet
	members int
}

// poolMember tracks one client's use of a sharedSet.
type poolMember struct {
	set   *sharedSet
	leave func()       // leaves the set; idempotent
	calls atomic.Int64 // number of callers in roundTrip
	bytes atomic.Int64 // total size of those calls
}

// join adds a client to the set for o.Address, creating the set if necessary.
func (p *Pool) join(o ClientOptions) *poolMember {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.sets == nil {
		p.sets = map[string]*sharedSet{}
	}
	set := p.sets[o.Address]
	if set == nil {
		set = &sharedSet{connSet: newConnSet(o)}
		p.sets[o.Address] = set
	}
	set.members++
	return &poolMember{set: set, leave: sync.OnceFunc(func() { p.leave(set) })}
}

// leave removes a member from set. If it was the last, leave closes the set and waits for its goroutines to exit.
func (p *Pool) leave(set *sharedSet) {
	p.mu.Lock()
	set.members--
	last := set.members == 0
	if last {
		delete(p.sets, set.options.Address)
	}
	p.mu.Unlock()
	if last {
		set.close()
	}
}

// roundTrip is [connSet.roundTrip] on the shared connections. Because they outlive the client, the call is also
// canceled when clientClosed is closed. If the error wraps errPoolFull, nothing was sent.
func (p *poolMember) roundTrip(ctx context.Context, spec callSpec, clientClosed <-chan struct{}) error {
	calls := p.calls.Add(1)
	bytes := p.bytes.Add(int64(spec.size))
	defer p.calls.Add(-1)
	defer p.bytes.Add(-int64(spec.size))
	if calls > maxMemberCalls || bytes > maxMemberBytes {
		return errPoolFull
	}
	spec.clientClosed = clientClosed
	return p.set.roundTrip(ctx, &spec)
}
