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

// progress is what the runs of one restore of a cluster have done so far.
//
// Such a restore becomes visible in several steps, because the journals of the maps and the registry share no
// transaction. If it ends between two steps, the cluster serves, and looks whole. So the restore first creates the
// hidden map [wire.ProgressMap], and drops it last. While that map exists, the status says that the restore is not
// finished, and the monitors refuse backups. A field in the registry would need a feature level, and the restore must
// also work in a cluster whose upgrade is not finished.
//
// A later run must not restore a map again, because clients may have written to it since. To note "done" after the swap
// would leave a gap. So the note comes before the swap, and has the revision that the swap will give the map. The map
// is restored if it has reached that revision.
//
// The zero value has no map, and notes nothing. That is so for the restore of one map without Force, and in a cluster
// that has no room for one more map.
type progress struct {
	mapID   protocol.MapID
	entries map[string]progressEntry // by the name of the map; only those of earlier runs
	// resumed means that an earlier run has created the map. changed means that clients may see a step of this run.
	resumed, changed bool
}

// progressEntry is the value of a key in the progress map. The key is the name of a map that is being restored.
type progressEntry struct {
	Map      protocol.MapID `json:"map"`
	Made     time.Time      `json:"made"`     // of the backup
	Revision kv.Revision    `json:"revision"` // of the map after the swap; 0 until the stage is full
	// New means that the restore has created the map, and has not filled its stage yet.
	New bool `json:"new,omitempty"`
	// Forced means that the restore has Force. Overridden is the epoch of the map's last override before the restore.
	Forced     bool           `json:"forced,omitempty"`
	Overridden protocol.Epoch `json:"overridden,omitempty"`
}

// isEmpty reports whether an earlier run has created the progress map, and has changed nothing else.
func (p progress) isEmpty() bool { return p.resumed && len(p.entries) == 0 }

// wasForced reports whether an earlier run had Force.
func (p progress) wasForced() bool {
	for _, entry := range p.entries {
		if entry.Forced {
			return true
		}
	}
	return false
}

// readProgress reads the entries of earlier runs, if there were any.
func (r *restore) readProgress(ctx context.Context) error {
	id := r.state.Progress
	if id == 0 {
		return nil
	}
	r.progress = progress{mapID: id, entries: map[string]progressEntry{}, resumed: true}
	primary, end := r.Primary(id)
	defer end()
	_, all, err := readPages(ctx, primary.Range, kv.RangeRequest{Map: id, Source: kv.ForBackup})
	if err == nil {
		err = all(func(e kv.BackupEntry) error {
			var entry progressEntry
			err := json.Unmarshal([]byte(e.Value), &entry)
			r.progress.entries[e.Key] = entry
			return err
		})
	}
	if err != nil {
		return fmt.Errorf("read map %s: %w", wire.ProgressMap, err)
	}
	return nil
}

// beginProgress creates the progress map, unless it exists, or the restore needs its place.
func (r *restore) beginProgress(ctx context.Context) error {
	needed := len(r.existing)
	for _, name := range r.file.Maps {
		if _, ok := r.existing[name]; !ok && r.Map == "" {
			needed++
		}
	}
	if r.Replace {
		needed++ // This is the map for the former keys.
	}
	_, taken := r.existing[wire.ProgressMap]
	if r.progress.resumed || needed >= protocol.MaxMaps || taken {
		return nil
	}
	s, err := r.beginMap(ctx, wire.ProgressMap, 0)
	if err == nil {
		r.progress.mapID = s.mapID
	}
	return err
}

// recordProgress stores the entry of a map.
func (r *restore) recordProgress(ctx context.Context, name string, entry progressEntry) error {
	entry.Made, entry.Forced = r.file.Made, r.Force != nil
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
	primary, end := r.Primary(id)
	defer end()
	if _, err := primary.Txn(ctx, &kv.Txn{Map: id, Then: []kv.Op{op}}); err != nil {
		return fmt.Errorf("write to map %s: %w", wire.ProgressMap, err)
	}
	return nil
}

// endProgress drops the progress map. The restore of one map leaves it if earlier runs have begun with other maps.
func (r *restore) endProgress(ctx context.Context) error {
	delete(r.progress.entries, r.Map)
	if r.progress.mapID == 0 || (r.Map != "" && len(r.progress.entries) > 0) {
		return nil
	}
	return r.endMaps(ctx, wire.EndRestore{Abort: true}, &stage{mapID: r.progress.mapID})
}

// wasStaged reports whether an earlier run has filled the stage of an existing map from the same backup.
func (r *restore) wasStaged(name string) bool {
	entry := r.progress.entries[name]
	id, ok := r.existing[name]
	return ok && !r.isLost(name) && entry.Revision > 0 && entry.Map == id && entry.Made.Equal(r.file.Made)
}

// wasCreated reports whether an earlier run has created an existing map, and has not filled its stage. An adoption has
// then made the map visible.
func (r *restore) wasCreated(name string) bool {
	entry := r.progress.entries[name]
	return entry.New && entry.Map == r.existing[name]
}

// wasRestored reports whether an earlier run has restored a map that now has the given revision.
func (r *restore) wasRestored(name string, revision kv.Revision) bool {
	return r.wasStaged(name) && revision >= r.progress.entries[name].Revision
}

// finishMap reports whether an earlier run has restored a map. If so, it also moves former keys that are still in the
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
		kept, err := r.retainStagedKeys(ctx, name, page)
		if err != nil {
			return false, err
		}
		note += "; its previous keys are in map " + kept
	}
	r.notes = append(r.notes, note)
	return true, nil
}
