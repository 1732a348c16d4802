package collection

import (
	"errors"
	"slices"
)

var errPreviewLimit = errors.New("the elements are too large to display: use a Redis client")

// search reads the trees of a [Reader] within the limits of a [Preview]. Once err is set, it reads nothing, and its
// results are meaningless.
type search struct {
	reader Reader
	nodes  map[Ref]*node
	err    error
}

// newSearch returns a search with limits of its own.
func (r *Reader) newSearch() *search {
	s := &search{reader: *r, nodes: map[Ref]*node{}}
	s.reader.pagesRead = 0
	s.reader.bytesRead = 0
	return s
}

// element is an entry of the main tree. Of an overflowing entry, it has only the first part.
type element struct {
	entry
	rank int
}

func (s *search) main() *tree { return &s.reader.value.Collection.main }

// at returns the element with a rank, which must exist.
func (s *search) at(rank int) element {
	e, _ := s.seek(s.main(), target{rank: rank})
	return element{e, rank}
}

// walk reads up to [maxPreviewRows] elements from a rank on, forward if step is +1 and backward if it is -1. It returns
// those that precede an error, in ascending order.
func (s *search) walk(rank, step int) (elements []element) {
	for ; rank >= 0 && rank < s.main().root.count && len(elements) < maxPreviewRows; rank += step {
		e := s.at(rank)
		if s.err != nil {
			break
		}
		elements = append(elements, e)
	}

	if step < 0 {
		slices.Reverse(elements)
	}
	return elements
}

// seek is like [tree.seek]. The entry is zero if the position is at the end of its leaf.
func (s *search) seek(t *tree, at target) (e entry, rank int) {
	for l := &t.root; l.count > 0 && s.err == nil; {
		var n *node
		if n, s.err = s.load(l); s.err != nil {
			break
		}

		i, skipped := n.locate(&at)
		rank += skipped
		if l.height == 0 {
			if i < len(n.entries) {
				e = n.entries[i]
			}
			break
		}
		l = &n.children[i]
	}
	return e, rank
}

func (s *search) load(l *link) (*node, error) {
	if l.node != nil {
		return l.node, nil
	}
	ref := l.ref(s.reader.value.Collection.id, 0)
	if n := s.nodes[ref]; n != nil {
		return n, nil
	}

	if s.reader.isAtLimit() {
		return nil, errPreviewLimit
	}
	page, err := s.reader.readPage(ref)
	if err != nil {
		return nil, err
	}
	s.nodes[ref] = l.nodeOf(page)
	return s.nodes[ref], nil
}
