package backup

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// progress records what the successive runs of one cluster restore have completed.
//
// A cluster restore becomes visible in several steps, because no transaction spans the map journals and the registry.
// If it is interrupted between steps, the cluster serves requests and appears complete. The restore therefore creates
// the hidden map [wire.ProgressMap] first and deletes it last. While that map exists, the status reports an unfinished
// restore and the monitors reject backups. A registry field would require a feature level, and restores must also work
// before an upgrade is finalized.
//
// A later run must not restore a map twice, because clients may have written to it since. Recording completion after
// the swap would leave a window, so the entry is written before the swap and holds the revision that the swap will
// produce. The map is restored once it has reached that revision.
//
// The zero value has no map and records nothing. It is used for an unforced single-map restore, and when the cluster is
// at its map limit.
type progress struct {
	mapID   protocol.MapID
	entries map[string]progressEntry // by map name; entries of previous runs only
	// resumed is set if a previous run created the progress map, and changed if this run may be visible to clients.
	resumed, changed bool
}

// progressEntry is a value in the progress map, keyed by the name of the map being restored.
type progressEntry struct {
	Map       protocol.MapID `json:"map"`
	CreatedAt time.Time      `json:"created_at"` // when the backup was taken
	Revision  kv.Revision    `json:"revision"`   // map revision after the swap; 0 until the stage is filled
	// New is set if the restore created the map and has not filled its stage yet.
	New bool `json:"new,omitempty"`
	// Forced is set for a forced restore. ForcedEpoch is the epoch of the map's last forced failover before the restore.
	Forced      bool           `json:"forced,omitempty"`
	ForcedEpoch protocol.Epoch `json:"forced_epoch,omitempty"`
}

// isEmpty reports whether a previous run created the progress map but changed nothing else.
func (p progress) isEmpty() bool { return p.resumed && len(p.entries) == 0 }

// wasForced reports whether a previous run was forced.
func (p progress) wasForced() bool {
	for _, entry := range p.entries {
		if entry.Forced {
			return true
		}
	}
	return false
}

// readProgress loads the entries of previous runs, if any.
func (r *restore) readProgress(ctx context.Context) error {
	id := r.state.Progress
	if id == 0 {
		return nil
	}
	r.progress = progress{mapID: id, entries: map[string]progressEntry{}, resumed: true}
	primary, release := r.Primary(id)
	defer release()
	_, entries, err := readPages(ctx, primary.Range, kv.RangeRequest{Map: id, Source: kv.ForBackup})
	if err == nil {
		err = entries(func(e entry) error {
			var stored progressEntry
			err := json.Unmarshal([]byte(e.Value), &stored)
			r.progress.entries[e.Key] = stored
			return err
		})
	}
	if err != nil {
		return fmt.Errorf("read map %s: %w", wire.ProgressMap, err)
	}
	return nil
}

// beginProgress creates the progress map, unless it exists or would leave too few map slots for the restore.
func (r *restore) beginProgress(ctx context.Context) error {
	needed := len(r.existing)
	for _, name := range r.file.Maps {
		if _, ok := r.existing[name]; !ok && r.Map == "" {
			needed++
		}
	}
	if r.Replace {
		needed++ // the map for the previous keys
	}
	_, exists := r.existing[wire.ProgressMap]
	if r.progress.resumed || needed >= protocol.MaxMaps || exists {
		return nil
	}
	s, err := r.beginMap(ctx, wire.ProgressMap, 0)
	if err == nil {
		r.progress.mapID = s.mapID
	}
	return err
}

// recordProgress stores a map's progress entry.
func (r *restore) recordProgress(ctx context.Context, name string, entry progressEntry) error {
	entry.CreatedAt, entry.Forced = r.file.CreatedAt, r.Force != nil
	value, err := json.Marshal(entry)
	if err != nil {
		return err
	}
	return r.writeProgress(ctx, kv.Op{Kind: kv.OpPut, Key: name, Value: string(value)})
}

func (r *restore) writeProgress(ctx context.Context, op kv.Op) error {
	id := r.progress.mapID
	if id == 0 {
		return nil
	}
	primary, release := r.Primary(id)
	defer release()
	if _, err := primary.Txn(ctx, &kv.Txn{Map: id, Then: []kv.Op{op}}); err != nil {
		return fmt.Errorf("write to map %s: %w", wire.ProgressMap, err)
	}
	return nil
}

// endProgress deletes the progress map. A single-map restore keeps it if previous runs started on other maps.
func (r *restore) endProgress(ctx context.Context) error {
	delete(r.progress.entries, r.Map)
	if r.progress.mapID == 0 || (r.Map != "" && len(r.progress.entries) > 0) {
		return nil
	}
	return r.finishMaps(ctx, wire.EndRestore{Abort: true}, &stage{mapID: r.progress.mapID})
}

// wasStaged reports whether a previous run filled an existing map's stage from the same backup.
func (r *restore) wasStaged(name string) bool {
	entry := r.progress.entries[name]
	id, ok := r.existing[name]
	return ok && !r.isLost(name) && entry.Revision > 0 && entry.Map == id && entry.CreatedAt.Equal(r.file.CreatedAt)
}

// wasCreated reports whether a previous run created an existing map without filling its stage. Such a map was made
// visible by a registry rebuild.
func (r *restore) wasCreated(name string) bool {
	entry := r.progress.entries[name]
	return entry.New && entry.Map == r.existing[name]
}

// wasRestored reports whether a previous run restored the map, given its current revision.
func (r *restore) wasRestored(name string, revision kv.Revision) bool {
	return r.wasStaged(name) && revision >= r.progress.entries[name].Revision
}

// finishMap reports whether a previous run restored the map. If so, it also moves out any previous keys left in the
// stage.
func (r *restore) finishMap(ctx context.Context, name string) (restored bool, err error) {
	if !r.wasStaged(name) {
		return false, nil
	}
	page, err := r.readStage(ctx, name)
	if err != nil || !r.wasRestored(name, page.Revision) {
		return false, err
	}
	note := "map " + name + " was restored by an earlier run and was left unchanged"
	if page.Details.Stage.Swapped {
		retained, err := r.retainStagedKeys(ctx, name, page)
		if err != nil {
			return false, err
		}
		note += "; its previous keys are in map " + retained
	}
	r.notes = append(r.notes, note)
	return true, nil
}
