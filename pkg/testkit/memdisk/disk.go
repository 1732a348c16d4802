// Package memdisk is a disk in memory for tests: it loses what was not synced, fills up, and fails
// on request.
package memdisk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"understudy.example/pkg/sys/disk"
)

// ErrPowerOff is returned by every call on a Disk after a power cut or after Kill.
var ErrPowerOff = errors.New("the power is off")

// Disk is a file system in memory for tests. It keeps two states: the one that
// processes see, and the durable one. PowerCut returns what the next process may find
// after a power failure. Kill returns what it finds if only the process died.
//
// The durability is the weakest that POSIX allows. Written sectors become durable with
// Sync or Datasync of the file, and otherwise at random. Names become durable with
// SyncDir of their directory, and otherwise as a random prefix of the directory's
// changes.
type Disk struct {
	mu sync.Mutex // guards everything below, and the nodes
	*state
	off bool
}

// state is the part of a Disk that outlives a process.
type state struct {
	root    *node
	pending []change // changes of names that are not durable yet
	locks   map[string]bool
	steps   int // changes made so far
	last    int // the step after which the power fails; 0: never
	used    int64
	room    int64 // bytes that all files together may take; 0: no limit
	copying bool  // overwriting needs new room: see CopyOnWrite
	fills   int   // the step after which the disk is full; 0: never
}

// New returns an empty file system.
func New() *Disk { return &Disk{state: newState(newDir())} }

func newState(root *node) *state { return &state{root: root, locks: map[string]bool{}} }

// SetRoom limits the bytes of all files together; 0 means no limit. Beyond it, growing
// a file or creating one fails with ENOSPC.
func (m *Disk) SetRoom(bytes int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.room = bytes
}

// FillAfter makes the disk full after n more changes, as if other files took the rest.
func (m *Disk) FillAfter(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.fills = m.steps + n
}

// CopyOnWrite makes the disk behave like btrfs and ZFS. Overwriting needs new room
// before the old room is free. So on a full disk it fails, possibly after some of the
// bytes. Truncate extends files by holes, which take no room. It must be called before
// any file exists.
func (m *Disk) CopyOnWrite() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.copying = true
}

// Used returns the bytes of all files together.
func (m *Disk) Used() int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.used
}

// StopAfter cuts the power after n more changes: writes, syncs, creations, renames and
// removals.
func (m *Disk) StopAfter(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.last, m.off = m.steps+n, n == 0
}

// Off reports whether the power is off.
func (m *Disk) Off() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.off
}

// Kill ends the process that uses m, and returns the file system for the next one, with
// everything that was written. All later calls on m and its files fail. Its locks are
// released.
func (m *Disk) Kill() *Disk {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.off = true
	s := *m.state
	s.locks, s.last = map[string]bool{}, 0
	return &Disk{state: &s}
}

// Copy returns a durable copy of all files as processes see them now, without locks. It
// models a copy by hand.
func (m *Disk) Copy() *Disk {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := &Disk{state: newState(m.root.copy())}
	c.room, c.used, c.copying = m.room, m.used, m.copying
	return c
}

// OpenFile implements FS.
func (m *Disk) OpenFile(_, name string, flag int, _ fs.FileMode) (disk.File, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	dir, base, n, err := m.find("open", name)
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
		if err := m.enter("open", name); err != nil {
			return nil, err
		}
		n = &node{}
		m.change(edit{dir, base, n})
	}
	f := &memFile{fs: m, node: n, name: name, readOnly: flag&(os.O_WRONLY|os.O_RDWR) == 0}
	if flag&os.O_TRUNC != 0 && len(n.data) > 0 {
		if err := f.resize(0); err != nil {
			return nil, err
		}
	}
	return f, nil
}

// Rename implements FS.
func (m *Disk) Rename(_, old, name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	oldDir, oldBase, n, err := m.find("rename", old)
	if err != nil {
		return err
	}
	dir, base, there, err := m.find("rename", name)
	if err != nil {
		return err
	}
	if n == nil {
		return pathError("rename", old, fs.ErrNotExist)
	}
	if there != nil && (there.dir || n.dir) {
		return pathError("rename", name, fs.ErrExist)
	}
	if err := m.step(); err != nil {
		return err
	}
	if there != nil {
		m.used -= there.taken()
	}
	m.change(edit{oldDir, oldBase, nil}, edit{dir, base, n})
	return nil
}

// Remove implements FS.
func (m *Disk) Remove(_, name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	dir, base, n, err := m.find("remove", name)
	switch {
	case err != nil:
		return err
	case n == nil:
		return pathError("remove", name, fs.ErrNotExist)
	case n.dir && len(n.entries) > 0:
		return pathError("remove", name, syscall.ENOTEMPTY)
	}
	if err := m.step(); err != nil {
		return err
	}
	m.used -= n.taken()
	m.change(edit{dir, base, nil})
	return nil
}

// Mkdir implements FS.
func (m *Disk) Mkdir(_, name string, _ fs.FileMode) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	dir, base, n, err := m.find("mkdir", name)
	if err != nil {
		return err
	}
	if n != nil {
		return pathError("mkdir", name, fs.ErrExist)
	}
	if err := m.enter("mkdir", name); err != nil {
		return err
	}
	m.change(edit{dir, base, newDir()})
	return nil
}

// SyncDir implements FS. It also makes earlier changes of other directories durable if
// the changes of this one depend on them, but no others.
func (m *Disk) SyncDir(_, name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, _, n, err := m.find("syncdir", name)
	if err != nil {
		return err
	}
	if n == nil || !n.dir {
		return pathError("syncdir", name, fs.ErrNotExist)
	}
	if err := m.step(); err != nil {
		return err
	}
	dirs := map[*node]bool{n: true}
	chosen := make([]bool, len(m.pending))
	for i := len(m.pending) - 1; i >= 0; i-- {
		if chosen[i] = m.pending[i].touches(dirs); chosen[i] {
			m.pending[i].mark(dirs)
		}
	}
	var rest []change
	for i, c := range m.pending {
		if chosen[i] {
			c.apply(func(d *node) map[string]*node { return d.durable })
		} else {
			rest = append(rest, c)
		}
	}
	m.pending = rest
	return nil
}

// ReadDir implements FS.
func (m *Disk) ReadDir(_, name string) ([]fs.DirEntry, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, _, n, err := m.find("readdir", name)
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

// Stat implements FS.
func (m *Disk) Stat(_, name string) (fs.FileInfo, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, base, n, err := m.find("stat", name)
	if err != nil {
		return nil, err
	}
	if n == nil {
		return nil, pathError("stat", name, fs.ErrNotExist)
	}
	return n.info(base), nil
}

// Lock implements FS.
func (m *Disk) Lock(_, name string) (io.Closer, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.off {
		return nil, ErrPowerOff
	}
	name = filepath.Clean(name)
	if m.locks[name] {
		return nil, fmt.Errorf("lock %s: %w", name, disk.ErrLocked)
	}
	dir, base, n, err := m.find("lock", name)
	if err != nil {
		return nil, err
	}
	if n == nil {
		m.change(edit{dir, base, &node{}})
	}
	m.locks[name] = true
	return memLock{m, name}, nil
}

type memLock struct {
	m    *Disk
	name string
}

func (l memLock) Close() error {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	delete(l.m.locks, l.name)
	return nil
}

// find returns the directory of a name, the last element of the name, and the node
// there; nil if there is none. The caller holds mu.
func (m *Disk) find(op, name string) (dir *node, base string, n *node, err error) {
	if m.off {
		return nil, "", nil, ErrPowerOff
	}
	dir, n = m.root, m.root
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

// step counts one change, and returns an error if the power is off. The caller holds
// mu.
func (m *Disk) step() error {
	if m.off {
		return ErrPowerOff
	}
	if m.last > 0 && m.steps >= m.last {
		m.off = true
		return ErrPowerOff
	}
	m.steps++
	if m.steps == m.fills {
		m.room = max(1, m.used)
	}
	return nil
}

// enter counts the creation of a name, which needs some room. The caller holds mu.
func (m *Disk) enter(op, name string) error {
	if err := m.step(); err != nil {
		return err
	}
	if m.room > 0 && m.used >= m.room {
		return pathError(op, name, syscall.ENOSPC)
	}
	return nil
}

// fit returns how many of n bytes the disk has room for. The caller holds mu.
func (m *Disk) fit(n int) int {
	if m.room == 0 {
		return n
	}
	return int(max(0, min(int64(n), m.room-m.used)))
}

// change applies edits, which are not durable yet. The caller holds mu.
func (m *Disk) change(edits ...edit) {
	change(edits).apply(func(d *node) map[string]*node { return d.entries })
	m.pending = append(m.pending, edits)
}

// edit sets a name in a directory, or removes it if to is nil.
type edit struct {
	dir  *node
	name string
	to   *node
}

// change is a set of edits that take effect atomically: a creation, a removal or a
// rename.
type change []edit

func (c change) apply(names func(dir *node) map[string]*node) {
	for _, e := range c {
		if e.to == nil {
			delete(names(e.dir), e.name)
		} else {
			names(e.dir)[e.name] = e.to
		}
	}
}

func (c change) touches(dirs map[*node]bool) bool {
	for _, e := range c {
		if dirs[e.dir] {
			return true
		}
	}
	return false
}

func (c change) mark(dirs map[*node]bool) {
	for _, e := range c {
		dirs[e.dir] = true
	}
}

func pathError(op, name string, err error) error {
	return &fs.PathError{Op: op, Path: name, Err: err}
}
