package memdisk

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"slices"
)

// PowerLoss turns the power off and returns a file system that the next process might find, containing all durable data
// and a random subset of the rest. Repeated calls return other possible outcomes of the same power loss.
func (d *Disk) PowerLoss(rng *rand.Rand) *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.off = true
	after := &Disk{state: newState(nil)}
	after.capacity, after.copyOnWrite, after.readOnly = d.capacity, d.copyOnWrite, d.readOnly
	after.root = after.survivor(d.root, d.survivingNames(rng), rng)
	return after
}

// survivingNames returns a function that yields each directory's entries after the power loss. A random prefix of each
// directory's changes survives.
func (d *Disk) survivingNames(rng *rand.Rand) func(*node) map[string]*node {
	changed := map[*node]map[string]*node{}
	names := func(dir *node) map[string]*node {
		if changed[dir] == nil {
			changed[dir] = maps.Clone(dir.durable)
		}
		return changed[dir]
	}
	lost := map[*node]bool{} // directories that lost a change and therefore lose all later ones
	for _, c := range d.pending {
		if c.affectsAny(lost) || rng.IntN(2) == 0 {
			c.mark(lost)
			continue
		}
		c.apply(names)
	}
	return names
}

// survivor returns a durable copy of what remains of n after the power loss, and charges its usage to d, the new disk.
func (d *Disk) survivor(n *node, names func(*node) map[string]*node, rng *rand.Rand) *node {
	if !n.dir {
		c := &node{data: n.survivingData(rng), bad: maps.Clone(n.bad)}
		c.synced = bytes.Clone(c.data)
		if d.copyOnWrite {
			c.allocated, c.numAllocated = n.allocated, n.numAllocated
			c.truncate(int64(len(c.data)))
		}
		d.used += c.usage()
		return c
	}
	c := newDir()
	entries := names(n)
	for _, name := range slices.Sorted(maps.Keys(entries)) { // sorted, so that the outcome is deterministic
		c.entries[name] = d.survivor(entries[name], names, rng)
	}
	c.durable = maps.Clone(c.entries)
	return c
}

// survivingData returns a file's contents after the power loss. The size and each unsynced sector independently take
// either their old or their new value.
func (n *node) survivingData(rng *rand.Rand) []byte {
	size := len(n.synced)
	if rng.IntN(2) == 0 {
		size = len(n.data)
	}
	out := resized(bytes.Clone(n.synced), size)
	runs := slices.SortedFunc(slices.Values(n.dirty), func(a, b sectorRange) int { return a.first - b.first })
	next := 0 // runs may overlap, but each sector is drawn only once
	for _, r := range runs {
		for s := max(r.first, next); s < r.end; s++ {
			next = s + 1
			if rng.IntN(2) == 0 || s*sectorSize >= size {
				continue
			}
			end := min(size, len(n.data), (s+1)*sectorSize)
			if s*sectorSize < end {
				copy(out[s*sectorSize:], n.data[s*sectorSize:end])
			}
		}
	}
	return out
}
