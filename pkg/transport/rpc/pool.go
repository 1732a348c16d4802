package rpc

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
)

// One client may have at most so many calls, and bytes of calls, on the pool's connections to a process.
const (
	maxMemberCalls = MaxInFlight / 8
	maxMemberBytes = MaxBytesInFlight / 8
)

// errPoolFull means that a call was not sent on the pool's connections, and must use the private ones of its client.
var errPoolFull = errors.New("shared connections are at capacity")

// Pool lets the clients of a process share their connections to other processes. There is a client for each map.
// Without a pool, a failover of hundreds of maps would make hundreds of connections to each new primary, and each map
// would dial the dead primary again and again.
//
// Sharing must not let one map block the others. A connection takes a bounded number of calls and bytes, and the calls
// of a stuck map do not end. If calls waited for capacity on a shared connection, one stuck map would stop all maps.
// So a call never waits for capacity there. It uses the private connections of its client instead, in two cases:
//
//   - Its client has an eighth of a connection's calls or bytes in the pool already.
//   - Many clients together have filled the shared connection.
//
// On a private connection a call waits only for calls of its own map. Connections are dialed on demand, so most clients
// never have a private one. A server cannot tell the two kinds apart, so every release serves both.
//
// The clients of a pool must have the same options, except for Address, Map and Forward: the shared connections to an
// address use the options of the first client. The zero value is ready for use, also by concurrent goroutines. A
// call does not take the pool's mutex.
type Pool struct {
	mu   sync.Mutex            // guards sets, and their counts of members
	sets map[string]*sharedSet // by address
}

// sharedSet is the pool's connections to one process. It is closed when its last member leaves.
type sharedSet struct {
	*connSet
	members int
}

// poolMember is one client's use of a sharedSet.
type poolMember struct {
	set   *sharedSet
	leave func()       // ends the membership; may be called more than once
	calls atomic.Int64 // counts the calls whose callers are in roundTrip
	bytes atomic.Int64 // of those calls
}

// join makes a client a member of the set for o.Address, which it creates if necessary.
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

// leave removes a member from a set. After the last one it closes the set, and waits for the set's goroutines.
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

// roundTrip is [connSet.roundTrip] on the shared connections. They outlive the client, so the call also ends when
// clientClosed is closed. If the error wraps errPoolFull, nothing was sent.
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
