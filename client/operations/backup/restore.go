package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Target selects what to restore. The zero value restores everything into an empty cluster.
type Target struct {
	// Map, if set, restores a single map under this name. Users and settings are left unchanged.
	Map string
	// From is that map's name in the backup, and defaults to Map. Unless Replace is set, it is inferred for a backup
	// that contains only one map.
	From string
	// Replace allows overwriting the keys of Map, or of the default map if Map is empty. The previous keys are retained
	// in a new map.
	Replace bool
	// dropPrevious makes Replace delete the previous keys instead.
	dropPrevious bool
	// IgnoreAge restores each key that has a deadline with the TTL that it had left in the backup. Otherwise it keeps
	// its expiry time, and is skipped if that has passed.
	IgnoreAge bool
	// DryRun changes nothing, but returns the result or the rejection that the restore would have.
	DryRun bool
	// Force, if non-nil, restores the maps that have lost all replicas or are absent from the cluster. Other maps are
	// left unchanged unless Replace is set. Users and settings are never changed.
	Force *Force
}

// restore holds the state of one [Cluster.Restore] call.
//
// A restore can run for a long time and fail at any point: the file may be corrupt near its end, a primary may fail, or
// the client may be killed. Clients must never see a partial map, and replaced keys must not be lost. Plain puts would
// guarantee neither, so keys are first written to each map's [stage], which clients cannot see:
//
//  1. open reads the backup header and lists the cluster's maps.
//  2. recoverInterrupted handles previous keys that an interrupted restore left in a stage.
//  3. prepare streams each map into its stage and reads it back for verification. Maps that do not exist are created
//     hidden, and swap in their stages once the entire file is verified. Nothing is visible yet.
//  4. commit swaps in the existing map's stage with a single record. One admin request then reveals the hidden maps and
//     applies the users and settings.
//  5. retainOldKeys copies the keys that the swap moved into the stage to a new map, NAME-old-N, and only then releases
//     the stage.
//
// At most one restored map exists beforehand: the one in Target, or a new cluster's default map. The commit therefore
// has at most two steps. If only the first completes, [progress] lets the status report it and the next run resume. On
// any error, abort discards whatever is still invisible, but never previous keys.
//
// A forced restore involves several existing maps; see lost.go for its steps after open.
//
// The existing map is not replaced by renaming a new one, because names propagate asynchronously and some processes
// would keep writing to the old map. See "Backups and restores" in pkg/kv/DESIGN.md.
//
// Everything runs on the caller's goroutine without locks, except that [readAhead] prefetches from the file or the
// stage in a second goroutine.
type restore struct {
	Cluster
	Target
	file     *reader
	existing map[string]protocol.MapID // maps that were visible at the start
	state    wire.RestoreState         // cluster state at the start
	metadata *protocol.BackupMetadata  // users and settings to restore; nil leaves them unchanged

	hidden   []*stage // stages of the maps that this restore creates
	visible  *stage   // stage of the preexisting map; nil if all maps are new
	retained *stage   // stage of the hidden map for the previous keys; nil unless replacing

	committed []*stage // stages that a forced restore has made visible
	emptied   []string // maps that were force-failed-over but not yet filled

	users    []protocol.BackupUser // cluster users at the start
	limits   map[string]int64      // to set once their maps have their keys
	progress progress
	notes    []string // for [Result.Notes]
}

// Restore loads a backup into the cluster. Nothing is visible to clients until the entire backup has been read and
// verified. Errors state what was changed, if anything. Once the commit has started, canceling ctx does not interrupt
// it. With [Target.Force], each map becomes visible as soon as its own keys are verified.
func (c Cluster) Restore(ctx context.Context, src io.Reader, t Target) (Result, error) {
	r := &restore{Cluster: c, Target: t, existing: map[string]protocol.MapID{}, limits: map[string]int64{}}
	if err := r.open(ctx, src); err != nil {
		return Result{}, nothingRestored(err)
	}
	if r.DryRun {
		out, err := r.dryRun(ctx)
		return out, nothingRestored(err)
	}

	if err := r.run(ctx); err != nil {
		r.abort(context.WithoutCancel(ctx))
		return Result{}, err
	}
	if err := r.endProgress(context.WithoutCancel(ctx)); err != nil {
		return Result{}, fmt.Errorf("restore complete, but the status may still report it as unfinished: %w. "+
			"If it does, rerun the command", err)
	}
	out := newResult(r.metadata)
	out.Notes, out.Gaps = r.notes, r.file.gaps
	for _, s := range slices.Concat([]*stage{r.visible}, r.hidden, r.committed) {
		if s != nil {
			out.Maps = append(out.Maps, s.Map)
			out.Notes = append(out.Notes, s.cacheNotes()...)
		}
	}
	if !r.dropPrevious { // A copy is not old, so its keys have only just expired.
		out.noteExpiredKeys()
	}
	return out, nil
}

// run performs the steps after open.
func (r *restore) run(ctx context.Context) error {
	if r.Force != nil {
		return r.restoreLost(ctx)
	}

	revision, err := r.recoverInterrupted(ctx)
	if err != nil {
		return err
	}
	if err := nothingRestored(r.prepare(ctx, revision)); err != nil {
		return err
	}

	// The two commit steps must not be separated by a cancellation.
	if err := r.commit(context.WithoutCancel(ctx)); err != nil {
		return err
	}
	if r.dropPrevious && r.visible != nil {
		return r.visible.dropPrevious(context.WithoutCancel(ctx))
	}
	if r.retained == nil {
		return nil
	}
	return r.retainOldKeys(ctx, r.visible)
}

// nothingRestored annotates err to say that no change is visible. It returns nil if err is nil.
func nothingRestored(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w (nothing was restored)", err)
}

// open reads the backup header, selects what to restore, and lists the cluster's maps.
func (r *restore) open(ctx context.Context, src io.Reader) (err error) {
	r.file, err = newReader(src)
	if err != nil {
		return err
	}

	// With Replace or Force the names must match, to prevent overwriting a map with another map's backup.
	if r.From == "" && len(r.file.Maps) == 1 && !r.Replace && r.Force == nil {
		r.From = r.file.Maps[0]
	}
	r.From = cmp.Or(r.From, r.Map)

	switch {
	case r.Map == wire.ProgressMap:
		return wire.ReservedNameError()
	case r.Map == "" && r.file.Cluster == nil:
		return fmt.Errorf("the backup contains only map %[1]s: add --map %[1]s, or --map with a new name",
			r.file.Maps[0])
	case r.Map == "":
		r.metadata = r.file.Cluster.state()
	case !r.file.hasMap(r.From):
		return fmt.Errorf("the backup contains no map %s: use an earlier backup, or copy another map with --from: %.500s",
			r.From, strings.Join(r.file.Maps, ", "))
	}

	path := wire.PathBackup + "?restore=true"
	if r.Force != nil {
		path += "&force=true"
		r.metadata = nil
	}

	var inventory wire.Inventory
	err = r.Request(ctx, http.MethodGet, path, nil, &inventory)
	r.state = inventory.Restore
	r.users = inventory.Metadata.Users
	for _, m := range inventory.Maps {
		r.existing[m.Name] = m.Map
	}

	if err == nil && (r.Map == "" || r.Force != nil) {
		err = r.readProgress(ctx)
	}
	if err != nil {
		return err
	}

	return r.checkForce()
}

// recoverInterrupted returns the revision of the map being overwritten, or 0 if there is none.
//
// An interrupted restore may have swapped that map and left the previous keys in its stage. With Replace, they are
// moved to a new map and an error is returned, because the map may have been written to since the swap and the operator
// must decide whether to overwrite those writes.
func (r *restore) recoverInterrupted(ctx context.Context) (kv.Revision, error) {
	name := cmp.Or(r.Map, protocol.DefaultMapName)
	if _, ok := r.existing[name]; !ok {
		return 0, nil
	}
	page, err := r.readStage(ctx, name)
	if err != nil {
		return 0, nothingRestored(err)
	}
	if !page.Details.Stage.Swapped || !r.Replace || r.wasRestored(name, page.Revision) {
		return page.Revision, nil
	}
	if r.dropPrevious && isCopy(page.Details.Stage.ID) { // A restore has promised to keep its previous keys.
		interrupted := &stage{Name: name, cluster: r.Cluster, mapID: r.existing[name], restoreID: page.Details.Stage.ID}
		return page.Revision, nothingRestored(interrupted.step(ctx, kv.StepRelease))
	}
	retained, err := r.retainStagedKeys(ctx, name, page)
	if err != nil {
		return 0, err
	}
	return 0, problem.Errorf(problem.StaleVersion, "an interrupted restore had already replaced map %s. "+
		"Its previous keys are now in map %s; nothing else was changed. To replace it again, rerun the command",
		name, retained)
}

// readStage returns a page with an existing map's revision and stage metadata.
func (r *restore) readStage(ctx context.Context, name string) (*kv.RangeResult, error) {
	id := r.existing[name]
	primary, release := r.Primary(id)
	defer release()
	page, _, err := readPages(ctx, primary.Range, kv.RangeRequest{Map: id, Source: kv.FromStage, Limit: 1})
	return page, err
}

// retainStagedKeys moves the previous keys from the swapped stage described by page to a new map, and returns that
// map's name.
func (r *restore) retainStagedKeys(ctx context.Context, name string, page *kv.RangeResult) (string, error) {
	if err := r.beginRetainedMap(ctx, name, page.Revision); err != nil {
		return "", err
	}
	interrupted := &stage{Name: name, cluster: r.Cluster, mapID: r.existing[name], restoreID: page.Details.Stage.ID}
	err := r.retainOldKeys(ctx, interrupted)
	return interrupted.RetainedMap, err
}

// checkTarget rejects overwriting an existing map without Replace. A cluster restore also requires an empty cluster
// with enough nodes for the backup's settings.
func (r *restore) checkTarget(ctx context.Context) error {
	if _, ok := r.existing[r.Map]; ok && !r.Replace {
		return problem.Errorf(problem.StaleVersion,
			"map %s already exists: choose another name, or add --replace", r.Map)
	}
	if r.metadata == nil {
		return nil
	}
	var users wire.Users
	var status wire.Cluster
	usersErr := r.Request(ctx, http.MethodGet, wire.PathUsers, nil, &users)
	statusErr := r.Request(ctx, http.MethodGet, "/v1/status", nil, &status)
	if err := cmp.Or(usersErr, statusErr); err != nil {
		return err
	}
	otherMaps := 0
	for name := range r.existing {
		// An interrupted run of this restore may have left a map of previous keys.
		retained := (r.Replace || r.progress.resumed) &&
			strings.HasPrefix(name, protocol.DefaultMapName+retainedInfix) && !r.file.hasMap(name)
		if name != protocol.DefaultMapName && !retained && !r.wasStaged(name) && !r.wasCreated(name) {
			otherMaps++
		}
	}
	nodes := slices.DeleteFunc(status.Nodes, func(n wire.NodeStatus) bool { return n.Async })
	switch minReplicas := r.metadata.Settings.MinReplicas; {
	case otherMaps == 0 && r.progress.resumed && r.usersMatchBackup():
		r.metadata = nil // a previous run restored the users and settings
	case otherMaps == 0 && r.progress.resumed && len(users.Users) > 0:
		return problem.Errorf(problem.StaleVersion,
			"the cluster's users differ from the backup's: remove them with understudy user remove, then rerun the command")
	case otherMaps > 0 || len(users.Users) > 0:
		return problem.Errorf(problem.StaleVersion, "the cluster is not empty (maps besides default: %d, users: %d): "+
			"restore single maps with --map NAME, or into a cluster without these", otherMaps, len(users.Users))
	case len(nodes) < minReplicas:
		return problem.Errorf(problem.TooFewReplicas, "the backup has min-replicas %d, so all writes would be rejected: "+
			"start that many nodes first", minReplicas)
	}
	return nil
}

// usersMatchBackup reports whether the cluster has users and all of them match the backup, including passwords.
func (r *restore) usersMatchBackup() bool {
	return len(r.users) > 0 && !slices.ContainsFunc(r.users, func(u protocol.BackupUser) bool {
		return !slices.ContainsFunc(r.metadata.Users, func(saved protocol.BackupUser) bool {
			return isRestoredFrom(u, saved)
		})
	})
}

// isRestoredFrom reports whether restoring saved can result in u, which lacks the grants for maps that were missing.
func isRestoredFrom(u, saved protocol.BackupUser) bool {
	hasOtherGrant := slices.ContainsFunc(u.Grants, func(g protocol.NamedGrant) bool {
		return !slices.Contains(saved.Grants, g)
	})
	return u.Name == saved.Name && reflect.DeepEqual(u.Passwords, saved.Passwords) && !hasOtherGrant
}

// prepare performs the invisible part of the restore. revision is the existing map's revision, which the restored
// revisions must exceed.
func (r *restore) prepare(ctx context.Context, revision kv.Revision) error {
	if err := r.checkTarget(ctx); err != nil {
		return err
	}
	if r.Map == "" {
		if err := r.beginProgress(ctx); err != nil {
			return err
		}
	}
	err := r.forEachPendingMap(ctx, func(name string, m mapLine, entries keySource) error {
		if _, err := r.stageMap(ctx, name, max(m.Revision, revision), m, entries); ignoreMissing(err) != nil {
			return fmt.Errorf("map %s: %w", name, err)
		}
		return nil
	})
	if err != nil {
		return err
	}

	if err := r.acceptGaps(); err != nil {
		return err
	}
	if r.visible != nil && r.Replace && !r.dropPrevious {
		if err := r.beginRetainedMap(ctx, r.visible.Name, r.visible.Revision); err != nil {
			return err
		}
	}

	// Swap the hidden maps last, because their lease TTLs start at the swap.
	for _, s := range r.hidden {
		if err := s.step(ctx, kv.StepSwap); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// stageMap fills a map's stage from entries, at revisions greater than minRevision. If the map is cut short in the
// backup, it discards the stage and returns errMissing.
func (r *restore) stageMap(
	ctx context.Context, name string, minRevision kv.Revision, m mapLine, entries keySource,
) (*stage, error) {
	s, err := r.beginMap(ctx, name, minRevision)
	if err != nil {
		return nil, err
	}

	s.ignoreAge = r.IgnoreAge
	switch _, exists := r.existing[name]; {
	case !exists:
		r.hidden = append(r.hidden, s)
		err = r.recordProgress(ctx, name, progressEntry{Map: s.mapID, New: true})
	case r.Map == "" && r.Force == nil && name != protocol.DefaultMapName:
		r.hidden = append(r.hidden, s) // created by a previous run, then revealed by a registry rebuild
	default:
		s.replace = r.Replace || r.Force != nil
		r.visible = s
	}
	if err == nil {
		err = s.fill(ctx, m, entries)
	}
	if err == nil && s.replace && r.Force == nil { // A lost map cannot be read.
		err = s.loadLiveCaches(ctx)
	}
	if errors.Is(err, errMissing) {
		return nil, cmp.Or(r.discard(ctx, s), err)
	}
	if err != nil {
		return nil, err
	}
	return s, r.recordProgress(ctx, name, progressEntry{Map: s.mapID, Revision: s.Revision})
}

// forEachPendingMap calls fn for each selected map that no previous run has restored. name is the map's name in the
// cluster.
func (r *restore) forEachPendingMap(ctx context.Context, fn func(name string, m mapLine, entries keySource) error) error {
	return r.file.forEachMap(func(m mapLine, entries keySource) error {
		if r.Map != "" && m.Map != r.From {
			return skipKeys(m, entries)
		}
		if err := m.checkRestorable(); err != nil {
			return err
		}
		name := cmp.Or(r.Map, m.Map)
		if name == wire.ProgressMap { // reserved, but a backup file may contain it
			r.notes = append(r.notes, "map "+name+" was skipped because its name is reserved: "+
				"to restore it, use --map NEW --from "+name)
			return skipKeys(m, entries)
		}
		r.planLimit(name, m)
		switch restored, err := r.finishMap(ctx, name); {
		case err != nil:
			return fmt.Errorf("map %s: %w", name, err)
		case restored:
			return skipKeys(m, entries)
		}
		return fn(name, m, entries)
	})
}

// planLimit adds a saved limit to r.limits if the restore creates the map under its saved name, or restores a whole cluster.
// A map that is replaced keeps its own.
func (r *restore) planLimit(name string, m mapLine) {
	_, exists := r.existing[name]
	isKept := exists && (r.Map != "" || r.Force != nil || r.Replace)
	switch {
	case m.Limit == 0 || name != m.Map || isKept:
	case r.state.AcceptsLimits:
		r.limits[name] = m.Limit
	default:
		r.notes = append(r.notes, fmt.Sprintf("map %[1]s lacks its limit, because the cluster's upgrade is not finalized: "+
			"afterwards, run understudy map set %[1]s --limit %[2]s", name, protocol.FormatFlagSize(m.Limit)))
	}
}

// maxBeginAttempts is the maximum number of attempts to prepare a map when the response is lost. Unlike other admin
// requests this one is safe to retry, and one monitor's failure should not abort a long restore.
const maxBeginAttempts = 3

// beginMap requests an epoch for the map whose revisions are greater than minRevision. If the map does not exist, the
// monitors create it hidden.
func (r *restore) beginMap(ctx context.Context, name string, minRevision kv.Revision) (*stage, error) {
	_, exists := r.existing[name]
	req := wire.BeginRestore{Name: name, Epoch: kv.EpochAbove(minRevision), Create: !exists}
	var resp wire.MapResponse
	var err error
	for range maxBeginAttempts {
		// Wait for the response even after cancellation: abort needs the map ID to delete the map.
		err = r.Request(context.WithoutCancel(ctx), http.MethodPost, wire.PathRestore, req, &resp)
		if problem.CodeOf(err) != problem.OutcomeUnknown || ctx.Err() != nil {
			break
		}
	}
	if err != nil {
		return nil, fmt.Errorf("prepare map %s: %w", name, err)
	}
	return &stage{Name: name, cluster: r.Cluster, mapID: resp.Map, restoreID: newRestoreID(r.dropPrevious)}, nil
}

// retainedInfix forms the name of the map that retains previous keys, as in "orders-old-1".
const retainedInfix = "-old-"

// beginRetainedMap creates the hidden map for the named map's previous keys, using the lowest free number.
func (r *restore) beginRetainedMap(ctx context.Context, mapName string, minRevision kv.Revision) (err error) {
	for n := 1; ; n++ {
		name := fmt.Sprintf("%.54s%s%d", mapName, retainedInfix, n) // names are limited to 63 bytes
		if _, exists := r.existing[name]; !exists && !r.file.hasMap(name) {
			r.retained, err = r.beginMap(ctx, name, minRevision)
			return err
		}
	}
}

// commit makes the restore visible. The existing map goes first so that restored users never see an empty default map.
func (r *restore) commit(ctx context.Context) error {
	// The registry keeps the cluster's value of this setting. It comes first, so that no restored user can send an offer.
	if r.metadata != nil && r.metadata.Settings.OffersDisabled {
		patch := map[string]bool{"offers_disabled": true}
		if err := r.Request(ctx, http.MethodPatch, wire.PathConfig, patch, new(struct{})); err != nil {
			return nothingRestored(fmt.Errorf("set offers-disabled: %w", err))
		}
	}

	if s := r.visible; s != nil {
		s.emptyLiveCaches(ctx)
		err := s.step(ctx, kv.StepSwap)
		r.progress.changed = err == nil || problem.CodeOf(err) == problem.OutcomeUnknown
		if problem.CodeOf(err) == problem.OutcomeUnknown {
			return problem.Errorf(problem.OutcomeUnknown, "map %s may or may not have been restored "+
				"because its primary did not respond: see understudy status, and %s", s.Name, r.retryHint())
		}
		if err != nil {
			return nothingRestored(fmt.Errorf("map %s: %w", s.Name, err))
		}
		if r.Map != "" {
			return r.regrantPermissions(ctx, s)
		}
	}
	end := wire.EndRestore{Metadata: r.metadata, Regrant: r.mapsToRegrant(r.hidden...), Limits: r.limits}
	err := r.finishMaps(ctx, end, r.hidden...)
	if err != nil && r.visible != nil {
		return fmt.Errorf("map %s was restored, but the other maps, users and settings may not have been: %w. "+
			"To finish the restore, %s", r.visible.Name, err, r.retryHint())
	}
	return err
}

// retryHint tells the operator how to resume when the existing map may have been swapped.
func (r *restore) retryHint() string {
	if r.progress.mapID == 0 {
		return "rerun the command with --replace"
	}
	return "rerun the command"
}

// finishMaps reveals the stages' hidden maps, or deletes them if req.Abort is set.
func (r *restore) finishMaps(ctx context.Context, req wire.EndRestore, stages ...*stage) error {
	for _, s := range stages {
		req.Maps = append(req.Maps, s.mapID)
	}
	return r.Request(ctx, http.MethodPut, wire.PathRestore, req, new(struct{}))
}

// retainOldKeys copies the previous keys from the swapped stage s to the map of r.kept and reveals that map. It
// releases s last, so the keys survive a failure at any step. They keep their deadlines, even with IgnoreAge, and those
// that have expired are dropped.
func (r *restore) retainOldKeys(ctx context.Context, s *stage) error {
	notMoved := func(err error) error {
		return fmt.Errorf("map %s was restored, but its previous keys have not been moved to map %s: %w. "+
			"They are not lost: rerun the command to move them", s.Name, r.retained.Name, err)
	}

	primary, release := r.Primary(s.mapID)
	defer release()
	first, entries, err := readPages(ctx, primary.Range, kv.RangeRequest{Map: s.mapID, Source: kv.FromStage})
	if err != nil {
		return notMoved(err)
	}
	if first.Details.Stage.ID != s.restoreID || !first.Details.Stage.Swapped {
		return problem.Errorf(problem.StaleVersion,
			"a concurrent restore or forced failover changed map %s: see understudy cluster events", s.Name)
	}

	if err := r.retained.fill(ctx, mapLine{Revision: first.Details.Stage.Revision, Keys: first.Count}, entries); err != nil {
		return notMoved(err)
	}
	if err := r.retained.step(ctx, kv.StepSwap); err != nil {
		return notMoved(err)
	}
	if err := r.finishMaps(ctx, wire.EndRestore{}, r.retained); err != nil {
		return notMoved(err)
	}
	if err := s.send(ctx, primary, kv.Restore{Step: kv.StepRelease}); err != nil {
		return notMoved(err)
	}

	s.RetainedMap, r.existing[r.retained.Name] = r.retained.Name, r.retained.mapID
	r.retained = nil
	return nil
}

// abort deletes the hidden maps and discards the existing map's stage unless it was swapped. Errors are ignored because
// the next restore also cleans up. If part of the restore may be visible, the backup's hidden maps and the progress map
// are kept so that the status shows what is missing.
func (r *restore) abort(ctx context.Context) {
	if r.progress.changed || r.progress.resumed {
		r.hidden = nil
	} else if r.progress.mapID != 0 {
		r.hidden = append(r.hidden, &stage{mapID: r.progress.mapID})
	}
	if r.retained != nil {
		r.hidden = append(r.hidden, r.retained)
	}
	if len(r.hidden) > 0 {
		_ = r.finishMaps(ctx, wire.EndRestore{Abort: true}, r.hidden...)
	}
	if r.visible != nil {
		_ = r.visible.step(ctx, kv.StepAbort)
	}
}
