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
// It writes nothing in the maps' directories, because a write for each of hundreds of maps would wear out an SD card.
func (d *Dir) Rehearse() error {
	if d.CheckPath() != nil {
		return nil // The node is stopping, and the path may belong to another directory.
	}

	if err := d.checkAccess(d.dir, append([]string{mapsName, reserveName}, scrubbedNames...)); err != nil {
		return err
	}
	for _, id := range slices.Sorted(maps.Keys(d.Maps())) { // Sorted, so that the same fault gives the same error.
		if err := d.checkJournalAccess(d.MapDir(id)); err != nil {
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

// checkJournalAccess calls checkAccess for a map's directory and all of its entries.
func (d *Dir) checkJournalAccess(dir string) error {
	entries, err := d.fs.ReadDir(accessOp, dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	var names []string
	for _, entry := range entries {
		names = append(names, entry.Name())
	}
	return d.checkAccess(dir, names)
}

// checkAccess returns an error unless this process may read and modify dir and the named entries in it. It skips those
// that do not exist, because some files are optional, and segments and maps can be deleted at any time.
func (d *Dir) checkAccess(dir string, names []string) error {
	for _, name := range append([]string{"."}, names...) {
		err := d.fs.Access(accessOp, filepath.Join(dir, name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}
