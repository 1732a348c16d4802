package backup

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// This file restores maps that have lost all their replicas in a cluster whose registry has survived.
//
// A lost map has no primary to write to, so the monitors first force a failover to a new node, and the restore then
// replaces the map's keys. Deleting the map and creating a hidden one would not work: the default map cannot be
// deleted, and a lost node that came back would delete its replica, which is newer than the backup. After a forced
// failover, the node quarantines that replica instead.
//
// The map is empty between the failover and the swap, so nodes reject its clients while the progress map exists. Maps
// are restored sequentially, and each is serving before the next one starts. A [progress] entry is written before the
// failover so that a later run knows that the empty map must be filled.

// Force holds the operator's confirmations for a restore that abandons lost maps. They are the same as for a forced
// failover.
type Force struct {
	Reason         string   // recorded in the event history
	ConfirmStopped bool     // the old primaries are not running
	Discard        []string // running nodes whose replicas of lost maps may be discarded
	// Missing lists the maps missing from the backup, if the caller was able to [Check] it first. They remain lost.
	// Otherwise the restore discovers a partial map only after its forced failover, and cannot finish.
	Missing []Missing
}

// maxListedMaps is the maximum number of maps listed in an error.
const maxListedMaps = 5

func (r *restore) isLost(name string) bool { return slices.Contains(r.state.Lost, name) }

// isMissing reports whether a map is known to be missing from the backup.
func (r *restore) isMissing(name string) bool {
	matches := func(m Missing) bool { return m.Map == name }
	return !r.file.hasMap(name) || slices.ContainsFunc(r.file.gaps.Missing, matches) ||
		(r.Force != nil && slices.ContainsFunc(r.Force.Missing, matches))
}

// lostTargets returns the lost maps that this restore has data for.
func (r *restore) lostTargets() []string {
	return slices.DeleteFunc(slices.Clone(r.state.Lost), func(name string) bool {
		return name != r.Map && (r.Map != "" || r.isMissing(name))
	})
}

// checkForce returns an error if Force is required but unset, or set but unnecessary.
func (r *restore) checkForce() error {
	lost, resumed := r.lostTargets(), r.progress.wasForced()
	switch {
	case r.Force == nil && len(lost) > 0:
		names := strings.Join(lost[:min(len(lost), maxListedMaps)], ", ")
		if len(lost) > maxListedMaps {
			names += fmt.Sprintf(" and %d more", len(lost)-maxListedMaps)
		}
		return problem.Errorf(problem.WouldLoseData, "no running node has every acknowledged write of these maps: %s. "+
			"Restart their nodes if possible. If they are permanently lost, start new nodes and add "+
			"--force --reason TEXT: this discards all writes since the backup", names)
	case r.Force == nil && resumed:
		return problem.Errorf(problem.StaleVersion, "a restore of lost maps is unfinished: add --force --reason TEXT")
	// A previous run that only created the progress map may have been forced, so allow the same command again.
	case r.Force != nil && len(lost) == 0 && !resumed && !r.progress.isEmpty():
		return problem.Errorf(problem.StaleVersion, "--force applies only to maps that have lost all replicas, "+
			"and this restore includes none: omit it, or see understudy status")
	}
	return nil
}

// restoreLost performs the steps after open for a forced restore.
func (r *restore) restoreLost(ctx context.Context) error {
	for name, entry := range r.progress.entries {
		if r.Map == "" && r.wasAbandoned(name) && entry.Revision == 0 { // left empty by a previous run
			r.emptied = append(r.emptied, name)
		}
	}

	err := r.failOverAndRestore(ctx)
	switch {
	case err == nil && len(r.emptied) > 0:
		return problem.Errorf(problem.NotFound, "the backup is missing map %[1]s, which is now empty: "+
			"restore it from another file with --map %[1]s --force, or delete it, then rerun this command", slices.Min(r.emptied))
	case err == nil:
		r.reportUnchanged()
		return nil
	case !r.progress.changed && !r.progress.resumed:
		return nothingRestored(err)
	case r.progress.mapID == 0:
		return fmt.Errorf("%w. The restore is unfinished: restore that map with --map NAME --replace, "+
			"then rerun the command for the others", err)
	}
	return fmt.Errorf("%w. The restore is unfinished: rerun the command", err)
}

// failOverAndRestore forces a failover of the lost maps, and then restores each map that needs it.
func (r *restore) failOverAndRestore(ctx context.Context) error {
	if err := r.forceFailover(ctx, true, r.lostTargets()...); err != nil {
		return err
	}
	if err := r.beginProgress(ctx); err != nil {
		return err
	}

	err := r.forEachPendingMap(ctx, func(name string, m mapLine, entries keySource) error {
		return r.restoreIfNeeded(ctx, name, m, entries)
	})
	if err != nil {
		return err
	}
	return r.acceptGaps()
}

// restoreIfNeeded restores a map that is lost or absent from the cluster. Other maps are restored only with Replace.
func (r *restore) restoreIfNeeded(ctx context.Context, name string, m mapLine, entries keySource) error {
	if r.isMissing(m.Map) {
		return skipKeys(m, entries)
	}
	if _, exists := r.existing[name]; exists && !r.isLost(name) && !r.wasAbandoned(name) && !r.Replace {
		r.notes = append(r.notes, "map "+name+" is not lost and was left unchanged")
		return skipKeys(m, entries)
	}
	if err := r.restoreMap(ctx, name, m, entries); ignoreMissing(err) != nil {
		return fmt.Errorf("map %s: %w", name, err)
	}
	return nil
}

// forceFailover requests a forced failover of lost maps. If dryRun is set, the request is only validated; see
// [wire.ForceLostMap].
func (r *restore) forceFailover(ctx context.Context, dryRun bool, names ...string) error {
	req := wire.ForceLostMap{
		Check: dryRun, Reason: r.Force.Reason, ConfirmStopped: r.Force.ConfirmStopped, Discard: r.Force.Discard,
	}
	for _, name := range names {
		req.Maps = append(req.Maps, r.existing[name])
	}
	return r.Request(ctx, http.MethodPost, wire.PathForceLostMap, req, new(struct{}))
}

// abandonMap records a lost map in the progress map and then forces its failover.
func (r *restore) abandonMap(ctx context.Context, name string) error {
	entry := progressEntry{Map: r.existing[name], ForcedEpoch: r.state.ForcedEpochs[name]}
	wasAbandoned := r.wasAbandoned(name)
	if wasAbandoned {
		entry.ForcedEpoch = r.progress.entries[name].ForcedEpoch
	}
	if err := r.recordProgress(ctx, name, entry); err != nil {
		return err
	}
	err := r.forceFailover(ctx, false, name)
	if problem.CodeOf(err) != problem.WouldLoseData { // after any other error, the failover may have happened
		r.progress.changed = true
		r.emptied = append(r.emptied, name)
	} else if !wasAbandoned {
		// A node has come back. The operator may force-promote its replica, which the next run must not overwrite.
		return cmp.Or(r.writeProgress(ctx, kv.Op{Kind: kv.OpDelete, Key: name}), err)
	}
	return err
}

// wasAbandoned reports whether a previous run force-failed-over or created the map, or progressed beyond that. The
// entry alone is no proof, because it is written first; the proof is a change in the epoch of the map's last forced
// failover.
func (r *restore) wasAbandoned(name string) bool {
	entry := r.progress.entries[name]
	return entry.Forced && entry.Map == r.existing[name] &&
		(entry.New || entry.Revision > 0 || entry.ForcedEpoch != r.state.ForcedEpochs[name])
}

// restoreMap restores one map and makes it visible.
func (r *restore) restoreMap(ctx context.Context, name string, m mapLine, entries keySource) error {
	_, exists := r.existing[name]
	minRevision := m.Revision
	if exists {
		revision, err := r.freeStagingMap(ctx, name)
		if err != nil {
			return err
		}
		minRevision = max(minRevision, revision)
	}
	s, err := r.stageMap(ctx, name, minRevision, m, entries)
	if err != nil {
		return err
	}
	r.progress.changed = true
	if exists {
		err = r.swapExisting(ctx, s)
	} else {
		err = r.swapHidden(ctx, s)
	}
	if !exists && r.Map == "" {
		r.notes = append(r.notes, "map "+name+" was not in the cluster and has been recreated: "+
			"if it was deleted intentionally, delete it again")
	}
	if err == nil {
		r.committed = append(r.committed, s)
		r.emptied = slices.DeleteFunc(r.emptied, func(other string) bool { return other == name })
		r.visible, r.hidden = nil, nil
	}
	return err
}

// swapHidden swaps in the stage of a new map and makes the map visible.
func (r *restore) swapHidden(ctx context.Context, s *stage) error {
	if err := s.step(ctx, kv.StepSwap); err != nil {
		return err
	}
	defer clear(r.limits)
	return r.finishMaps(ctx, wire.EndRestore{Regrant: r.mapsToRegrant(s), Limits: r.limits}, s)
}

// freeStagingMap prepares an existing map for staging and returns its revision. It gives a lost map a primary, and moves any
// previous keys out of the stage.
func (r *restore) freeStagingMap(ctx context.Context, name string) (kv.Revision, error) {
	if r.isLost(name) {
		if err := r.abandonMap(ctx, name); err != nil {
			return 0, err
		}
	}
	page, err := r.readStage(ctx, name)
	if err != nil {
		return 0, err
	}
	if page.Details.Stage.Swapped {
		retained, err := r.retainStagedKeys(ctx, name, page)
		if err != nil {
			return 0, err
		}
		r.notes = append(r.notes, "keys replaced by an earlier restore of map "+name+" are in map "+retained)
	}
	return page.Revision, nil
}

// swapExisting swaps in the stage of an existing map. The map is usually empty and needs no map for its previous keys,
// so the first attempt requires it to be empty.
func (r *restore) swapExisting(ctx context.Context, s *stage) error {
	s.replace = false
	err := s.step(ctx, kv.StepSwap)
	if problem.CodeOf(err) == problem.StaleVersion {
		err = r.swapAndRetain(ctx, s)
	}
	if err != nil {
		return err
	}
	return r.regrantPermissions(ctx, s)
}

// swapAndRetain swaps s into a map that is not empty, and moves the previous keys to a new map.
func (r *restore) swapAndRetain(ctx context.Context, s *stage) error {
	s.replace = true
	if err := r.beginRetainedMap(ctx, s.Name, s.Revision); err != nil {
		return err
	}
	if err := s.step(ctx, kv.StepSwap); err != nil {
		return err
	}
	return r.retainOldKeys(ctx, s)
}

// reportUnchanged adds notes on what a cluster restore left unchanged.
func (r *restore) reportUnchanged() {
	if r.Map != "" {
		return
	}
	r.notes = append(r.notes, "users and settings were left unchanged: they are newer than the backup")
	for _, name := range r.state.Lost {
		if !r.isMissing(name) {
			continue
		}
		note := fmt.Sprintf("map %[1]s is not in the backup and is still lost: restore it from another file with "+
			"--map %[1]s, or reset it to empty with understudy failover --map %[1]s --to NODE --force --reason TEXT", name)
		if name != protocol.DefaultMapName {
			note += ", or delete it"
		}
		r.notes = append(r.notes, note)
	}
}
