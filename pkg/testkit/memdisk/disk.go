// Package memdisk provides an in-memory file system for tests that can lose unsynced data, run out of space and inject
// errors.
//
// [Disk] is the file system, and [Disk.PowerLoss] returns a state that it could be in after a power loss. [Faulty]
// wraps any file system and makes selected operations fail or block. Start with disk.go.
//
// The package is for tests. It may import the rest of pkg, except the library.
package memdisk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"understudy.example/pkg/sys/disk"
)

// ErrPowerOff is returned by calls on a Disk after a power loss or Kill.
var ErrPowerOff = errors.New("the power is off")

// Disk is an in-memory [disk.FS]. It is safe for concurrent use.
//
// It tracks visible state and durable state separately. [Disk.PowerLoss] returns what the next process may find after a
// power loss, and [Disk.Kill] returns what it finds after a process crash.
//
// Disk provides the weakest durability that POSIX allows. Real file systems usually preserve more, which hides missing
// fsyncs.
//
//   - A written sector becomes durable on Sync or Datasync of its file. Until then, it survives at random.
//   - A directory entry becomes durable on SyncDir of its directory. Until then, a random prefix of the directory's
//     changes survives.
//
// Each write, truncation, sync, creation, rename and removal counts as one step. [Disk.StopAfter] and [Disk.FillAfter]
// let a test inject a fault after any step.
type Disk struct {
	mu sync.Mutex // guards everything below, the nodes, and the open files
	*state
	off bool // power was lost or the process was killed
}

// state is the part of a Disk that outlives a process.
type state struct {
	root    *node
	pending []change        // directory changes that are not yet durable, oldest first
	locks   map[string]bool // locked paths

	steps         int // steps executed so far
	powerLossStep int // step after which power is lost; 0 means never
	fullStep      int // step at which the disk becomes full; 0 means never

	used        int64 // total size of all files
	capacity    int64 // maximum for used; 0 means unlimited
	copyOnWrite bool  // see Disk.CopyOnWrite
	readOnly    bool  // see Disk.SetReadOnly
}

// New returns an empty file system.
func New() *Disk { return &Disk{state: newState(newDir())} }

func newState(root *node) *state { return &state{root: root, locks: map[string]bool{}} }

// SetCapacity limits the total size of all files; 0 means unlimited. At the limit, growing or creating a file fails
// with ENOSPC.
func (d *Disk) SetCapacity(bytes int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.capacity = bytes
}

// SetReadOnly sets whether every step fails with EROFS, as on a file system that was remounted read-only after a device
// error. The setting survives a power loss.
func (d *Disk) SetReadOnly(on bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.readOnly = on
}

// FillAfter makes the disk full after n more steps, as if other files had consumed the remaining space.
func (d *Disk) FillAfter(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.fullStep = d.steps + n
}

// CopyOnWrite makes the disk behave like btrfs and ZFS. It must be called before any file is created.
//
// An overwrite then allocates new space before freeing the old, so it fails on a full disk, possibly after a partial
// write. Truncate extends a file with a hole, which consumes no space.
func (d *Disk) CopyOnWrite() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.copyOnWrite = true
}

// Corrupt replaces the contents of an existing file with the result of change, which may modify its argument. It
// simulates a device fault: the change is durable, is visible to open files, and does not count as a step.
func (d *Disk) Corrupt(name string, change func([]byte) []byte) error {
	return d.changeFile(name, func(n *node) {
		before := n.usage()
		n.data = change(n.data)
		n.synced = slices.Clone(n.data)
		if n.allocated != nil {
			n.truncate(int64(len(n.data)))
		}
		d.used += n.usage() - before
	})
}

// BreakSector makes reads of the sector at offset in an existing file fail with EIO until the entire sector is
// overwritten. The fault survives a power loss.
func (d *Disk) BreakSector(name string, offset int64) error {
	return d.changeFile(name, func(n *node) {
		if n.bad == nil {
			n.bad = map[int]bool{}
		}
		n.bad[int(offset/sectorSize)] = true
	})
}

func (d *Disk) changeFile(name string, change func(*node)) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, _, n, err := d.find("corrupt", name)
	if err != nil {
		return err
	}
	if n == nil || n.dir {
		return pathError("corrupt", name, fs.ErrNotExist)
	}
	change(n)
	return nil
}

// Used returns the total size of all files.
func (d *Disk) Used() int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.used
}

// Steps returns the number of steps executed so far.
func (d *Disk) Steps() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.steps
}

// StopAfter simulates a power loss after n more steps. All subsequent calls on the disk and its files fail.
func (d *Disk) StopAfter(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.powerLossStep = d.steps + n
	d.off = n == 0
}

// Off reports whether the power is off.
func (d *Disk) Off() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.off
}

// Kill simulates a crash of the process using d. It returns the file system for the next process, with all writes
// intact and all locks released. Subsequent calls on d and its files fail.
func (d *Disk) Kill() *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.off = true
	s := *d.state
	s.locks, s.powerLossStep = map[string]bool{}, 0
	return &Disk{state: &s}
}

// Copy returns a durable clone of the currently visible files, without locks. It simulates an operator copying a data
// directory.
func (d *Disk) Copy() *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	c := &Disk{state: newState(d.root.copy())}
	c.capacity, c.used, c.copyOnWrite = d.capacity, d.used, d.copyOnWrite
	return c
}

// OpenFile implements [disk.FS].
func (d *Disk) OpenFile(_, name string, flag int, _ fs.FileMode) (disk.File, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	dir, base, n, err := d.find("open", name)
	if err != nil {
		return nil, err
	}
	switch {
	case n == nil && flag&os.O_CREATE == 0:
		return nil, pathError("open", name, fs.ErrNotExist)
	case n != nil && flag&os.O_EXCL != 0:
		return nil, pathError("open", name, fs.ErrExist)
	case n != nil && n.dir:
		return nil, pathError("open", name, syscall.EISDIR)
	case n == nil:
		if err := d.stepCreate("open", name); err != nil {
			return nil, err
		}
		n = &node{}
		d.applyEdits(edit{dir, base, n})
	}
	f := &file{disk: d, node: n, name: name, readOnly: flag&(os.O_WRONLY|os.O_RDWR) == 0}
	if flag&os.O_TRUNC != 0 && len(n.data) > 0 {
		if err := f.resize(0); err != nil {
			return nil, err
		}
	}
	return f, nil
}

// Rename implements [disk.FS].
func (d *Disk) Rename(_, old, name string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	oldDir, oldBase, n, err := d.find("rename", old)
	if err != nil {
		return err
	}
	dir, base, replaced, err := d.find("rename", name)
	if err != nil {
		return err
	}
	if n == nil {
		return pathError("rename", old, fs.ErrNotExist)
	}
	if replaced != nil && (replaced.dir || n.dir) {
		return pathError("rename", name, fs.ErrExist)
	}
	if err := d.step(); err != nil {
		return err
	}
	if replaced != nil {
		d.used -= replaced.usage()
	}
	d.applyEdits(edit{oldDir, oldBase, nil}, edit{dir, base, n})
	return nil
}

// Remove implements [disk.FS].
func (d *Disk) Remove(_, name string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	dir, base, n, err := d.find("remove", name)
	switch {
	case err != nil:
		return err
	case n == nil:
		return pathError("remove", name, fs.ErrNotExist)
	case n.dir && len(n.entries) > 0:
		return pathError("remove", name, syscall.ENOTEMPTY)
	}
	if err := d.step(); err != nil {
		return err
	}
	d.used -= n.usage()
	d.applyEdits(edit{dir, base, nil})
	return nil
}

// Mkdir implements [disk.FS].
func (d *Disk) Mkdir(_, name string, _ fs.FileMode) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	dir, base, n, err := d.find("mkdir", name)
	if err != nil {
		return err
	}
	if n != nil {
		return pathError("mkdir", name, fs.ErrExist)
	}
	if err := d.stepCreate("mkdir", name); err != nil {
		return err
	}
	d.applyEdits(edit{dir, base, newDir()})
	return nil
}

// SyncDir implements [disk.FS]. If a pending rename spans two directories, the other directory's earlier changes become
// durable too, but no others do.
func (d *Disk) SyncDir(_, name string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, _, n, err := d.find("syncdir", name)
	if err != nil {
		return err
	}
	if n == nil || !n.dir {
		return pathError("syncdir", name, fs.ErrNotExist)
	}
	if err := d.step(); err != nil {
		return err
	}
	// Iterate in reverse, so that selecting a change also selects the earlier changes in its directories.
	dirs := map[*node]bool{n: true}
	chosen := make([]bool, len(d.pending))
	for i := len(d.pending) - 1; i >= 0; i-- {
		if d.pending[i].affectsAny(dirs) {
			chosen[i] = true
			d.pending[i].mark(dirs)
		}
	}
	var rest []change
	for i, c := range d.pending {
		if chosen[i] {
			c.apply(func(dir *node) map[string]*node { return dir.durable })
		} else {
			rest = append(rest, c)
		}
	}
	d.pending = rest
	return nil
}

// ReadDir implements [disk.FS].
func (d *Disk) ReadDir(_, name string) ([]fs.DirEntry, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, _, n, err := d.find("readdir", name)
	if err != nil {
		return nil, err
	}
	if n == nil || !n.dir {
		return nil, pathError("readdir", name, fs.ErrNotExist)
	}
	var list []fs.DirEntry
	for base, c := range n.entries {
		list = append(list, fs.FileInfoToDirEntry(c.info(base)))
	}
	slices.SortFunc(list, func(a, b fs.DirEntry) int { return strings.Compare(a.Name(), b.Name()) })
	return list, nil
}

// Stat implements [disk.FS].
func (d *Disk) Stat(_, name string) (fs.FileInfo, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, base, n, err := d.find("stat", name)
	if err != nil {
		return nil, err
	}
	if n == nil {
		return nil, pathError("stat", name, fs.ErrNotExist)
	}
	return n.info(base), nil
}

// Access implements [disk.FS]. A Disk has no permissions, so it denies access only if it is read-only.
func (d *Disk) Access(op, name string) error {
	if _, err := d.Stat(op, name); err != nil {
		return err
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if d.readOnly {
		return pathError("access", name, syscall.EROFS)
	}
	return nil
}

// Available implements [disk.FS].
func (d *Disk) Available(_, _ string) (int64, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return int64(d.fit(math.MaxInt)), nil
}

// Lock implements [disk.FS].
func (d *Disk) Lock(_, name string) (io.Closer, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.off {
		return nil, ErrPowerOff
	}
	name = filepath.Clean(name)
	if d.locks[name] {
		return nil, fmt.Errorf("lock %s: %w", name, disk.ErrLocked)
	}
	dir, base, n, err := d.find("lock", name)
	if err != nil {
		return nil, err
	}
	if n == nil {
		d.applyEdits(edit{dir, base, &node{}})
	}
	d.locks[name] = true
	return fileLock{d, name}, nil
}

// fileLock is the lock returned by [Disk.Lock]. Close releases it.
type fileLock struct {
	disk *Disk
	name string
}

func (l fileLock) Close() error {
	l.disk.mu.Lock()
	defer l.disk.mu.Unlock()
	delete(l.disk.locks, l.name)
	return nil
}

// find resolves a path to its parent directory, its last element and its node, which is nil if it does not exist. The
// caller must hold mu.
func (d *Disk) find(op, name string) (dir *node, base string, n *node, err error) {
	if d.off {
		return nil, "", nil, ErrPowerOff
	}
	dir, n = d.root, d.root
	base = "/"
	for part := range strings.SplitSeq(filepath.ToSlash(filepath.Clean("/"+name)), "/") {
		if part == "" {
			continue
		}
		if n == nil || !n.dir {
			return nil, "", nil, pathError(op, name, fs.ErrNotExist)
		}
		dir, base, n = n, part, n.entries[part]
	}
	return dir, base, n, nil
}

// step counts a step and triggers any faults scheduled for it. It returns an error if the power is off or the disk is
// read-only. The caller must hold mu.
func (d *Disk) step() error {
	if d.off {
		return ErrPowerOff
	}
	if d.readOnly {
		return syscall.EROFS
	}
	if d.powerLossStep > 0 && d.steps >= d.powerLossStep {
		d.off = true
		return ErrPowerOff
	}
	d.steps++
	if d.steps == d.fullStep {
		d.capacity = max(1, d.used)
	}
	return nil
}

// stepCreate is like step for creating a directory entry, which also fails on a full disk. The caller must hold mu.
func (d *Disk) stepCreate(op, name string) error {
	if err := d.step(); err != nil {
		return err
	}
	if d.capacity > 0 && d.used >= d.capacity {
		return pathError(op, name, syscall.ENOSPC)
	}
	return nil
}

// fit returns how many of n bytes fit in the free space. The caller must hold mu.
func (d *Disk) fit(n int) int {
	if d.capacity == 0 {
		return n
	}
	return int(max(0, min(int64(n), d.capacity-d.used)))
}

// applyEdits applies edits atomically. They are visible immediately but not yet durable. The caller must hold mu.
func (d *Disk) applyEdits(edits ...edit) {
	change(edits).apply(func(dir *node) map[string]*node { return dir.entries })
	d.pending = append(d.pending, edits)
}

// edit sets a directory entry, or removes it if to is nil.
type edit struct {
	dir  *node
	name string
	to   *node
}

// change is a set of edits that take effect atomically: a creation, a removal or a
// rename.
type change []edit

// apply applies the edits to the entries returned by names, which are either the visible or the durable ones.
func (c change) apply(names func(dir *node) map[string]*node) {
	for _, e := range c {
		if e.to == nil {
			delete(names(e.dir), e.name)
		} else {
			names(e.dir)[e.name] = e.to
		}
	}
}

// affectsAny reports whether the change edits any of dirs.
func (c change) affectsAny(dirs map[*node]bool) bool {
	for _, e := range c {
		if dirs[e.dir] {
			return true
		}
	}
	return false
}

// mark adds the directories that the change edits to dirs.
func (c change) mark(dirs map[*node]bool) {
	for _, e := range c {
		dirs[e.dir] = true
	}
}

func pathError(op, name string, err error) error {
	return &fs.PathError{Op: op, Path: name, Err: err}
}
