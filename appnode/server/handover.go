package server

import (
	"context"
	"slices"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/daemon"
)

// A node that is asked to stop first hands over its roles. If it simply exited, no acknowledged write would be lost,
// but clients would wait: for a failover where it is the primary, and for its removal from the in-sync set where it
// is a standby.
//
// The node cannot move a role itself, because only the registry changes configurations. It sets node.stopping,
// which its heartbeats report. The monitor then switches its primaries over to standbys, and has the node removed
// from the in-sync sets. The node waits until the configurations of its replicas show that. All that needs the
// heartbeats, the replicas and the port. So the node's goroutines do not run on the context that was given to
// [Run]. Only the goroutine [node.stopAfterHandOver] watches that context, and it takes these steps:
//
//  1. It reports the stop, and waits briefly until the monitors have received that.
//  2. It waits until the node may exit ([node.mayExit]), for at most [Options.HandOff].
//  3. It releases the virtual address, whose open requests still need the rest of the node.
//  4. It stops all other goroutines.
//
// The hand-over only saves waiting, and the protocol is safe without it. So each wait is bounded, and the node
// gives up at once if no monitor answers. The goroutine holds no lock while it waits. It polls, because its
// conditions depend on the heartbeat loops, the peers and every replica, and a node stops only once.
//
// See "Switchover" and "Removing standby B" in pkg/protocol/DESIGN.md.

const (
	// handOverPollInterval is how often a stopping node checks whether it may exit.
	handOverPollInterval = 2 * time.Millisecond
	// announceTimeout bounds the wait until the monitors know that this node stops. That can take two round trips,
	// because an earlier heartbeat may be under way.
	announceTimeout = 100 * time.Millisecond
	// asyncStandbyAnnounceTimeout is the same for a follower, which may be far away.
	asyncStandbyAnnounceTimeout = time.Second
)

// stopAfterHandOver returns the goroutine that hands over this node's roles when ctx ends, and then stops the
// group. If the group ends first because of an error, there is no hand-over.
func (n *node) stopAfterHandOver(ctx context.Context, g *daemon.Group) func(context.Context) error {
	return func(groupCtx context.Context) error {
		select {
		case <-groupCtx.Done():
		case <-ctx.Done():
			n.handOverRoles(groupCtx)
			n.vip.Leave()
			g.Stop()
		}
		return nil
	}
}

// handOverRoles reports to the monitors that this node is stopping, and waits until it may exit. It gives up after
// [Options.HandOff], or when no monitor answers.
func (n *node) handOverRoles(ctx context.Context) {
	start := time.Now()
	if n.opts.HandOff == 0 {
		return
	}
	needed := !n.mayExit(start)
	n.stopping.Store(true)
	n.heartbeatNow()
	timeout := n.settings().ProbeTimeout(announceTimeout)
	if n.opts.Async {
		timeout = asyncStandbyAnnounceTimeout
	}
	// Even a node without roles waits here. A monitor that does not know of the stop would warn of a crash.
	for n.notifiedMonitors.Load() < n.responsiveMonitors.Load() && time.Since(start) < timeout && ctx.Err() == nil {
		time.Sleep(handOverPollInterval)
	}
	if !needed && n.mayExit(start) {
		return
	}
	n.log.Info().Msg("handing off roles before shutdown")
	ticker := time.NewTicker(handOverPollInterval)
	defer ticker.Stop()
	for !n.mayExit(start) {
		switch waited := time.Since(start); {
		case n.responsiveMonitors.Load() == 0:
			n.log.Info().Msg("stopping without handoff: no monitor is reachable")
			return
		case waited >= n.opts.HandOff && !n.hasInSyncPeer():
			n.log.Info().Dur("waited_ms", waited).Msg("stopping without handoff: no other node is in sync")
			return
		case waited >= n.opts.HandOff:
			n.log.Warn().Dur("waited_ms", waited).Msg("stopping without handoff: timed out")
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
	n.log.Info().Dur("took_ms", time.Since(start)).Msg("handoff complete")
}

// mayExit reports whether this node, which began to stop at a certain time, can exit without making clients wait.
//
// It must have left every in-sync set that has other replicas. It also stays while it is the only replica in sync
// of a map, and another member was up recently: that member is probably restarting, and can take over soon. So two
// nodes that are restarted at the same moment stop one after the other.
func (n *node) mayExit(start time.Time) bool {
	awaitsMember := func(r *replica.Replica) bool {
		config := r.MapConfig()
		isAlone := config.Primary.UUID == n.dir.UUID() && len(config.InSync) == 1
		return isAlone && n.peers.anySeenSince(start.Add(-n.opts.HandOff), config.Members)
	}
	return n.replicas.MayExit() && !slices.ContainsFunc(n.replicas.Replicas(), awaitsMember)
}

// hasInSyncPeer reports whether a map has both this node and another one in sync. If not, as for the last node of a
// cluster that is shut down, a failed hand-over is no reason for a warning.
func (n *node) hasInSyncPeer() bool {
	return slices.ContainsFunc(n.replicas.Replicas(), func(r *replica.Replica) bool {
		inSync := r.MapConfig().InSync
		return len(inSync) > 1 && slices.Contains(inSync, n.dir.UUID())
	})
}
