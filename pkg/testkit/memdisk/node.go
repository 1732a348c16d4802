package memdisk

import (
	"bytes"
	"io/fs"
	"maps"
	"slices"
	"time"
)

// sectorSize is the size of an atomic disk write, in bytes.
const sectorSize = 512

// node is the inode of a file or directory. It is guarded by its Disk's mutex.
type node struct {
	dir     bool
	entries map[string]*node // visible directory entries
	durable map[string]*node // directory entries that survive a power loss

	data   []byte        // visible file contents
	synced []byte        // file contents that survive a power loss
	dirty  []sectorRange // sectors of data that may differ from synced, unordered
	bad    map[int]bool  // unreadable sectors; see Disk.BreakSector

	// Used only with CopyOnWrite.
	allocated    []bool // per sector; false for a hole
	numAllocated int64
}

// sectorRange is the half-open range of sectors [first, end).
type sectorRange struct{ first, end int }

func newDir() *node {
	return &node{dir: true, entries: map[string]*node{}, durable: map[string]*node{}}
}

// copy returns a durable deep copy of the node's visible state.
func (n *node) copy() *node {
	if !n.dir {
		return &node{
			data:         bytes.Clone(n.data),
			synced:       bytes.Clone(n.data),
			bad:          maps.Clone(n.bad),
			allocated:    slices.Clone(n.allocated),
			numAllocated: n.numAllocated,
		}
	}
	c := newDir()
	for name, entry := range n.entries {
		c.entries[name] = entry.copy()
	}
	c.durable = maps.Clone(c.entries)
	return c
}

// markDirty marks the byte range [from, to) as not durable.
func (n *node) markDirty(from, to int64) {
	if from >= to {
		return
	}
	r := sectorRange{int(from / sectorSize), int((to + sectorSize - 1) / sectorSize)}
	if k := len(n.dirty); k > 0 && n.dirty[k-1].first <= r.first && r.first <= n.dirty[k-1].end {
		n.dirty[k-1].end = max(n.dirty[k-1].end, r.end) // most writes are sequential
		return
	}
	n.dirty = append(n.dirty, r)
}

// sync makes the contents of a file durable.
func (n *node) sync() {
	n.synced = resized(n.synced, len(n.data))
	for _, r := range n.dirty {
		if end := min(len(n.data), r.end*sectorSize); r.first*sectorSize < end {
			copy(n.synced[r.first*sectorSize:end], n.data[r.first*sectorSize:end])
		}
	}
	n.dirty = n.dirty[:0]
}

// usage returns the disk space that a file occupies, in bytes.
func (n *node) usage() int64 {
	if n.allocated == nil {
		return int64(len(n.data))
	}
	return n.numAllocated * sectorSize
}

// allocate prepares a copy-on-write file for a write of size bytes at offset at, and returns the increase in its usage.
// Overwritten sectors add nothing.
func (n *node) allocate(at, size int64) int64 {
	if size == 0 {
		return 0
	}
	before := n.numAllocated
	n.data = append(n.data, make([]byte, max(0, at+size-int64(len(n.data))))...)
	n.allocated = append(n.allocated, make([]bool, sectors(len(n.data))-len(n.allocated))...)
	for s := at / sectorSize; s*sectorSize < at+size; s++ {
		if !n.allocated[s] {
			n.allocated[s] = true
			n.numAllocated++
		}
	}
	return (n.numAllocated - before) * sectorSize
}

// truncate resizes a copy-on-write file and returns the decrease in its usage. Growing the file creates a hole.
func (n *node) truncate(size int64) int64 {
	before := n.numAllocated
	n.data = resized(slices.Clip(n.data), int(size))
	for s := sectors(len(n.data)); s < len(n.allocated); s++ {
		if n.allocated[s] {
			n.numAllocated--
		}
	}
	n.allocated = append([]bool{}, n.allocated[:min(len(n.allocated), sectors(len(n.data)))]...)
	n.allocated = append(n.allocated, make([]bool, sectors(len(n.data))-len(n.allocated))...)
	return (before - n.numAllocated) * sectorSize
}

// sectors returns the number of sectors needed to hold the given number of bytes.
func sectors(bytes int) int { return (bytes + sectorSize - 1) / sectorSize }

// resized returns b truncated or zero-extended to size.
func resized(b []byte, size int) []byte {
	if size <= len(b) {
		return b[:size]
	}

	// Files grow in small steps. append would add only a quarter each time, and so copy every byte five times.
	// Large files are rare, and doubling them would waste memory.
	const maxSpare = 1 << 20
	if size > cap(b) {
		b = slices.Grow(b, max(size-len(b), min(len(b), maxSpare)))
	}
	return append(b, make([]byte, size-len(b))...)
}

func (n *node) info(base string) fs.FileInfo {
	return fileInfo{base, int64(len(n.data)), n.dir, n}
}

// fileInfo implements [fs.FileInfo].
type fileInfo struct {
	name string
	size int64
	dir  bool
	node *node
}

func (i fileInfo) Name() string { return i.name }

func (i fileInfo) Size() int64 { return i.size }

func (i fileInfo) ModTime() time.Time { return time.Time{} }

func (i fileInfo) IsDir() bool { return i.dir }

func (i fileInfo) Sys() any { return i.node } // identifies the file

func (i fileInfo) Mode() fs.FileMode {
	if i.dir {
		return fs.ModeDir | 0o700
	}
	return 0o600
}
