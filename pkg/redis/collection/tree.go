package collection

import (
	"iter"
	"slices"
	"sort"
	"sync/atomic"

	"understudy.example/pkg/kv"
)

const (
	// entryOverhead and linkOverhead are added to the size of each entry and link. They are part of the format.
	entryOverhead = 8
	linkOverhead  = 24

	// maxFetchBytes limits the leaves that are read together.
	maxFetchBytes = 2 << 20
	// listReadAhead is how many further leaves are read with one that a list needs, because pops continue there.
	listReadAhead = 16
	// prefetchBatch is the number of searches whose pages are read together.
	prefetchBatch = 256
)

// The work of operations, for [Source.Spend].
const (
	nodeSteps  = 150 // to search or summarize a node
	pageSteps  = 100 // to find a page in the cache
	entrySteps = 20  // to visit an entry, or to copy it or a link

	comparedBytesPerStep = 64
	copiedBytesPerStep   = 4
)

// tree is a copy-on-write B+ tree in which each link has the number of entries below it, so entries can be found by key
// or by rank. See Tatham, "Counted B-trees". A list uses only ranks, and has empty keys.
//
// Nodes are removed when they are empty, but never merged, which would have to read their neighbors. See Sen and Tarjan,
// "Deletion without rebalancing in multiway search trees".
type tree struct {
	*session
	root    link
	dropped []PageName // stored pages that the tree no longer uses
}

// session is the state of an open collection.
type session struct {
	id         ID
	shape      Type // whose limits on the width of nodes apply
	source     Source
	geometry   Geometry
	token      token
	isModified *bool
}

// token marks the nodes that a session may modify in place. Unlike the session, it keeps no old version alive.
type token uint64

var lastToken atomic.Uint64

type entry struct {
	key, value string
	overflow   *link // if set, the leaf that stores the entry, of whose value only the beginning was read
}

func (e entry) size() int {
	if e.overflow != nil {
		return int(e.overflow.bytes)
	}
	return entryOverhead + len(e.key) + len(e.value)
}

func (e entry) summarize() summary { return summary{count: 1, bytes: int64(e.size())} }

// summary describes a subtree.
type summary struct {
	height int // 0 for a leaf
	count  int
	bytes  int64 // of its entries
}

// link refers to a subtree, whose top node is either in memory or in a page.
type link struct {
	summary
	// separator is greater than all keys of earlier siblings, and at most all keys here. A first child's is meaningless.
	separator string
	node      *node
	page      PageName // has the node if that is nil, and otherwise is zero or the page from which it was copied
}

// size returns the bytes that l adds to its parent.
func (l *link) size() int { return linkOverhead + len(l.separator) }

// node has entries if it is a leaf, and otherwise children.
type node struct {
	entries  []entry
	children []link
	owner    token
}

func (n *node) length() int { return len(n.entries) + len(n.children) }

// size returns the bytes of n itself.
func (n *node) size() (bytes int) {
	for _, e := range n.entries {
		bytes += e.size()
	}
	for i := range n.children {
		bytes += n.children[i].size()
	}
	return bytes
}

// sizeOf is like [node.size] for the node that s describes, but need not visit the entries of a leaf.
func (s summary) sizeOf(n *node) int {
	if s.height == 0 {
		return int(s.bytes)
	}
	return n.size()
}

// adjust accounts for a change in a part of the subtree.
func (s *summary) adjust(before, after summary) {
	s.count += after.count - before.count
	s.bytes += after.bytes - before.bytes
}

func (n *node) summarize() summary {
	if len(n.children) == 0 {
		return summary{count: len(n.entries), bytes: int64(n.size())}
	}

	s := summary{height: n.children[0].height + 1}
	for i := range n.children {
		s.count += n.children[i].count
		s.bytes += n.children[i].bytes
	}
	return s
}

// ref returns the ith page of l's node.
func (l *link) ref(id ID, i int) Ref {
	part := l.part(i)
	return Ref{ID: id, Name: part.page, summary: part.summary}
}

func (l *link) appendRefs(refs []Ref, id ID) []Ref {
	switch {
	case l.node != nil:
		for i := range l.node.children {
			refs = l.node.children[i].appendRefs(refs, id)
		}
	case l.count > 0:
		for i := range l.partCount() {
			refs = append(refs, l.ref(id, i))
		}
	}
	return refs
}

// target is the place of an entry: that of key, or a rank if key is empty.
type target struct {
	key  string
	rank int
}

// locate returns the index of the entry or child for at, and how many entries precede it in n. It makes at relative to
// that child.
func (n *node) locate(at *target) (i, skipped int) {
	if len(n.children) == 0 {
		i = at.rank
		if at.key != "" {
			i = sort.Search(len(n.entries), func(i int) bool { return n.entries[i].key >= at.key })
		}
		return i, i
	}

	if at.key == "" {
		for ; i < len(n.children)-1 && skipped+n.children[i].count <= at.rank; i++ {
			skipped += n.children[i].count
		}
	} else {
		i = sort.Search(len(n.children)-1, func(i int) bool { return at.key < n.children[i+1].separator })
		for j := range i {
			skipped += n.children[j].count
		}
	}
	at.rank -= skipped
	return i, skipped
}

// emptyNode belongs to no session, so it is never modified.
var emptyNode = new(node)

// cached returns l's node if that needs no read, and otherwise nil.
func (t *tree) cached(l *link) *node {
	t.source.Spend(nodeSteps)
	switch {
	case l.node != nil:
		return l.node
	case l.count == 0:
		return emptyNode
	}

	t.source.Spend(pageSteps)
	if page := t.source.Cached(l.ref(t.id, 0)); page != nil {
		return l.nodeOf(page)
	}
	return nil
}

// load returns l's node. If that needs a read, it includes the nodes of the likely links.
func (t *tree) load(l *link, likely ...link) *node {
	if n := t.cached(l); n != nil {
		return n
	}

	refs := []Ref{l.ref(t.id, 0)}
	var bytes int64
	for _, other := range likely {
		if other.height == 0 {
			bytes += other.bytes
		}
		if bytes <= maxFetchBytes && t.cached(&other) == nil {
			refs = append(refs, other.ref(t.id, 0))
		}
	}
	return l.nodeOf(t.source.Fetch(refs))
}

// prefetch loads the paths to the targets, with one read for each level. It overwrites targets.
func (t *tree) prefetch(targets []target) {
	for range t.root.height + 1 {
		var missing []link
		isListed := map[PageName]bool{}
		targets = slices.DeleteFunc(targets, func(at target) bool {
			l := t.firstMissing(at)
			if l != nil && !isListed[l.page] {
				isListed[l.page] = true
				missing = append(missing, *l)
			}
			return l == nil
		})

		if len(missing) == 0 {
			return
		}
		t.load(&missing[0], missing[1:]...)
	}
}

// firstMissing returns the first link on the path to at that needs a read, or nil.
func (t *tree) firstMissing(at target) *link {
	for l := &t.root; ; {
		n := t.cached(l)
		if n == nil {
			return l
		}
		if l.height == 0 {
			return nil
		}

		i, _ := n.locate(&at)
		l = &n.children[i]
	}
}

// position is the result of a search.
type position struct {
	leaf  []entry
	index int // may be len(leaf)
	rank  int
}

// seek returns the position of at, or of the first entry after it.
func (t *tree) seek(at target) position {
	t.source.Spend(len(at.key) / copiedBytesPerStep) // The caller has built the key.
	rank := 0
	for l := &t.root; ; {
		n := t.load(l)
		i, skipped := n.locate(&at)
		rank += skipped
		if l.height == 0 {
			return position{leaf: n.entries, index: i, rank: rank}
		}
		l = &n.children[i]
	}
}

// at returns the entry with a rank, which must exist.
func (t *tree) at(rank int) entry {
	p := t.seek(target{rank: rank})
	return t.complete(p.leaf[p.index])
}

// find returns the entry of key, which may need [tree.complete], and the number of smaller keys.
func (t *tree) find(key string) (_ entry, rank int, found bool) {
	p := t.seek(target{key: key})
	if p.index < len(p.leaf) && p.leaf[p.index].key == key {
		return p.leaf[p.index], p.rank, true
	}
	return entry{}, p.rank, false
}

// countBelow returns the number of keys that are smaller than key or, if orEqual is true, the same.
func (t *tree) countBelow(key string, orEqual bool) int {
	_, rank, found := t.find(key)
	if found && orEqual {
		return rank + 1
	}
	return rank
}

// prefixSpan returns the ranks of the keys that begin with prefix.
func (t *tree) prefixSpan(prefix string) Span {
	return Span{From: t.countBelow(prefix, false), To: t.countBelow(kv.PrefixEnd(prefix), false)}
}

// Span selects the elements whose ranks are in [From, To), counted from the start.
type Span struct {
	From, To int
	Reverse  bool // visit them from the last
}

// Len returns the number of ranks.
func (s Span) Len() int { return max(0, s.To-s.From) }

// scan iterates over a span, during which t must not be modified. Reads include up to readAhead pages beyond the span.
// The entries may need [tree.complete].
func (t *tree) scan(s Span, readAhead int) iter.Seq[entry] {
	s.To = min(s.To, t.root.count)
	return func(yield func(entry) bool) {
		if s.Len() > 0 {
			t.scanNode(t.load(&t.root), s, readAhead, yield)
		}
	}
}

// scanNode visits a span that is within n and not empty, and reports whether to continue.
func (t *tree) scanNode(n *node, s Span, readAhead int, yield func(entry) bool) bool {
	from, to := target{rank: s.From}, target{rank: s.To - 1}
	first, _ := n.locate(&from)
	last, _ := n.locate(&to)

	for step := range last - first + 1 {
		i := first + step
		if s.Reverse {
			i = last - step
		}
		if len(n.children) == 0 {
			t.source.Spend(entrySteps + n.entries[i].size()/comparedBytesPerStep)
			if !yield(n.entries[i]) {
				return false
			}
			continue
		}

		part := Span{To: n.children[i].count, Reverse: s.Reverse}
		if i == first {
			part.From = from.rank
		}
		if i == last {
			part.To = to.rank + 1
		}

		upcoming := n.children[i+1 : min(last+1+readAhead, len(n.children))]
		if s.Reverse {
			upcoming = n.children[max(0, first-readAhead):i]
		}
		if !t.scanNode(t.load(&n.children[i], upcoming...), part, readAhead, yield) {
			return false
		}
	}
	return true
}

// batched iterates over items. It calls prefetch before each batch of them, unless no page can be missing.
func batched[T any](c *Collection, items []T, prefetch func(batch []T)) iter.Seq2[int, T] {
	return func(yield func(int, T) bool) {
		for i, item := range items {
			if i%prefetchBatch == 0 && len(items) > 1 && c.HasPages() {
				prefetch(items[i:min(i+prefetchBatch, len(items))])
			}
			if !yield(i, item) {
				return
			}
		}
	}
}

// prefetchKeys loads the paths to the keys of items.
func prefetchKeys[T any](t *tree, items []T, keyOf func(T) string) {
	targets := make([]target, len(items))
	for i, item := range items {
		targets[i].key = keyOf(item)
	}
	t.prefetch(targets)
}

// EachRank iterates over ranks, and reads the pages of many of their elements together.
func (c *Collection) EachRank(ranks []int) iter.Seq2[int, int] {
	return batched(c, ranks, func(batch []int) {
		targets := make([]target, len(batch))
		for i, rank := range batch {
			targets[i].rank = rank
		}
		c.main.prefetch(targets)
	})
}

// Whole returns the span of all elements.
func (c *Collection) Whole() Span { return Span{To: c.Len()} }

// decodeAll converts the entries of a scan.
func decodeAll[T any](entries iter.Seq[entry], decode func(entry) T) iter.Seq[T] {
	return func(yield func(T) bool) { entries(func(e entry) bool { return yield(decode(e)) }) }
}
