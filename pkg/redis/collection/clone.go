package collection

import (
	"math"
	"slices"
)

// Clone returns a collection with the contents of c, which must be open, and reports whether it needs overflow pages.
//
// The clone has a new ID and all of its nodes in memory, so [Collection.Encode] gives it pages of its own. It could not
// share those of c, because deleting or modifying either collection frees them.
func (c *Collection) Clone() (clone *Collection, overflows bool) {
	c.main.source.Charge(int(min(c.Bytes(), math.MaxInt32))) // An oversized collection fails before any page is read.

	clone = New(c.kind)
	clone.additions = c.additions
	clone.lastID = c.lastID

	var mainOverflows, indexOverflows bool
	clone.main.root, mainOverflows = c.main.clone(c.main.root, nil)
	clone.index.root, indexOverflows = c.index.clone(c.index.root, nil)
	return clone, mainOverflows || indexOverflows
}

// clone copies a subtree into memory, and reports whether it has an overflowing entry. The upcoming links are copied next.
func (t *tree) clone(l link, upcoming []link) (_ link, overflows bool) {
	if l.count == 0 {
		return link{}, false
	}

	original := t.load(&l, upcoming...)
	t.source.Spend(original.length() * entrySteps)
	n := &node{entries: slices.Clone(original.entries), children: slices.Clone(original.children)}
	for i, e := range n.entries {
		n.entries[i] = t.complete(e)
	}

	overflows = l.overflows()
	for i, child := range original.children {
		var childOverflows bool
		n.children[i], childOverflows = t.clone(child, original.children[i+1:])
		overflows = overflows || childOverflows
	}
	return link{summary: l.summary, separator: l.separator, node: n}, overflows
}
