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
		t.source.Charge(n.size())
		t.dropped = append(t.dropped, l.page)
	}

	t.source.Spend(n.length() * entrySteps)
	*t.isModified = true
	l.node = &node{entries: cloneWithSpace(n.entries), children: slices.Clone(n.children), owner: t.token}
	return l.node
}

// cloneWithSpace saves the second allocation of the usual insertion.
func cloneWithSpace(entries []entry) []entry {
	return append(make([]entry, 0, len(entries)+1), entries...)
}

// insert adds e before at.
func (t *tree) insert(at target, e entry) {
	t.source.Charge(e.size())
	t.edit(at, func(leaf *node, i int) { leaf.entries = slices.Insert(leaf.entries, i, e) })
}

// replace sets the value of the entry with a rank.
func (t *tree) replace(rank int, value string) {
	t.source.Charge(len(value))
	t.edit(target{rank: rank}, func(leaf *node, i int) {
		old := leaf.entries[i]
		if old.overflow != nil {
			t.drop(old.overflow, nil)
		}
		leaf.entries[i] = entry{key: old.key, value: value}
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

// edit changes a leaf, and splits the nodes that become too large.
func (t *tree) edit(at target, change func(leaf *node, i int)) {
	where := t.editBelow(&t.root, at, bothEdges, change)
	for t.isOversized(t.root.node) {
		top := &node{children: t.split(t.root, where), owner: t.token}
		t.root = link{summary: top.summarize(), node: top}
	}
}

// editBelow returns the edges at which the changed entry is.
func (t *tree) editBelow(l *link, at target, where edges, change func(*node, int)) edges {
	n := t.own(l)
	i, _ := n.locate(&at)

	if l.height == 0 {
		change(n, i)
		where = where.of(n, i)
	} else {
		where = t.editBelow(&n.children[i], at, where.of(n, i), change)
		if t.isOversized(n.children[i].node) {
			n.children = slices.Replace(n.children, i, i+1, t.split(n.children[i], where)...)
		}
	}

	l.summary = n.summarize()
	return where
}

// fewest returns how many elements each part of a split must get, so that the height stays logarithmic.
func (n *node) fewest() int {
	if len(n.children) > 0 {
		return 2
	}
	return 1
}

func (t *tree) isOversized(n *node) bool {
	if len(n.entries) > t.geometry.leafEntries(t.shape) || len(n.children) > t.geometry.fanout(t.shape) {
		return true
	}
	return n.length() >= 2*n.fewest() && n.size() > t.geometry.PageBytes
}

// split divides a node of this session until no part is too large. A tree that grows at an edge keeps its nodes full.
func (t *tree) split(l link, where edges) []link {
	left := l.node
	if !t.isOversized(left) {
		l.summary = left.summarize()
		if l.overflows() && left.entries[0].overflow != nil { // It has only gained a neighbor.
			l.node = nil
			l.page = left.entries[0].overflow.page
		}
		return []link{l}
	}

	cut := left.length() / 2
	if where.last {
		cut = left.length() - left.fewest()
	} else if where.first {
		cut = left.fewest()
	}

	right := link{node: &node{owner: t.token}, page: l.page}
	if len(left.children) == 0 {
		key := left.entries[cut].key
		right.separator = key[:distinguishingLength(key, left.entries[cut-1].key)]
		right.node.entries = slices.Clone(left.entries[cut:])
		left.entries = left.entries[:cut]
	} else {
		right.separator = left.children[cut].separator
		right.node.children = slices.Clone(left.children[cut:])
		right.node.children[0].separator = ""
		left.children = left.children[:cut]
	}
	return append(t.split(l, edges{}), t.split(right, edges{})...)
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
		n.entries = slices.Delete(n.entries, from, to)
	}
	for i := range n.children {
		count := n.children[i].count
		t.removeBelow(&n.children[i], from, to)
		from, to = from-count, to-count
	}

	n.children = slices.DeleteFunc(n.children, func(child link) bool { return child.count == 0 })
	l.summary = n.summarize()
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
