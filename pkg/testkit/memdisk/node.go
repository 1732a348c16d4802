package memdisk

import (
	"bytes"
	"io/fs"
	"maps"
	"slices"
	"time"
)

// sector is the unit in bytes that a disk writes completely or not at all.
const sector = 512

// node is a file or a directory without its name.
type node struct {
	dir     bool
	entries map[string]*node // a directory's names, as processes see them
	durable map[string]*node // the names that survive a power cut

	data  []byte // a file's contents, as processes see them
	saved []byte // the contents that survive a power cut
	dirty []run  // sectors of data that may differ from saved, in any order
	// full marks the sectors that take room, in contrast to holes, and held is their
	// number. Both are used only with CopyOnWrite.
	full []bool
	held int64
}

// run is a range of sectors, from first up to but not including end.
type run struct{ first, end int }

func newDir() *node {
	return &node{dir: true, entries: map[string]*node{}, durable: map[string]*node{}}
}

// copy returns a durable copy of the node and everything below it, as processes see it.
func (n *node) copy() *node {
	if !n.dir {
		return &node{data: bytes.Clone(n.data), saved: bytes.Clone(n.data), full: slices.Clone(n.full), held: n.held}
	}
	c := newDir()
	for name, entry := range n.entries {
		c.entries[name] = entry.copy()
	}
	c.durable = maps.Clone(c.entries)
	return c
}

// soil marks the bytes between the two offsets as not durable.
func (n *node) soil(from, to int64) {
	if from >= to {
		return
	}
	r := run{int(from / sector), int((to + sector - 1) / sector)}
	if k := len(n.dirty); k > 0 && n.dirty[k-1].first <= r.first && r.first <= n.dirty[k-1].end {
		n.dirty[k-1].end = max(n.dirty[k-1].end, r.end) // most writes continue the last one
		return
	}
	n.dirty = append(n.dirty, r)
}

func (n *node) save() {
	n.saved = resized(n.saved, len(n.data))
	for _, r := range n.dirty {
		if end := min(len(n.data), r.end*sector); r.first*sector < end {
			copy(n.saved[r.first*sector:end], n.data[r.first*sector:end])
		}
	}
	n.dirty = n.dirty[:0]
}

// taken returns the room that a file takes on the disk, in bytes.
func (n *node) taken() int64 {
	if n.full == nil {
		return int64(len(n.data))
	}
	return n.held * sector
}

// take allocates size bytes of a file at offset at. It returns by how much the file
// takes more room, once the room of replaced bytes is free again.
func (n *node) take(at, size int64) int64 {
	if size == 0 {
		return 0
	}
	before := n.held
	n.data = append(n.data, make([]byte, max(0, at+size-int64(len(n.data))))...)
	n.full = append(n.full, make([]bool, sectors(len(n.data))-len(n.full))...)
	for s := at / sector; s*sector < at+size; s++ {
		if !n.full[s] {
			n.full[s] = true
			n.held++
		}
	}
	return (n.held - before) * sector
}

// cut truncates a file to size, and returns by how much it takes less room. If the file
// grows, the new part is a hole.
func (n *node) cut(size int64) int64 {
	before := n.held
	n.data = resized(slices.Clip(n.data), int(size))
	for s := sectors(len(n.data)); s < len(n.full); s++ {
		if n.full[s] {
			n.held--
		}
	}
	n.full = append([]bool{}, n.full[:min(len(n.full), sectors(len(n.data)))]...)
	n.full = append(n.full, make([]bool, sectors(len(n.data))-len(n.full))...)
	return (before - n.held) * sector
}

func sectors(bytes int) int { return (bytes + sector - 1) / sector }

// resized returns b with the given size, cut off or extended with zeros.
func resized(b []byte, size int) []byte {
	if size <= len(b) {
		return b[:size:size]
	}
	return append(b, make([]byte, size-len(b))...)
}

func (n *node) info(base string) fs.FileInfo {
	return memInfo{base, int64(len(n.data)), n.dir, n}
}

type memInfo struct {
	name string
	size int64
	dir  bool
	node *node
}

func (i memInfo) Name() string { return i.name }

func (i memInfo) Size() int64 { return i.size }

func (i memInfo) ModTime() time.Time { return time.Time{} }

func (i memInfo) IsDir() bool { return i.dir }

func (i memInfo) Sys() any { return i.node } // the identity of the file

func (i memInfo) Mode() fs.FileMode {
	if i.dir {
		return fs.ModeDir | 0o700
	}
	return 0o600
}
