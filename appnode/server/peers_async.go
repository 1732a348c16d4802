package server

import (
	"context"
	"sync"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// A passive asynchronous standby and the other nodes neither poll nor probe each other. Infrequent polling would be a
// poor compromise: it would detect failures late, and its cost would still grow with the number of nodes.
//
// Instead, the standby and a primary infer each other's liveness from their existing replication stream. The standby
// and other nodes do not observe each other at all, and a request that needs the other's heartbeat fetches it on
// demand.
//
// Polling resumes while no monitor is responsive, because the node then builds the cluster status itself and has no
// time to open connections over a high-latency link.

const (
	// unpolledTimeout replaces peerTimeout for a peer that is not polled. The peer may be remote, and a request over a
	// new TLS connection takes four round trips.
	unpolledTimeout = 1500 * time.Millisecond
	// passiveResolveInterval is how often a passive asynchronous standby calls [peerWatcher.resolveNames], which
	// retries failed lookups.
	passiveResolveInterval = time.Minute
)

// isPassive reports whether the latest assignment lists node u as a passive asynchronous standby.
func (p *peerWatcher) isPassive(u protocol.UUID) bool { return p.registry.Load().IsPassive(u) }

// isPollSuspended reports whether polling of node u is currently suspended.
func (p *peerWatcher) isPollSuspended(u protocol.UUID) bool {
	return (p.isPassive(u) || p.isPassive(p.registry.self.UUID)) && p.monitors.responsive.Load() > 0
}

// fetchTimeout returns how long a status request waits for node u's heartbeat.
func (p *peerWatcher) fetchTimeout(u protocol.UUID) time.Duration {
	if p.isPollSuspended(u) {
		return unpolledTimeout
	}
	return peerTimeout
}

// setUnpolled records the nodes skipped in a round. ctx bounds the requests made by [peerWatcher.fetchUnpolled].
func (p *peerWatcher) setUnpolled(ctx context.Context, nodes []wire.NodeInfo) {
	unpolled := map[protocol.UUID]func() (*wire.Heartbeat, error){}
	for _, info := range nodes {
		unpolled[info.UUID] = sync.OnceValues(func() (*wire.Heartbeat, error) {
			return requestHeartbeat(ctx, p.client, info.Address, wire.PathProbe, unpolledTimeout)
		})
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.unpolled = unpolled
}

// fetchUnpolled returns node u's heartbeat, or nil if u is polled or unresponsive. Callers within one round share a
// request. The caller must not modify the result.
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

// withAsyncStandbys adds the asynchronous standbys' stream activity on replicas to states. An asynchronous standby is
// considered up for [protocol.AsyncStandbyTimeout] after its last message, as is a primary observed only through its
// stream.
func (p *peerWatcher) withAsyncStandbys(states []peerState, replicas []*replica.Replica) []peerState {
	a := p.registry.Load()
	if a == nil {
		return states
	}
	config := findConfig(a, protocol.DefaultMap) // All maps list the same asynchronous standbys.
	if len(config.AsyncStandbys) == 0 {
		return states
	}
	for _, r := range replicas {
		for u, lastSeen := range r.AsyncLastContacts() {
			states = withStream(states, u, lastSeen, p.registry.node)
		}
	}
	for i := range states {
		s := &states[i]
		unpolled := p.isPollSuspended(s.info.UUID)
		switch {
		case (unpolled || config.IsAsync(s.info.UUID)) && time.Since(s.lastSeen) <= protocol.AsyncStandbyTimeout:
			s.failure = ""
		case unpolled:
			s.failure = "no message on its replication stream for " + protocol.AsyncStandbyTimeout.String()
		}
	}
	return states
}
