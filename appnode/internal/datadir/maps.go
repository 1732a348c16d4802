package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

const (
	mapsName       = "maps"
	acceptedName   = "accepted.json"
	failedSuffix   = ".failed"
	maxReasonBytes = 4 << 10
)

// maxDropped is the maximum number of deleted map IDs that a node retains.
const maxDropped = protocol.MaxDropped

// acceptedFile is the content of accepted.json. A map's accepted epoch is the latest epoch in which this replica was a
// primary or standby. The replica uses it to fence older primaries, so it must never decrease.
type acceptedFile struct {
	fileHeader
	Epochs map[protocol.MapID]protocol.Epoch `json:"epochs"`
}

// loadMaps reads the failure markers and the accepted epochs.
func (d *Dir) loadMaps() error {
	d.accepted = map[protocol.MapID]protocol.Epoch{}
	d.failed = map[protocol.MapID]string{}
	d.pendingEpochs = map[protocol.MapID]protocol.Epoch{}
	d.pendingNames = map[protocol.MapID]string{}
	dir := filepath.Join(d.dir, mapsName)
	if err := d.mkdir(dir); err != nil {
		return err
	}
	// A previous process may have crashed between a rename and the directory sync. Sync now, or a power loss could undo
	// the rename after this process has relied on it.
	if err := errors.Join(d.fs.SyncDir(op, dir), d.fs.SyncDir(op, d.dir)); err != nil {
		return err
	}
	entries, err := d.fs.ReadDir(op, dir)
	if err != nil {
		return err
	}
	for _, n := range entries {
		var id protocol.MapID
		_, err := fmt.Sscanf(n.Name(), "%d", &id)
		if err != nil || n.Name() != fmt.Sprintf("%d%s", id, failedSuffix) {
			continue
		}
		b, err := disk.ReadFile(d.fs, op, d.mapPath(id, failedSuffix))
		if err != nil && !disk.IsCorrupt(err) { // The marker is valid even without its text.
			return err
		}
		d.failed[id] = sanitizeReason(string(b))
	}
	return d.loadAccepted()
}

// loadAccepted reads accepted.json. If the file is missing or unreadable, it marks all maps as failed.
func (d *Dir) loadAccepted() error {
	b, err := disk.ReadFile(d.fs, op, filepath.Join(d.dir, acceptedName))
	if errors.Is(err, fs.ErrNotExist) && len(d.identity.Maps) == 0 {
		return nil
	}
	unreadable := disk.IsCorrupt(err)
	if err != nil && !unreadable && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var file acceptedFile
	if err == nil {
		err = decode(b, &file)
	}
	if formatErr, ok := errors.AsType[formatError](err); ok {
		return fmt.Errorf("%s: %w", acceptedName, formatErr)
	}
	if err != nil {
		// Without its accepted epoch, a replica could acknowledge records from a deposed primary, so no replica may be
		// used until it has been quarantined.
		reason := fmt.Sprintf("accepted epochs are unknown: %s: %v", acceptedName, err)
		for id := range d.identity.Maps {
			d.failed[id], d.pendingMarkers = reason, append(d.pendingMarkers, id)
		}
		if unreadable {
			return nil // The error may be transient, so the next start retries unless the file has been replaced.
		}
		return d.flushMarkers()
	}
	if file.Epochs != nil {
		d.accepted, d.pendingEpochs = file.Epochs, maps.Clone(file.Epochs)
	}
	return nil
}

// flushMarkers persists the failure markers of the maps in d.pendingMarkers. The caller must hold writeLock.
func (d *Dir) flushMarkers() error {
	for _, id := range d.pendingMarkers {
		if reason, failed := d.FailureReason(id); failed {
			if err := d.markFailed(id, reason); err != nil {
				return err
			}
		}
	}
	d.pendingMarkers = nil
	return nil
}

// MapDir returns a map's journal directory.
func (d *Dir) MapDir(id protocol.MapID) string { return d.mapPath(id, "") }

// mapPath returns the path maps/ID with suffix appended.
func (d *Dir) mapPath(id protocol.MapID, suffix string) string {
	return filepath.Join(d.dir, mapsName, fmt.Sprintf("%d%s", id, suffix))
}

// Maps returns the IDs and names of the maps whose data was created here. If a listed map's data is missing, it has
// been lost, and the replica must not be treated as new. The caller must not modify the result.
func (d *Dir) Maps() map[protocol.MapID]string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Maps
}

// SetMap durably records that a map's data has been created. It rejects a deleted map. Concurrent calls are batched
// into one write.
func (d *Dir) SetMap(id protocol.MapID, name string) error {
	d.mu.Lock()
	d.pendingNames[id] = name
	d.mu.Unlock()
	defer d.lockWrites()()
	defer func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.pendingNames, id)
	}()
	if stored, ok := d.Maps()[id]; ok && stored == name {
		return nil
	}
	if slices.Contains(d.identity.Dropped, id) {
		return fmt.Errorf("map %s (%d) was deleted", name, id)
	}
	if len(d.Maps()) == 0 {
		// Create accepted.json before listing the first map, so that from then on a missing file means the epochs were
		// lost.
		if err := d.writeAccepted("create " + acceptedName); err != nil {
			return err
		}
	}
	next := d.identity
	next.Maps = maps.Clone(next.Maps)
	if next.Maps == nil {
		next.Maps = map[protocol.MapID]string{}
	}
	d.mu.Lock()
	maps.Copy(next.Maps, d.pendingNames)
	d.mu.Unlock()
	if err := d.replaceIdentity(next); err != nil {
		return fmt.Errorf("register map %s: %w", name, err)
	}
	return nil
}

// AcceptedEpoch returns a map's accepted epoch, or 0 if it has none.
func (d *Dir) AcceptedEpoch(id protocol.MapID) protocol.Epoch {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.accepted[id]
}

// SetAcceptedEpoch persists a map's accepted epoch. It rejects an epoch lower than one passed previously. Concurrent
// calls are batched into one write, because a failover changes the epochs of many maps at the same time.
func (d *Dir) SetAcceptedEpoch(id protocol.MapID, epoch protocol.Epoch) error {
	d.mu.Lock()
	highest := d.pendingEpochs[id]
	d.pendingEpochs[id] = max(highest, epoch)
	d.mu.Unlock()
	if epoch < highest {
		return fmt.Errorf("already accepted epoch %d of map %d: epoch %d is stale", highest, id, epoch)
	}
	defer d.lockWrites()()
	if d.AcceptedEpoch(id) >= epoch {
		return nil // already persisted by an earlier write
	}
	return d.writeAccepted(fmt.Sprintf("accept epoch %d of map %d", epoch, id))
}

// writeAccepted persists the pending epochs of all maps, prefixing any error with action. The caller must hold
// writeLock.
func (d *Dir) writeAccepted(action string) error {
	if err := d.flushMarkers(); err != nil {
		return fmt.Errorf("%s: %w", action, err)
	}
	d.mu.Lock()
	next := maps.Clone(d.pendingEpochs)
	d.mu.Unlock()
	if err := d.writeJSON(acceptedName, &acceptedFile{Epochs: next}); err != nil {
		return fmt.Errorf("%s: %w", action, err)
	}
	d.mu.Lock()
	d.accepted = next
	d.mu.Unlock()
	return nil
}

// FailureReason reports whether the map's data is marked as failed, and why.
func (d *Dir) FailureReason(id protocol.MapID) (reason string, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	reason, ok = d.failed[id]
	return reason, ok
}

// MarkFailed marks the map's data as unusable until it is quarantined, including across restarts. Writing the marker
// can itself fail, since the cause may be a broken disk. On error, the marker applies to this process but may not be
// durable.
func (d *Dir) MarkFailed(id protocol.MapID, reason string) error {
	defer d.lockWrites()()
	return d.markFailed(id, reason)
}

// markFailed is MarkFailed for callers that hold writeLock.
func (d *Dir) markFailed(id protocol.MapID, reason string) error {
	reason = sanitizeReason(reason)
	d.mu.Lock()
	d.failed[id] = reason
	d.mu.Unlock()
	if err := d.reserve.Do(func() error { return d.writeFailureMarker(id, reason) }); err != nil {
		return fmt.Errorf("mark map %d as failed: %w", id, err)
	}
	return nil
}

// writeFailureMarker creates maps/ID.failed. The file's existence is the marker and its text is only informational, so
// this uses no temporary file and syncs the directory entry first, which a failing disk may still manage.
func (d *Dir) writeFailureMarker(id protocol.MapID, reason string) error {
	f, err := d.fs.OpenFile(op, d.mapPath(id, failedSuffix), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	err = d.fs.SyncDir(op, filepath.Join(d.dir, mapsName))
	_, werr := f.Write([]byte(reason + "\n"))
	return errors.Join(err, werr, f.Sync(op), f.Close())
}

// sanitizeReason trims and truncates a failure reason. It never returns "", even though a crash can leave a marker file
// empty.
func sanitizeReason(s string) string {
	s = strings.Trim(s, "\x00\n ")
	if s == "" {
		return "marked as failed by a previous process, reason not recorded"
	}
	return s[:min(len(s), maxReasonBytes)]
}

// Quarantine moves a map's data to aside/, along with a file containing reason. The caller must have closed the map's
// files.
//
// Afterwards the replica is empty and its accepted epoch is at least epoch. Pass the epoch of the configuration that
// shows this replica to be out of sync; otherwise a replica that lost its accepted epoch could follow a deposed
// primary.
//
// After a crash or an error, the map may remain marked as failed or be listed without data, and must be quarantined
// again.
func (d *Dir) Quarantine(id protocol.MapID, reason string, epoch protocol.Epoch) error {
	defer d.lockWrites()()
	_, err := d.quarantine(id, reason, epoch)
	return err
}

// Release deletes the data of a map that has moved to other nodes. It updates the accepted epoch as Quarantine does.
// The caller must have closed the map's files.
func (d *Dir) Release(id protocol.MapID, epoch protocol.Epoch) error {
	defer d.lockWrites()()
	quarantined, err := d.quarantine(id, "the map has moved to other nodes", epoch)
	if err != nil || quarantined == "" {
		return err
	}
	return d.removeAll(quarantined)
}

// quarantine implements Quarantine and returns the data's new path, or "" if there was no data. The failure marker is
// written first and removed last, so a restart never uses an intermediate state. The caller must hold writeLock.
func (d *Dir) quarantine(id protocol.MapID, reason string, epoch protocol.Epoch) (quarantined string, err error) {
	if err := d.markFailed(id, reason); err != nil {
		return "", err
	}
	if _, err := d.fs.Stat(op, d.MapDir(id)); err == nil {
		err = d.writeFile(filepath.Join(d.MapDir(id), "reason"), []byte(reason+"\n"))
		if err == nil || disk.IsCorrupt(err) { // Renaming a corrupt directory may still succeed.
			quarantined, err = d.moveToQuarantine(id)
		}
		if err != nil {
			return "", fmt.Errorf("quarantine map %d: %w", id, err)
		}
	}
	d.mu.Lock()
	d.pendingEpochs[id] = max(d.pendingEpochs[id], epoch)
	d.mu.Unlock()
	if err := d.writeAccepted(fmt.Sprintf("quarantine map %d", id)); err != nil {
		return "", err
	}
	return quarantined, d.unregister(id)
}

// moveToQuarantine durably renames the map's directory to an unused name under aside/ and returns the new path.
func (d *Dir) moveToQuarantine(id protocol.MapID) (dest string, err error) {
	quarantined := filepath.Join(d.dir, quarantineName)
	if err := d.mkdir(quarantined); err != nil {
		return "", err
	}
	for i := 1; ; i++ {
		dest = filepath.Join(quarantined, fmt.Sprintf("map-%d-%d", id, i))
		_, err := d.fs.Stat(op, dest)
		if err == nil {
			continue
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
		if err := d.fs.Rename(op, d.MapDir(id), dest); err != nil {
			return "", err
		}
		return dest, errors.Join(d.fs.SyncDir(op, quarantined), d.fs.SyncDir(op, filepath.Join(d.dir, mapsName)))
	}
}

// unregister removes a map that no longer has data from the identity and deletes its failure marker. It retains the
// accepted epoch. The caller must hold writeLock.
func (d *Dir) unregister(id protocol.MapID) error {
	next := d.identity
	next.Maps = maps.Clone(next.Maps)
	delete(next.Maps, id)
	if err := d.replaceIdentity(next); err != nil {
		return fmt.Errorf("unregister map %d: %w", id, err)
	}
	if err := d.fs.Remove(op, d.mapPath(id, failedSuffix)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("unregister map %d: %w", id, err)
	}
	d.mu.Lock()
	delete(d.failed, id)
	d.mu.Unlock()
	return d.fs.SyncDir(op, filepath.Join(d.dir, mapsName))
}

// Dropped returns the deleted maps known to this node, oldest first. The caller must not modify the result.
func (d *Dir) Dropped() []protocol.MapID {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Dropped
}

// SetDropped durably appends to the list of deleted maps, retaining only the latest protocol.MaxDropped entries. Call
// [Dir.Drop] to delete their data.
func (d *Dir) SetDropped(dropped []protocol.MapID) error {
	defer d.lockWrites()()
	next := d.identity
	for _, id := range dropped {
		if !slices.Contains(next.Dropped, id) {
			next.Dropped = append(slices.Clip(next.Dropped), id)
		}
	}
	if len(next.Dropped) == len(d.identity.Dropped) {
		return nil
	}
	next.Dropped = next.Dropped[max(0, len(next.Dropped)-maxDropped):]
	if err := d.replaceIdentity(next); err != nil {
		return fmt.Errorf("record deleted maps: %w", err)
	}
	return nil
}

// Drop deletes a map's data and accepted epoch. The caller must have closed the map's files and passed its ID to
// SetDropped, so that the next Open can finish the deletion after a crash.
func (d *Dir) Drop(id protocol.MapID) error {
	defer d.lockWrites()()
	if err := d.removeAll(d.MapDir(id)); err != nil {
		return fmt.Errorf("delete map %d: %w", id, err)
	}
	if err := d.unregister(id); err != nil {
		return err
	}
	d.mu.Lock()
	delete(d.pendingEpochs, id)
	d.mu.Unlock()
	return d.writeAccepted(fmt.Sprintf("delete map %d", id))
}

// finishDrops removes the remains of deleted maps, in case a crash interrupted or prevented Drop.
func (d *Dir) finishDrops() error {
	for _, id := range d.identity.Dropped {
		delete(d.accepted, id)
		delete(d.pendingEpochs, id)
		_, listed := d.identity.Maps[id]
		if _, err := d.fs.Stat(op, d.MapDir(id)); err == nil || listed {
			if err := d.Drop(id); err != nil {
				return err
			}
		}
	}
	return nil
}
