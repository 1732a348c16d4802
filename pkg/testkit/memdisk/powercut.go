package memdisk

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"slices"
)

// PowerCut turns the power off, and returns a file system as the next process may find
// it. Durable data is there. Of the rest, a random part is. Further calls return other
// possible outcomes of the same power cut.
func (m *Disk) PowerCut(rng *rand.Rand) *Disk {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.off = true
	after := &Disk{state: newState(nil)}
	after.room, after.copying = m.room, m.copying
	after.root = after.survivor(m.root, m.survivingNames(rng), rng)
	return after
}

// survivingNames returns a function that gives the names in each directory after the
// power cut. A random prefix of each directory's changes survives.
func (m *Disk) survivingNames(rng *rand.Rand) func(*node) map[string]*node {
	changed := map[*node]map[string]*node{}
	names := func(dir *node) map[string]*node {
		if changed[dir] == nil {
			changed[dir] = cloneNames(dir)
		}
		return changed[dir]
	}
	lost := map[*node]bool{}
	for _, c := range m.pending {
		if c.touches(lost) || rng.IntN(2) == 0 {
			c.mark(lost)
			continue
		}
		c.apply(names)
	}
	return names
}

// survivor copies what the power cut leaves of n into a durable node.
func (m *Disk) survivor(n *node, names func(*node) map[string]*node, rng *rand.Rand) *node {
	if !n.dir {
		c := &node{data: n.surviving(rng)}
		c.saved = bytes.Clone(c.data)
		if m.copying {
			c.full, c.held = n.full, n.held
			c.cut(int64(len(c.data)))
		}
		m.used += c.taken()
		return c
	}
	c := newDir()
	left := names(n)
	for _, name := range slices.Sorted(maps.Keys(left)) { // sorted, so that each seed has one outcome
		c.entries[name] = m.survivor(left[name], names, rng)
	}
	c.durable = maps.Clone(c.entries)
	return c
}

// surviving returns a file's contents after the power cut. The size is the old or the
// new one, and so is each sector that was not synced.
func (n *node) surviving(rng *rand.Rand) []byte {
	size := len(n.saved)
	if rng.IntN(2) == 0 {
		size = len(n.data)
	}
	out := resized(bytes.Clone(n.saved), size)
	runs := slices.SortedFunc(slices.Values(n.dirty), func(a, b run) int { return a.first - b.first })
	next := 0 // runs may overlap, but each sector is drawn only once
	for _, r := range runs {
		for s := max(r.first, next); s < r.end; s++ {
			next = s + 1
			if rng.IntN(2) == 0 || s*sector >= size {
				continue
			}
			end := min(size, len(n.data), (s+1)*sector)
			if s*sector < end {
				copy(out[s*sector:], n.data[s*sector:end])
			}
		}
	}
	return out
}

func cloneNames(n *node) map[string]*node { return maps.Clone(n.durable) }
