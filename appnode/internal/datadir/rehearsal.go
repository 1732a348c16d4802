package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"syscall"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// A standby writes only to open, preallocated files, so it does not notice a full disk or a changed owner. The first
// operation to fail would be its promotion or its next start. This file tests in advance what those need.

const (
	rehearsalName = "rehearsal"
	rehearsalOp   = "rehearsal"
	accessOp      = "rehearsal access"
)

// CheckFreeSpace returns an error that satisfies disk.IsFull if a new file of n bytes would not fit. It writes nothing,
// and returns nil if the file system does not report its free space.
//
// The reserve does not count. Once root has used the blocks that ext4 reserves for it, freeing the reserve only repays
// that debt, and gives this process nothing.
func (d *Dir) CheckFreeSpace(n int64) error {
	free, err := d.fs.Available(rehearsalOp, d.dir)
	if disk.IsFull(err) {
		return err
	}
	if err == nil && free < n {
		return fmt.Errorf("%s needs %s free: %w", d.dir, protocol.FormatSize(n), syscall.ENOSPC)
	}
	return nil
}

// Rehearse returns an error if a promotion or a restart could not use the directory. It checks the access to every
// file that they need, and then replaces a small file in the way that they replace accepted.json and identity.json.
// It must not be called concurrently.
//
// journalUses reports whether a name in a map's directory belongs to the journal. Entries that the node never uses are
// ignored, because a file that root has left there would otherwise raise a false alarm.
//
// It writes nothing in the maps' directories, because a write for each of hundreds of maps would wear out an SD card.
func (d *Dir) Rehearse(journalUses func(name string) bool) error {
	if d.CheckPath() != nil {
		return nil // The node is stopping, and the path may belong to another directory.
	}

	if err := d.checkAccess(d.dir, neededNames()); err != nil {
		return err
	}
	for _, id := range slices.Sorted(maps.Keys(d.Maps())) { // Sorted, so that the same fault gives the same error.
		if err := d.checkMapAccess(id, journalUses); err != nil {
			return err
		}
	}

	// The file must not be empty, or it would need no block.
	name := filepath.Join(d.dir, rehearsalName)
	if err := disk.WriteFile(d.fs, rehearsalOp, name, make([]byte, 4<<10)); err != nil {
		return err
	}
	return d.fs.Remove(rehearsalOp, name)
}

// neededNames returns the entries of the data directory that the node writes, or that must be free for it to create. It
// omits the generation files themselves, because the disk probe overwrites them.
func neededNames() []string {
	names := []string{mapsName, lockName, reserveName}
	for _, name := range scrubbedNames {
		names = append(names, name, name+disk.TempSuffix)
	}
	return append(names, generationName+disk.TempSuffix, secondGenerationName+disk.TempSuffix)
}

// checkMapAccess checks the access to a map's failure marker, its directory, its clock and its journal's files.
func (d *Dir) checkMapAccess(id protocol.MapID, journalUses func(name string) bool) error {
	if err := d.checkPathAccess(d.mapPath(id, failedSuffix)); err != nil {
		return err
	}

	entries, err := d.fs.ReadDir(accessOp, d.MapDir(id))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	names := []string{clockBaseName, clockBaseName + disk.TempSuffix}
	for _, entry := range entries {
		if journalUses(entry.Name()) {
			names = append(names, entry.Name())
		}
	}
	return d.checkAccess(d.MapDir(id), names)
}

// checkAccess calls checkPathAccess for dir and the named entries in it.
func (d *Dir) checkAccess(dir string, names []string) error {
	for _, name := range append([]string{"."}, names...) {
		if err := d.checkPathAccess(filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return nil
}

// checkPathAccess returns an error unless this process may read and modify path. It accepts a path that does not exist,
// because some files are optional, and segments and maps can be deleted at any time.
func (d *Dir) checkPathAccess(path string) error {
	if err := d.fs.Access(accessOp, path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
