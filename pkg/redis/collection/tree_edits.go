package collection

import "slices"

// This file modifies a [tree].

// own returns l's node, after replacing it with a copy unless the session may modify it.
func (t *tree) own(l *link) *node {
	n := t.load(l)
	if n.owner == t.token {
		return n
	}
	if l.node == nil && l.count > 0 && !l.overflows() { // Overflow pages stay until their entry changes.
		t.source.Charge(l.sizeOf(n))
		t.dropped = append(t.dropped, l.page)
	}

	t.source.Spend(n.length() * entrySteps)
	*t.isModified = true
	l.node = &node{entries: cloneWithSpace(n.entries), children: slices.Clone(n.children), owner: t.token}
	return l.node
}

// cloneWithSpace saves the second allocation of the usual insertions.
func cloneWithSpace(entries []entry) []entry {
	const spare = 3
	return append(make([]entry, 0, len(entries)+min(len(entries), spare)), entries...)
}

// insert adds entries before at. Several fill their pages only if they are appended.
func (t *tree) insert(at target, entries ...entry) {
	if len(entries) == 0 {
		return
	}

	var added summary
	for _, e := range entries {
		t.source.Charge(e.size())
		added.adjust(summary{}, e.summarize())
	}

	t.source.Spend(len(entries) * entrySteps)
	t.edit(at, func(leaf *link, i int) int {
		leaf.node.entries = slices.Insert(leaf.node.entries, i, entries...)
		leaf.adjust(summary{}, added)
		return i + len(entries) - 1
	})
}

// replace sets the value of the entry with a rank.
func (t *tree) replace(rank int, value string) {
	t.source.Charge(len(value))
	t.edit(target{rank: rank}, func(leaf *link, i int) int {
		old := leaf.node.entries[i]
		if old.overflow != nil {
			t.drop(old.overflow, nil)
		}

		e := entry{key: old.key, value: value}
		leaf.node.entries[i] = e
		leaf.adjust(old.summarize(), e.summarize())
		return i
	})
}

func (t *tree) deletePrefix(prefix string) {
	span := t.prefixSpan(prefix)
	t.remove(span.From, span.To)
}

// put sets the value of key. It modifies nothing if the key has that value.
func (t *tree) put(key, value string) {
	switch old, rank, found := t.find(key); {
	case !found:
		t.insert(target{key: key}, entry{key: key, value: value})
	case old.value != value:
		t.replace(rank, value)
	}
}

// edges is a set of the tree's ends.
type edges struct{ first, last bool }

var bothEdges = edges{first: true, last: true}

// of returns those of e to which element i of n belongs.
func (e edges) of(n *node, i int) edges {
	return edges{first: e.first && i == 0, last: e.last && i == n.length()-1}
}

// leafChange modifies a leaf from its ith entry on, adjusts its summary, and returns the index of the last entry written.
type leafChange func(leaf *link, i int) (last int)

// edit changes a leaf, and splits the nodes that become too large.
func (t *tree) edit(at target, change leafChange) {
	where, hasGrown := t.editBelow(&t.root, at, bothEdges, change)
	for hasGrown && t.isOversized(&t.root) {
		top := &node{children: t.split(t.root, where), owner: t.token}
		t.root = link{summary: top.summarize(), node: top}
	}
}

// editBelow returns the edges at which the changed entry is, and reports whether l's own node may have grown.
func (t *tree) editBelow(l *link, at target, where edges, change leafChange) (_ edges, hasGrown bool) {
	n := t.own(l)
	i, _ := n.locate(&at)
	if l.height == 0 {
		last := change(l, i)
		return where.of(n, last), true
	}

	child := &n.children[i]
	before := child.summary
	where, hasGrown = t.editBelow(child, at, where.of(n, i), change)
	l.adjust(before, child.summary)
	if !hasGrown || !t.isOversized(child) {
		return where, false
	}

	n.children = slices.Replace(n.children, i, i+1, t.split(*child, where)...)
	return where, true
}

// fewest returns how many elements each part of a split must get, so that the height stays logarithmic.
func (n *node) fewest() int {
	if len(n.children) > 0 {
		return 2
	}
	return 1
}

// width returns how many elements l's node may have.
func (t *tree) width(l *link) int {
	if l.height == 0 {
		return t.geometry.leafEntries(t.shape)
	}
	return t.geometry.fanout(t.shape)
}

func (t *tree) isOversized(l *link) bool {
	n := l.node
	return n.length() > t.width(l) || (n.length() >= 2*n.fewest() && l.sizeOf(n) > t.geometry.PageBytes)
}

// split divides a node of this session until no part is too large. A tree that grows at an edge keeps its nodes full.
func (t *tree) split(l link, where edges) (parts []link) {
	for t.isOversized(&l) {
		n := l.node
		cut := n.length() / 2
		if where.last {
			cut = min(max(t.fitting(&l), n.fewest()), n.length()-n.fewest())
		} else if where.first {
			cut = n.fewest()
		}

		parts = append(parts, t.split(l.takeFirst(cut), edges{})...)
		where.first = false
	}

	if l.overflows() && l.node.entries[0].overflow != nil { // It has only gained a neighbor.
		l.page = l.node.entries[0].overflow.page
		l.node = nil
	}
	return append(parts, l)
}

// fitting returns how many of the first elements of l's node fit in a page.
func (t *tree) fitting(l *link) int {
	count, bytes := min(l.node.length(), t.width(l)), 0
	for i := range count {
		if l.height == 0 {
			bytes += l.node.entries[i].size()
		} else {
			bytes += l.node.children[i].size()
		}
		if bytes > t.geometry.PageBytes {
			return i
		}
	}
	return count
}

// takeFirst moves the first count elements of l's node to a new left sibling, and returns that. Its time does not depend on
// the remaining elements, which may be a whole collection.
func (l *link) takeFirst(count int) link {
	rest := l.node
	left := link{separator: l.separator, node: &node{owner: rest.owner}, page: l.page}

	if l.height == 0 {
		key := rest.entries[count].key
		l.separator = key[:distinguishingLength(key, rest.entries[count-1].key)]
		left.node.entries, rest.entries = rest.entries[:count:count], rest.entries[count:]
	} else {
		l.separator = rest.children[count].separator
		left.node.children, rest.children = rest.children[:count:count], rest.children[count:]
		rest.children[0].separator = ""
	}

	left.summary = left.node.summarize()
	l.adjust(left.summary, summary{})
	return left
}

// distinguishingLength returns the length of the shortest prefix of key that other lacks, or of all of key.
func distinguishingLength(key, other string) int {
	n := 0
	for n < len(key) && n < len(other) && key[n] == other[n] {
		n++
	}
	return min(n+1, len(key))
}

// remove deletes the entries with ranks in [from, to). It reads no leaf that it deletes entirely.
func (t *tree) remove(from, to int) {
	t.removeBelow(&t.root, from, to)
	for t.root.node != nil && len(t.root.node.children) == 1 {
		t.root = t.root.node.children[0]
	}
}

func (t *tree) removeBelow(l *link, from, to int) {
	from, to = max(from, 0), min(to, l.count)
	switch {
	case from >= to:
		return
	case to-from == l.count:
		t.drop(l, nil)
		*l = link{}
		return
	}

	n := t.own(l)
	if l.height == 0 {
		for _, e := range n.entries[from:to] {
			l.adjust(e.summarize(), summary{})
		}
		n.entries = slices.Delete(n.entries, from, to)
		return
	}

	first, skipped := n.locate(&target{rank: from})
	end := first
	for ; skipped < to; end++ {
		child := &n.children[end]
		before := child.summary
		t.removeBelow(child, from-skipped, to-skipped)
		l.adjust(before, child.summary)
		skipped += before.count
	}

	kept := slices.DeleteFunc(n.children[first:end], func(child link) bool { return child.count == 0 })
	n.children = slices.Delete(n.children, first+len(kept), end)
}

// drop records the pages of a subtree as unused. The upcoming links will be dropped next.
func (t *tree) drop(l *link, upcoming []link) {
	*t.isModified = true
	if l.node == nil {
		for i := range l.partCount() {
			t.source.Charge(deletionBytes)
			t.dropped = append(t.dropped, l.part(i).page)
		}
	}

	if l.height > 0 {
		children := t.load(l, upcoming...).children
		for i := range children {
			t.drop(&children[i], children[i+1:])
		}
	}
}

// deletionBytes is the memory of the operation that deletes a page.
const deletionBytes = 200
