package server

import (
	"context"
	"sync"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// A passive follower and the other nodes do not poll each other, and do not check each other on new connections. Rare
// polls would not do: they would notice a failure late, and their cost would still grow with the number of nodes.
//
// So a follower and a primary see each other by their stream, which exists anyway. A follower and any other node have
// no view of each other. A request that needs the other node's heartbeat fetches it then.
//
// The polls go on while no monitor answers. The node then makes the status itself, and has no time to open connections
// over a long link for that.

const (
	// unpolledTimeout replaces peerTimeout for a node that is not polled. It may be far away, and a new encrypted
	// connection and a request take four round trips.
	unpolledTimeout = 1500 * time.Millisecond
	// passiveResolveInterval is how often a passive follower calls [peerWatcher.resolveNames]. Each call repeats the
	// lookups that have failed.
	passiveResolveInterval = time.Minute
)

// isPassive reports whether the node u is a passive follower, by the newest assignment.
func (p *peerWatcher) isPassive(u protocol.UUID) bool { return p.registry.Load().IsPassive(u) }

// skipsPolls reports whether this node does not poll the node u now.
func (p *peerWatcher) skipsPolls(u protocol.UUID) bool {
	return (p.isPassive(u) || p.isPassive(p.registry.self.UUID)) && p.responsiveMonitors.Load() > 0
}

// fetchTimeout returns how long a request for the status waits for the heartbeat of the node u.
func (p *peerWatcher) fetchTimeout(u protocol.UUID) time.Duration {
	if p.skipsPolls(u) {
		return unpolledTimeout
	}
	return peerTimeout
}

// setUnpolled stores the nodes that a round leaves out. The requests of [peerWatcher.fetchUnpolled] end with ctx.
func (p *peerWatcher) setUnpolled(ctx context.Context, nodes []wire.NodeInfo) {
	unpolled := map[protocol.UUID]func() (*wire.Heartbeat, error){}
	for _, info := range nodes {
		unpolled[info.UUID] = sync.OnceValues(func() (*wire.Heartbeat, error) {
			return p.fetch(ctx, info.Address, wire.PathProbe, unpolledTimeout)
		})
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.unpolled = unpolled
}

// fetchUnpolled returns the heartbeat of the node u, or nil if that node is polled or does not answer. The callers of one
// round share a request. The result must not be modified.
func (p *peerWatcher) fetchUnpolled(u protocol.UUID) *wire.Heartbeat {
	p.mu.Lock()
	fetch := p.unpolled[u]
	p.mu.Unlock()
	if fetch == nil {
		return nil
	}
	if hb, err := fetch(); err == nil && hb.UUID == u {
		return hb
	}
	return nil
}

// withAsyncStandbys adds to states what the streams of these replicas show about followers. A follower counts as up for
// [protocol.AsyncStandbyTimeout] after it was heard, and so does a primary that this node hears only on its stream.
func (p *peerWatcher) withAsyncStandbys(states []peerState, replicas []*replica.Replica) []peerState {
	a := p.registry.Load()
	if a == nil {
		return states
	}
	config := configOf(a, protocol.DefaultMap) // All maps list the same followers.
	if len(config.AsyncStandbys) == 0 {
		return states
	}
	for _, r := range replicas {
		for u, seen := range r.AsyncLastContacts() {
			states = withStream(states, u, seen, p.registry.node)
		}
	}
	for i := range states {
		s := &states[i]
		unpolled := p.skipsPolls(s.info.UUID)
		switch {
		case (unpolled || config.IsAsync(s.info.UUID)) && time.Since(s.lastSeen) <= protocol.AsyncStandbyTimeout:
			s.failure = ""
		case unpolled:
			s.failure = "no message on its replication stream for " + protocol.AsyncStandbyTimeout.String()
		}
	}
	return states
}
