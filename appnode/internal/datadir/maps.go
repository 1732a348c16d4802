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

// maxDropped bounds the dropped maps that a node remembers.
const maxDropped = protocol.MaxDropped

// acceptedFile is the contents of accepted.json.
type acceptedFile struct {
	seal
	Epochs map[protocol.MapID]protocol.Epoch `json:"epochs"`
}

// loadMaps reads the accepted epochs and the marks of failed maps.
func (d *Dir) loadMaps() error {
	d.accepted, d.wanted, d.failed, d.named = map[protocol.MapID]protocol.Epoch{}, map[protocol.MapID]protocol.Epoch{}, map[protocol.MapID]string{}, map[protocol.MapID]string{}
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
		var g protocol.MapID
		if _, err := fmt.Sscanf(n.Name(), "%d", &g); err != nil || n.Name() != fmt.Sprintf("%d%s", g, failedSuffix) {
			continue
		}
		b, err := disk.ReadFile(d.fs, op, d.mapPath(g, failedSuffix))
		if err != nil {
			return err
		}
		d.failed[g] = reason(string(b))
	}
	return d.loadAccepted()
}

func (d *Dir) loadAccepted() error {
	b, err := disk.ReadFile(d.fs, op, filepath.Join(d.dir, acceptedName))
	if errors.Is(err, fs.ErrNotExist) && len(d.identity.Maps) == 0 {
		return nil
	}
	var a acceptedFile
	if err == nil {
		err = decode(b, &a)
	}
	if newer, ok := errors.AsType[formatError](err); ok {
		return fmt.Errorf("%s: %w", acceptedName, newer)
	}
	if err != nil {
		// Without the accepted epoch, a replica could acknowledge records of a replaced
		// primary. So none may be used until it has been set aside.
		for g := range d.identity.Maps {
			if err := d.markFailed(g, fmt.Sprintf("the accepted epochs are not known: %s: %v", acceptedName, err)); err != nil {
				return err
			}
		}
		return nil
	}
	if a.Epochs != nil {
		d.accepted, d.wanted = a.Epochs, maps.Clone(a.Epochs)
	}
	return nil
}

// MapDir returns the directory of a map's journal.
func (d *files) MapDir(g protocol.MapID) string { return d.mapPath(g, "") }

func (d *files) mapPath(g protocol.MapID, suffix string) string {
	return filepath.Join(d.dir, mapsName, fmt.Sprintf("%d%s", g, suffix))
}

// Maps returns the maps whose data was created here, with their names. If their data is
// missing, it was lost: the replica must not pass for a new one.
func (d *Dir) Maps() map[protocol.MapID]string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Maps
}

// SetMap records durably that the data of a map was created. One write of the file serves all
// calls that wait for it.
func (d *Dir) SetMap(g protocol.MapID, name string) error {
	d.mu.Lock()
	d.named[g] = name
	d.mu.Unlock()
	defer d.take()()
	defer func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.named, g)
	}()
	if has, ok := d.Maps()[g]; ok && has == name {
		return nil
	}
	if slices.Contains(d.identity.Dropped, g) {
		return fmt.Errorf("map %s (%d) was dropped", name, g)
	}
	if len(d.Maps()) == 0 {
		// From now on, a missing file means that the epochs were lost.
		if err := d.writeAccepted("begin " + acceptedName); err != nil {
			return err
		}
	}
	next := d.identity
	next.Maps = maps.Clone(next.Maps)
	if next.Maps == nil {
		next.Maps = map[protocol.MapID]string{}
	}
	d.mu.Lock()
	maps.Copy(next.Maps, d.named)
	d.mu.Unlock()
	if err := d.replaceIdentity(next); err != nil {
		return fmt.Errorf("remember map %s: %w", name, err)
	}
	return nil
}

// AcceptedEpoch returns the accepted epoch of a map, 0 if there is none.
func (d *Dir) AcceptedEpoch(g protocol.MapID) protocol.Epoch {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.accepted[g]
}

// SetAcceptedEpoch stores the accepted epoch. It is durable when the call returns. A
// lower epoch is refused. One write of the file serves all calls that wait for it, since
// a failover changes the epochs of many maps at once.
func (d *Dir) SetAcceptedEpoch(g protocol.MapID, e protocol.Epoch) error {
	d.mu.Lock()
	has := d.wanted[g]
	d.wanted[g] = max(has, e)
	d.mu.Unlock()
	if e < has {
		return fmt.Errorf("epoch %d of map %d has been accepted: epoch %d is over", has, g, e)
	}
	defer d.take()()
	if d.AcceptedEpoch(g) >= e {
		return nil
	}
	return d.writeAccepted(fmt.Sprintf("accept epoch %d of map %d", e, g))
}

// writeAccepted stores the wanted epochs. The caller holds turn.
func (d *Dir) writeAccepted(what string) error {
	d.mu.Lock()
	next := maps.Clone(d.wanted)
	d.mu.Unlock()
	if err := d.replace(acceptedName, &acceptedFile{Epochs: next}); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	d.mu.Lock()
	d.accepted = next
	d.mu.Unlock()
	return nil
}

// Failed returns why the map's data was marked as corrupt, if it was.
func (d *Dir) Failed(g protocol.MapID) (why string, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	why, ok = d.failed[g]
	return why, ok
}

// MarkFailed marks the map's data as corrupt, for this and every later start, until it
// is set aside. The disk itself may be the reason. So the mark may fail too: then an
// error says that it may not be durable.
func (d *Dir) MarkFailed(g protocol.MapID, why string) error {
	defer d.take()()
	return d.markFailed(g, why)
}

func (d *Dir) markFailed(g protocol.MapID, why string) error {
	why = reason(why)
	d.mu.Lock()
	d.failed[g] = why
	d.mu.Unlock()
	if err := d.reserve.Do(func() error { return d.writeMark(g, why) }); err != nil {
		return fmt.Errorf("mark map %d as failed: %w", g, err)
	}
	return nil
}

// writeMark creates the file under its final name, and makes the name durable before
// writing the reason. The existence of the file is the mark.
func (d *files) writeMark(g protocol.MapID, why string) error {
	f, err := d.fs.OpenFile(op, d.mapPath(g, failedSuffix), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	err = d.fs.SyncDir(op, filepath.Join(d.dir, mapsName))
	_, werr := f.Write([]byte(why + "\n"))
	return errors.Join(err, werr, f.Sync(op), f.Close())
}

// reason returns the text of a mark. It may be empty after a crash.
func reason(s string) string {
	s = strings.Trim(s, "\x00\n ")
	if s == "" {
		return "an earlier process gave the data up, and could not write down why"
	}
	return s[:min(len(s), maxReason)]
}

// SetAside moves the data of a map to aside/, with the reason in a file. Afterwards the
// replica is empty, and has accepted at least the given epoch: that of the configuration
// which shows that this replica does not count as in sync. Without it, a replica whose
// accepted epoch was lost could follow a replaced primary. The caller has closed the map's
// files.
//
// After a crash or an error the map is still marked as failed, or its data is gone: then it
// must be set aside again.
func (d *Dir) SetAside(g protocol.MapID, why string, epoch protocol.Epoch) error {
	defer d.take()()
	_, err := d.setAside(g, why, epoch)
	return err
}

// Release deletes the data of a map that other nodes hold now. Like SetAside it keeps the
// accepted epoch.
func (d *Dir) Release(g protocol.MapID, epoch protocol.Epoch) error {
	defer d.take()()
	aside, err := d.setAside(g, "other nodes hold the map now", epoch)
	if err != nil || aside == "" {
		return err
	}
	return d.removeAll(aside)
}

// setAside returns where the data is now, "" if there was none.
func (d *Dir) setAside(g protocol.MapID, why string, epoch protocol.Epoch) (aside string, err error) {
	if err := d.markFailed(g, why); err != nil {
		return "", err
	}
	if _, err := d.fs.Stat(op, d.MapDir(g)); err == nil {
		err = d.write(filepath.Join(d.MapDir(g), "reason"), []byte(why+"\n"))
		if err == nil {
			aside, err = d.moveAside(g)
		}
		if err != nil {
			return "", fmt.Errorf("set map %d aside: %w", g, err)
		}
	}
	d.mu.Lock()
	d.wanted[g] = max(d.wanted[g], epoch)
	d.mu.Unlock()
	if err := d.writeAccepted(fmt.Sprintf("set map %d aside", g)); err != nil {
		return "", err
	}
	return aside, d.forget(g)
}

func (d *files) moveAside(g protocol.MapID) (to string, err error) {
	aside := filepath.Join(d.dir, asideName)
	if err := d.makeDir(aside); err != nil {
		return "", err
	}
	for i := 1; ; i++ {
		to = filepath.Join(aside, fmt.Sprintf("map-%d-%d", g, i))
		_, err := d.fs.Stat(op, to)
		if err == nil {
			continue
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
		if err := d.fs.Rename(op, d.MapDir(g), to); err != nil {
			return "", err
		}
		return to, errors.Join(d.fs.SyncDir(op, aside), d.fs.SyncDir(op, filepath.Join(d.dir, mapsName)))
	}
}

// forget removes what is remembered of a map without data, except its accepted epoch.
func (d *Dir) forget(g protocol.MapID) error {
	next := d.identity
	next.Maps = maps.Clone(next.Maps)
	delete(next.Maps, g)
	if err := d.replaceIdentity(next); err != nil {
		return fmt.Errorf("forget map %d: %w", g, err)
	}
	if err := d.fs.Remove(op, d.mapPath(g, failedSuffix)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("forget map %d: %w", g, err)
	}
	d.mu.Lock()
	delete(d.failed, g)
	d.mu.Unlock()
	return d.fs.SyncDir(op, filepath.Join(d.dir, mapsName))
}

// Dropped returns the maps that were dropped, as far as this node knows.
func (d *Dir) Dropped() []protocol.MapID {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Dropped
}

// SetDropped remembers that maps were dropped, newest last. [Dir.Drop] deletes their data.
func (d *Dir) SetDropped(dropped []protocol.MapID) error {
	defer d.take()()
	next := d.identity
	for _, g := range dropped {
		if !slices.Contains(next.Dropped, g) {
			next.Dropped = append(slices.Clip(next.Dropped), g)
		}
	}
	if len(next.Dropped) == len(d.identity.Dropped) {
		return nil
	}
	next.Dropped = next.Dropped[max(0, len(next.Dropped)-maxDropped):]
	if err := d.replaceIdentity(next); err != nil {
		return fmt.Errorf("remember dropped maps: %w", err)
	}
	return nil
}

// Drop deletes the data of a dropped map. The caller has closed the map's files. After a
// crash, the next Open deletes what is left.
func (d *Dir) Drop(g protocol.MapID) error {
	defer d.take()()
	if err := d.removeAll(d.MapDir(g)); err != nil {
		return fmt.Errorf("drop map %d: %w", g, err)
	}
	if err := d.forget(g); err != nil {
		return err
	}
	d.mu.Lock()
	delete(d.wanted, g)
	d.mu.Unlock()
	return d.writeAccepted(fmt.Sprintf("drop map %d", g))
}

// dropLeft finishes every Drop that crashed.
func (d *Dir) dropLeft() error {
	for _, g := range d.identity.Dropped {
		delete(d.accepted, g)
		delete(d.wanted, g)
		_, there := d.identity.Maps[g]
		if _, err := d.fs.Stat(op, d.MapDir(g)); err == nil || there {
			if err := d.Drop(g); err != nil {
				return err
			}
		}
	}
	return nil
}
