package server

import (
	"context"
	"slices"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/daemon"
)

// handOffCheck is how often a stopping node checks whether it may exit.
const handOffCheck = 2 * time.Millisecond

// These bound the wait until the monitors have heard that this node stops. That can take two round
// trips, because a heartbeat may be under way, and a follower is far away.
const (
	announceWithin         = 100 * time.Millisecond
	followerAnnounceWithin = time.Second
)

// handOver hands over this node's role when ctx ends, and then stops the other goroutines.
func (n *node) handOver(ctx context.Context, g *daemon.Group) func(context.Context) error {
	return func(ending context.Context) error {
		select {
		case <-ending.Done():
		case <-ctx.Done():
			n.leave(ending)
			n.virtual.Leave() // its open requests need the rest of the node
			g.Stop()
		}
		return nil
	}
}

// leave announces to the monitors that this node is stopping, and waits until no in-sync set
// contains it. A primary is replaced by a standby first. So clients need not wait for a
// failover. The wait is bounded, and skipped if no monitor answers.
func (n *node) leave(ctx context.Context) {
	began := time.Now()
	if n.opts.HandOff == 0 {
		return
	}
	needed := !n.mayExit(began)
	n.stopping.Store(true)
	n.heartbeatNow()
	within := announceWithin
	if n.opts.Follower {
		within = followerAnnounceWithin
	}
	// A monitor that does not know of the stop warns of a crash.
	for n.informed.Load() < n.answering.Load() && time.Since(began) < within && ctx.Err() == nil {
		time.Sleep(handOffCheck)
	}
	if !needed && n.mayExit(began) {
		return
	}
	n.log.Info().Msg("stopping: handing over first")
	ticker := time.NewTicker(handOffCheck)
	defer ticker.Stop()
	for !n.mayExit(began) {
		switch waited := time.Since(began); {
		case n.answering.Load() == 0:
			n.log.Info().Msg("stopping without a hand-over: no monitor answers")
			return
		case waited >= n.opts.HandOff && !n.shares():
			n.log.Info().Dur("waited_ms", waited).Msg("stopping without a hand-over: no other node is in sync")
			return
		case waited >= n.opts.HandOff:
			n.log.Warn().Dur("waited_ms", waited).Msg("stopping without a hand-over: it took too long")
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
	n.log.Info().Dur("took_ms", time.Since(began)).Msg("handed over")
}

// shares returns true if a map has this node and another one in sync. The last node of a cluster that
// is stopped has none.
func (n *node) shares() bool {
	return slices.ContainsFunc(n.maps.Replicas(), func(r *replica.Replica) bool {
		inSync := r.Record().InSync
		return len(inSync) > 1 && slices.Contains(inSync, n.dir.UUID())
	})
}

// mayExit returns true if clients will not miss this node, which began to stop at a certain time. It
// has nothing to hand over, and no other node is about to return to a map that only this one serves.
// So two nodes that are stopped at the same moment, to be started again, do that one after the other.
func (n *node) mayExit(began time.Time) bool {
	return n.maps.MayExit() && !slices.ContainsFunc(n.maps.Replicas(), func(r *replica.Replica) bool {
		rec := r.Record()
		return rec.Primary.UUID == n.dir.UUID() && len(rec.InSync) == 1 && n.peers.upSince(began.Add(-n.opts.HandOff), rec.Members)
	})
}
