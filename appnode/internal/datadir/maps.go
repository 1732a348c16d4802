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
	mapsName     = "maps"
	acceptedName = "accepted.json"
	failedSuffix = ".failed"
	maxReason    = 4 << 10
)

// maxDropped is how many dropped maps a node remembers.
const maxDropped = protocol.MaxDropped

// acceptedFile is the content of accepted.json. The accepted epoch of a map is the newest one in which this replica
// was primary or standby. The replica refuses older primaries, so the epoch must never go back.
type acceptedFile struct {
	fileHeader
	Epochs map[protocol.MapID]protocol.Epoch `json:"epochs"`
}

// loadMaps reads the marks of failed maps and the accepted epochs.
func (d *Dir) loadMaps() error {
	d.accepted = map[protocol.MapID]protocol.Epoch{}
	d.failed = map[protocol.MapID]string{}
	d.pendingEpochs = map[protocol.MapID]protocol.Epoch{}
	d.pendingNames = map[protocol.MapID]string{}
	dir := filepath.Join(d.dir, mapsName)
	if err := d.makeDir(dir); err != nil {
		return err
	}
	// An earlier process may have renamed a file and crashed before the name was
	// durable. Sync it now, or a power cut could undo it after this process has used
	// it.
	if err := errors.Join(d.fs.SyncDir(op, dir), d.fs.SyncDir(op, d.dir)); err != nil {
		return err
	}
	names, err := d.fs.ReadDir(op, dir)
	if err != nil {
		return err
	}
	for _, n := range names {
		var id protocol.MapID
		_, err := fmt.Sscanf(n.Name(), "%d", &id)
		if err != nil || n.Name() != fmt.Sprintf("%d%s", id, failedSuffix) {
			continue
		}
		b, err := disk.ReadFile(d.fs, op, d.mapPath(id, failedSuffix))
		if err != nil && !disk.IsCorrupt(err) { // The mark is valid without its text.
			return err
		}
		d.failed[id] = cleanReason(string(b))
	}
	return d.loadAccepted()
}

// loadAccepted reads accepted.json. If the file is lost or cannot be read, it marks all maps as failed.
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
	if newer, ok := errors.AsType[formatError](err); ok {
		return fmt.Errorf("%s: %w", acceptedName, newer)
	}
	if err != nil {
		// Without the accepted epoch, a replica could acknowledge records of a replaced
		// primary. So no replica may be used until it has been set aside.
		reason := fmt.Sprintf("accepted epochs are unknown: %s: %v", acceptedName, err)
		for id := range d.identity.Maps {
			d.failed[id], d.pendingMarkers = reason, append(d.pendingMarkers, id)
		}
		if unreadable {
			return nil // The error may be transient, so the next start retries unless the file was replaced.
		}
		return d.flushMarkers()
	}
	if file.Epochs != nil {
		d.accepted, d.pendingEpochs = file.Epochs, maps.Clone(file.Epochs)
	}
	return nil
}

// flushMarkers makes the marks of the maps in d.unmarked durable. The caller holds writeLock.
func (d *Dir) flushMarkers() error {
	for _, id := range d.pendingMarkers {
		if reason, failed := d.Failed(id); failed {
			if err := d.markFailed(id, reason); err != nil {
				return err
			}
		}
	}
	d.pendingMarkers = nil
	return nil
}

// MapDir returns the directory of a map's journal.
func (d *Dir) MapDir(id protocol.MapID) string { return d.mapPath(id, "") }

// mapPath returns the path maps/ID, with suffix appended.
func (d *Dir) mapPath(id protocol.MapID, suffix string) string {
	return filepath.Join(d.dir, mapsName, fmt.Sprintf("%d%s", id, suffix))
}

// Maps returns the maps whose data was created here, with their names. If the data of such a map is missing, it was
// lost, and the replica must not pass for a new one. The caller must not modify the result.
func (d *Dir) Maps() map[protocol.MapID]string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Maps
}

// SetMap durably stores that the data of a map was created. It refuses a dropped map. Concurrent calls share one
// write of the file.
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
		// Create accepted.json before the first map is listed. From then on, a missing file means that the epochs
		// were lost.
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

// AcceptedEpoch returns the accepted epoch of a map, 0 if there is none.
func (d *Dir) AcceptedEpoch(id protocol.MapID) protocol.Epoch {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.accepted[id]
}

// SetAcceptedEpoch durably stores the accepted epoch of a map. It refuses an epoch below one that was passed
// before. Concurrent calls share one write of the file, since a failover changes the epochs of many maps at once.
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
		return nil // an earlier write has stored it
	}
	return d.writeAccepted(fmt.Sprintf("accept epoch %d of map %d", epoch, id))
}

// writeAccepted stores the pending epochs of all maps. An error begins with what. The caller holds writeLock.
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

// Failed returns why the map's data was marked as failed, and false if it was not.
func (d *Dir) Failed(id protocol.MapID) (reason string, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	reason, ok = d.failed[id]
	return reason, ok
}

// MarkFailed marks the map's data as unusable, for this and every later start, until it is set aside. A broken disk
// may be the reason, so writing the mark can fail too. After an error the mark holds for this process, but may not
// be durable.
func (d *Dir) MarkFailed(id protocol.MapID, reason string) error {
	defer d.lockWrites()()
	return d.markFailed(id, reason)
}

// markFailed is MarkFailed for callers that hold writeLock.
func (d *Dir) markFailed(id protocol.MapID, reason string) error {
	reason = cleanReason(reason)
	d.mu.Lock()
	d.failed[id] = reason
	d.mu.Unlock()
	if err := d.reserve.Do(func() error { return d.writeFailureMarker(id, reason) }); err != nil {
		return fmt.Errorf("mark map %d as failed: %w", id, err)
	}
	return nil
}

// writeFailureMarker creates the file maps/ID.failed. The existence of the file is the mark, and its text is only an
// explanation. So it uses no temporary file, and makes the name durable first: a failing disk may still manage that
// much.
func (d *Dir) writeFailureMarker(id protocol.MapID, reason string) error {
	f, err := d.fs.OpenFile(op, d.mapPath(id, failedSuffix), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	err = d.fs.SyncDir(op, filepath.Join(d.dir, mapsName))
	_, werr := f.Write([]byte(reason + "\n"))
	return errors.Join(err, werr, f.Sync(op), f.Close())
}

// cleanReason trims the reason of a failure and limits its length. It never returns an empty text, although a crash
// can leave the file of a mark empty.
func cleanReason(s string) string {
	s = strings.Trim(s, "\x00\n ")
	if s == "" {
		return "marked as failed by a previous process, reason not recorded"
	}
	return s[:min(len(s), maxReason)]
}

// Quarantine moves the data of a map to aside/, together with a file that says why. The caller has closed the map's
// files.
//
// Afterwards the replica is empty, and its accepted epoch is at least epoch. Pass the epoch of the configuration
// which shows that this replica is not in sync. Otherwise a replica whose accepted epoch was lost could follow a
// replaced primary.
//
// After a crash or an error the map may still be marked as failed, or be listed without its data. It must then be
// set aside again.
func (d *Dir) Quarantine(id protocol.MapID, reason string, epoch protocol.Epoch) error {
	defer d.lockWrites()()
	_, err := d.quarantine(id, reason, epoch)
	return err
}

// Release deletes the data of a map that other nodes hold now. It treats the accepted epoch as Quarantine does. The
// caller has closed the map's files.
func (d *Dir) Release(id protocol.MapID, epoch protocol.Epoch) error {
	defer d.lockWrites()()
	quarantined, err := d.quarantine(id, "the map has moved to other nodes", epoch)
	if err != nil || quarantined == "" {
		return err
	}
	return d.removeAll(quarantined)
}

// quarantine does the work of Quarantine, and returns the new path of the data, or "" if there was none. The map is
// marked as failed first and unmarked last, so no start uses a state in between. The caller holds writeLock.
func (d *Dir) quarantine(id protocol.MapID, reason string, epoch protocol.Epoch) (quarantined string, err error) {
	if err := d.markFailed(id, reason); err != nil {
		return "", err
	}
	if _, err := d.fs.Stat(op, d.MapDir(id)); err == nil {
		err = d.writeFile(filepath.Join(d.MapDir(id), "reason"), []byte(reason+"\n"))
		if err == nil || disk.IsCorrupt(err) { // A corrupt directory may still be renamed.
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
	return quarantined, d.forget(id)
}

// moveToQuarantine durably renames the map's directory to an unused name under aside/, and returns the new path.
func (d *Dir) moveToQuarantine(id protocol.MapID) (to string, err error) {
	quarantined := filepath.Join(d.dir, quarantineName)
	if err := d.makeDir(quarantined); err != nil {
		return "", err
	}
	for i := 1; ; i++ {
		to = filepath.Join(quarantined, fmt.Sprintf("map-%d-%d", id, i))
		_, err := d.fs.Stat(op, to)
		if err == nil {
			continue
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
		if err := d.fs.Rename(op, d.MapDir(id), to); err != nil {
			return "", err
		}
		return to, errors.Join(d.fs.SyncDir(op, quarantined), d.fs.SyncDir(op, filepath.Join(d.dir, mapsName)))
	}
}

// forget removes a map without data from the identity, and deletes its mark of failure. The accepted epoch stays.
// The caller holds writeLock.
func (d *Dir) forget(id protocol.MapID) error {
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

// Dropped returns the dropped maps that this node knows of, newest last. The caller must not modify the result.
func (d *Dir) Dropped() []protocol.MapID {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Dropped
}

// SetDropped durably adds maps to the list of dropped ones, newest last. Only the newest protocol.MaxDropped are
// kept. [Dir.Drop] deletes their data.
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

// Drop deletes the data and the accepted epoch of a map. The caller has closed the map's files, and has passed the
// map to SetDropped. After a crash, the next Open then deletes what is left.
func (d *Dir) Drop(id protocol.MapID) error {
	defer d.lockWrites()()
	if err := d.removeAll(d.MapDir(id)); err != nil {
		return fmt.Errorf("delete map %d: %w", id, err)
	}
	if err := d.forget(id); err != nil {
		return err
	}
	d.mu.Lock()
	delete(d.pendingEpochs, id)
	d.mu.Unlock()
	return d.writeAccepted(fmt.Sprintf("delete map %d", id))
}

// finishDrops deletes what is left of dropped maps, in case a crash interrupted or prevented Drop.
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
