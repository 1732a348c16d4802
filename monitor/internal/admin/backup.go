package admin

import (
	"cmp"
	"context"
	"slices"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// inventory lists what belongs in a backup of the cluster, or of the map named in the path. Although read-only, it is
// an admin request so that the audit log records who has read the password hashes.
func inventory(_ context.Context, req *request) (any, error) {
	var rejection error
	err := req.Coordinator.RunEvent(func(m *failover.Monitor, now time.Time) { rejection = m.CheckRegistryCurrent(now) })
	if err != nil {
		return nil, err
	}
	if rejection != nil {
		return nil, rejection
	}
	reg := req.Store.State()
	out := endpoint.BuildInventory(reg)
	if req.queryFlag("restore") {
		out.Restore, err = req.restoreState(reg)
		if err != nil {
			return nil, err
		}
	} else if out.Restoring {
		// The backup would appear complete, and backup rotation could then delete the file being restored.
		return nil, problem.Errorf(problem.StaleVersion, "%s", wire.RestoreUnfinished)
	}
	if req.r.URL.Path != wire.PathBackup {
		return out.ForMap(req.name, func(id protocol.MapID) error { return req.Users.CheckRead(req.r.Context(), id) })
	}
	out.Record = &wire.BackupRecord{Cluster: reg.Cluster}
	return out, nil
}

// recordBackup records the time of a completed backup for status reporting.
func recordBackup(ctx context.Context, req *request, msg wire.BackupRecord) (any, error) {
	record := registry.RecordBackup{Cluster: msg.Cluster}
	if err := record.Check(req.Store.State()); err != nil {
		return nil, err
	}
	_, err := req.apply(ctx, registry.Command{RecordBackup: &record})
	return struct{}{}, err
}

// restoreState returns the state that a restore needs in addition to the maps in reg.
func (r *request) restoreState(reg registry.Registry) (wire.RestoreState, error) {
	state := wire.RestoreState{Orphans: reg.OrphanedGrants(), ForcedEpochs: map[string]protocol.Epoch{}}
	state.AcceptsLimits = reg.FeatureLevel >= protocol.LevelApplications
	var rejection error
	err := r.Coordinator.RunEvent(func(m *failover.Monitor, now time.Time) {
		if r.queryFlag("force") {
			rejection = m.CheckLostOrServed(now)
		}
		for id, cfg := range reg.Maps {
			switch lost := m.IsLost(id, now); {
			case lost && !isTemporary(cfg):
				state.Lost = append(state.Lost, cfg.Name)
			case !lost && cfg.Name == wire.ProgressMap:
				state.Progress = id
			}
			if cfg.ForcedEpoch > 0 {
				state.ForcedEpochs[cfg.Name] = cfg.ForcedEpoch
			}
		}
	})
	slices.Sort(state.Lost)
	return state, cmp.Or(err, rejection)
}

// isTemporary reports whether a map belongs to an unfinished restore, and may therefore be deleted by the next restore.
func isTemporary(cfg protocol.MapConfig) bool { return cfg.Hidden || cfg.Name == wire.ProgressMap }

// forceLostMap assigns a primary to a lost map so that it can be restored. With msg.Check it only validates the
// request, and accepts multiple maps.
func forceLostMap(ctx context.Context, req *request, msg wire.ForceLostMap) (any, error) {
	if len(msg.Maps) > protocol.MaxMaps || (len(msg.Maps) != 1 && !msg.Check) {
		return nil, problem.Errorf(problem.BadRequest,
			"request lists %d maps: specify exactly one, or at most %d with check", len(msg.Maps), protocol.MaxMaps)
	}
	change := failover.AdminRequest{Reason: msg.Reason, By: req.operator, Discard: msg.Discard}
	// A check also admits replacement nodes, because the restore needs a node for its progress map before the first
	// forced failover.
	err := req.admitReplacements(ctx, func(m *failover.Monitor, now time.Time) ([]*registry.Register, error) {
		return m.AdmitForRestore(msg.Maps, change, msg.ConfirmStopped, now)
	})
	if err != nil || msg.Check {
		return struct{}{}, err
	}
	change.Map = msg.Maps[0]
	_, err = req.Coordinator.ChangePrimary(ctx, func(m *failover.Monitor, now time.Time) (uint64, error) {
		return m.ForceFailoverForRestore(change, msg.ConfirmStopped, now)
	})
	if err == nil {
		req.replaceLostMembers(ctx, change.Map)
	}
	return struct{}{}, err
}

// maxMemberAttempts limits how often a map's member change is proposed when it conflicts with concurrent changes.
const maxMemberAttempts = 3

// replaceLostMembers assigns new members to a map after a forced failover, and waits briefly for them to catch up. It
// is best effort, because the rules do the same after Settings.ReplaceAfter.
func (r *request) replaceLostMembers(ctx context.Context, id protocol.MapID) {
	for range maxMemberAttempts {
		var change *registry.SetMembers
		_ = r.Coordinator.RunEvent(func(m *failover.Monitor, now time.Time) { change = m.RemoveLostMembers(id, now) })
		if change == nil {
			break
		}
		_, _ = r.apply(ctx, registry.Command{SetMembers: change})
	}
	r.await(ctx, func(m *failover.Monitor, now time.Time) bool {
		reg := r.Store.State()
		cfg := reg.Maps[id]
		return len(cfg.InSync) >= min(reg.Settings.ReplicationFactor, len(cfg.Members)+len(m.Spares(id, now)))
	})
}

// beginRestore prepares a map to receive a backup, by creating a hidden map or starting a new epoch in an existing map
// (see "Restores" in PROTOCOL.md).
func beginRestore(ctx context.Context, req *request, msg wire.BeginRestore) (any, error) {
	if highest := kv.EpochAbove(kv.MaxRestored); msg.Epoch > highest {
		return nil, problem.Errorf(problem.BadRequest,
			"cannot restore into epoch %d: the maximum is %d", msg.Epoch, highest)
	}
	if msg.Create {
		// First delete any hidden map of this name that an interrupted restore left behind.
		if stale, _ := req.Store.State().MapByName(msg.Name); isTemporary(stale) {
			abort := wire.EndRestore{Maps: []protocol.MapID{stale.Map}, Abort: true}
			if _, err := endRestore(ctx, req, abort); err != nil {
				return nil, err
			}
			req.await(ctx, func(m *failover.Monitor, _ time.Time) bool {
				return !m.HasReplica(stale.Map, stale.Primary.UUID)
			})
		}
		return req.createAndAwaitMap(ctx, wire.MapRequest{Name: msg.Name}, max(msg.Epoch, 1))
	}
	reg, err := req.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		cmd, err := m.RaiseEpoch(msg.Name, req.operator, msg.Epoch, now)
		return registry.Command{RaiseEpoch: cmd}, err
	})
	if err != nil {
		return nil, err
	}
	cfg, _ := reg.MapByName(msg.Name)
	if !req.await(ctx, func(*failover.Monitor, time.Time) bool { return req.isServing(cfg.Map, cfg.Epoch) }) {
		return nil, problem.Errorf(problem.NoPrimary,
			"map %s has no primary in epoch %d yet: retry shortly", msg.Name, cfg.Epoch)
	}
	return wire.MapResponse{Name: msg.Name, Map: cfg.Map, Serving: true}, nil
}

// endRestore makes the restored maps visible and applies the saved users and settings, or deletes the hidden maps if
// the restore is aborted. It waits for the maps and users to reach the nodes, which reject requests for them until
// then.
func endRestore(ctx context.Context, req *request, msg wire.EndRestore) (any, error) {
	if n := max(len(msg.Maps), len(msg.Regrant), len(msg.Limits)); n > protocol.MaxMaps {
		return nil, problem.Errorf(problem.BadRequest, "request lists %d maps: the maximum is %d", n, protocol.MaxMaps)
	}

	for name, limit := range msg.Limits {
		if err := cmp.Or(protocol.CheckName("map", name), req.checkLimit(limit), req.checkLimitsSupported()); err != nil {
			return nil, err
		}
	}

	// The command deletes only hidden maps, and a registry rebuild may have made the progress map visible.
	progress, err := req.Store.State().MapByName(wire.ProgressMap)
	if err == nil && !progress.Hidden && msg.Abort && slices.Contains(msg.Maps, progress.Map) {
		drop := &registry.DropMap{Map: progress.Map, Name: progress.Name, By: req.operator}
		if _, err := req.apply(ctx, registry.Command{DropMap: drop}); err != nil {
			return nil, err
		}
	}
	end := &registry.EndRestore{
		Maps: msg.Maps, Metadata: msg.Metadata, Regrant: msg.Regrant, Limits: msg.Limits, Abort: msg.Abort, By: req.operator,
	}
	reg, err := req.apply(ctx, registry.Command{EndRestore: end})
	if err != nil {
		return nil, err
	}
	lagging := func(n failover.NodeState) bool {
		return !n.Down && slices.ContainsFunc(msg.Maps, func(id protocol.MapID) bool {
			return n.Report.HasReplica(id) && n.Report.Map(id).Version < reg.Maps[id].Version
		})
	}
	req.await(ctx, func(m *failover.Monitor, _ time.Time) bool {
		_, settled := nodesWithOldUsers(m.Nodes(), reg.Users.Version)
		return settled && !slices.ContainsFunc(m.Nodes(), lagging)
	})
	return struct{}{}, nil
}
