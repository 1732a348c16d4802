package server

import (
	"context"
	"maps"
	"math"
	"time"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// FromMemory is a sentinel option value that derives the limit from the node's memory. See [quota.Budgets].
const FromMemory int64 = math.MinInt64

// memoryLimits returns the node's limits, using its memory budgets for those not set explicitly.
func (o Options) memoryLimits() wire.MemoryLimits {
	budgets := quota.BudgetsFor(o.UsableMemory())
	limits := wire.MemoryLimits{
		Total:   o.UsableMemory(),
		Maps:    max(budgets.Maps, o.MaxBytes), // A default must not reject what a flag allows.
		History: budgets.History,
		Buffers: budgets.Buffers,
	}
	if o.AllMapsBytes != FromMemory {
		limits.Maps, limits.Explicit = o.AllMapsBytes, true
	}
	if o.HistoryBytes != FromMemory {
		limits.History = o.HistoryBytes
	}
	return limits
}

// loadMemoryLimits logs this node's limits, and passes the peer limits persisted by the previous run to the replicas.
func (n *node) loadMemoryLimits() map[protocol.UUID]wire.MemoryLimits {
	self, allMaps := n.shared.Memory(), "no limit"
	if self.Maps > 0 {
		allMaps = protocol.FormatSize(self.Maps)
	}
	n.log.Info().Str("all_maps", allMaps).Str("history", protocol.FormatSize(self.History)).Msg("configured map memory limits")
	stored, err := n.dir.MemoryLimits()
	if err != nil {
		n.log.Warn().Err(err).Msg("failed to read stored peer memory limits: each applies again once the peer responds")
	}
	for u, limits := range stored {
		n.shared.SetLimits(u, limits)
	}
	return stored
}

// trackMemoryLimits passes the limits from peer heartbeats to the replicas and persists them, until ctx is done. This
// lets a newly promoted or restarted node respect the limits of a smaller member that is down.
func (n *node) trackMemoryLimits(ctx context.Context, stored map[protocol.UUID]wire.MemoryLimits) error {
	var failures daemon.FaultLog
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(peerInterval)):
		}
		incarnations := map[protocol.UUID]protocol.Incarnation{}
		for _, info := range n.registry.nodes() {
			incarnations[info.UUID] = info.Incarnation
		}
		for _, peer := range n.peers.snapshot(nil) {
			if hb := peer.heartbeat; hb != nil && peer.failure == "" && hb.Incarnation == incarnations[hb.UUID] {
				n.shared.SetLimits(hb.UUID, hb.Memory.MemoryLimits)
			}
		}
		limits := n.shared.RetainLimits(func(u protocol.UUID) bool {
			_, registered := incarnations[u]
			return registered || len(incarnations) == 0 // Before the first assignment, no node is known to be removed.
		})
		if maps.Equal(limits, stored) {
			continue
		}
		if err := n.dir.SetMemoryLimits(limits); err != nil {
			failures.Event(&n.log, "not stored").Err(err).Msg("failed to persist peer memory limits")
			continue
		}
		failures.Clear()
		stored = limits
	}
}
