package coordinator

import (
	"context"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/protocol/failover"
)

// askPeers asks the other monitors whether they receive heartbeats of a suspected node.
func (c *Coordinator) askPeers(ctx context.Context, node string) {
	ctx, cancel := context.WithTimeout(ctx, pushDeadline)
	defer cancel()
	c.opts.Membership.AskHears(ctx, func(peer string, ago map[string]time.Duration) {
		if heard, ok := ago[node]; ok {
			c.notify(func(now time.Time) { c.monitor.PeerHears(peer, node, heard, now) })
		}
	})
}

// yield records the reason in the history, then transfers the leadership to another monitor.
func (c *Coordinator) yield(ctx context.Context, e failover.Effect) {
	c.propose(ctx, e)
	if err := c.opts.Registry.HandOver(ctx, e.Peer); err != nil {
		c.log.Warn().Err(err).Str("to", e.Peer).Msg("leadership not handed over")
	}
}

// maxAsked bounds the nodes that are asked in one second. With encryption, each question takes
// about a millisecond of a processor, and heartbeats must not wait for that.
const maxAsked = 100

// askNodes asks the nodes on new connections, in turn if there are more than maxAsked. Only the
// leader decides by the answers. c.mu is held.
func (c *Coordinator) askNodes(time.Time) {
	if !c.leads || c.opts.Reaches == nil || len(c.reg.Nodes) == 0 {
		return
	}
	names := slices.Sorted(maps.Keys(c.reg.Nodes))
	next, _ := slices.BinarySearch(names, c.askNext)
	for range min(maxAsked, len(names)) {
		name := names[next%len(names)]
		address := c.reg.Nodes[name].Address
		c.work.Go(func() {
			answered := c.opts.Reaches(c.ctx, address)
			c.notify(func(now time.Time) { c.monitor.Reached(name, answered, now) })
		})
		next++
	}
	c.askNext = names[next%len(names)]
}
