package rpc

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
)

// What the calls of one client may take of the pool's connections to a process.
const (
	shareCalls = MaxInFlight / 8
	shareBytes = MaxHeld / 8
)

// errNoRoom tells that a call was not sent on the pool's connections, and needs those of its client.
var errNoRoom = errors.New("the common connections have no room for the call")

// Pool lets the clients of a process use the same connections to another process. There is a client
// for each map. Without a pool, a failover of hundreds of maps makes hundreds of connections to each new
// primary, and each map dials the dead one again and again.
//
// A connection carries a bounded number of calls and bytes, and the calls of a stuck map do not end. So
// a call never waits for room on a connection of the pool. It goes on the connections of its own
// client if that client has used up its share, or if many clients together have filled the connection.
// There it waits only for calls of its own map. Most clients never dial connections of their own.
//
// The other side cannot tell the two kinds of connections apart, so any release serves both.
//
// The clients of a pool must have the same options, except for Address, Map and Forward. The zero value
// is ready for use.
type Pool struct {
	mu    sync.Mutex             // guards links, and their counts of clients
	links map[string]*pooledLink // by address
}

// pooledLink lasts as long as it has clients.
type pooledLink struct {
	*link
	clients int
}

// share is one client's use of a pooled link.
type share struct {
	link  *pooledLink
	leave func()       // may be called more than once
	calls atomic.Int64 // whose callers wait
	bytes atomic.Int64 // of those calls
}

// join adds a client to the link to o.Address.
func (p *Pool) join(o ClientOptions) *share {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.links == nil {
		p.links = map[string]*pooledLink{}
	}
	l := p.links[o.Address]
	if l == nil {
		l = &pooledLink{link: newLink(o)}
		p.links[o.Address] = l
	}
	l.clients++
	return &share{link: l, leave: sync.OnceFunc(func() { p.leave(l) })}
}

// leave takes a client from a link, and closes the link after the last one.
func (p *Pool) leave(l *pooledLink) {
	p.mu.Lock()
	l.clients--
	last := l.clients == 0
	if last {
		delete(p.links, l.options.Address)
	}
	p.mu.Unlock()
	if last {
		l.close()
	}
}

// carry is [Client.do] on the pool's connections. The call ends when left is closed. If the error
// wraps errNoRoom, nothing was sent.
func (s *share) carry(ctx context.Context, q call, left <-chan struct{}) (reply, error) {
	calls, bytes := s.calls.Add(1), s.bytes.Add(int64(q.size))
	defer s.calls.Add(-1)
	defer s.bytes.Add(-int64(q.size))
	if calls > shareCalls || bytes > shareBytes {
		return reply{}, errNoRoom
	}
	q.left = left
	return s.link.carry(ctx, &q)
}
