package collection

import (
	"errors"

	"understudy.example/pkg/kv"
)

// GroupPreview describes the backlog of a consumer group.
type GroupPreview struct {
	Name    Excerpt
	Lag     int // entries that have not been delivered
	Pending int // entries that have been delivered but not acknowledged
}

var errPreviewLimit = errors.New("preview limit reached")

// Groups returns a collection's first consumer groups by name, and reports whether it may have more. It has the same
// limits as [Reader.Preview], but counts them separately, so that large entries do not hide the groups.
func (r *Reader) Groups() (groups []GroupPreview, hasMore bool, _ error) {
	if !r.value.Collection.HasGroups() {
		return nil, false, nil
	}

	s := groupSearch{reader: *r, nodes: map[Ref]*node{}}
	s.reader.pagesRead = 0
	s.reader.bytesRead = 0

	span := s.prefixSpan(groupRecord)
	for rank := span.From; rank < span.To && len(groups) < maxPreviewRows && s.err == nil; rank++ {
		if group := s.describe(rank); s.err == nil {
			groups = append(groups, group)
		}
	}

	if errors.Is(s.err, errPreviewLimit) {
		return groups, true, nil
	}
	return groups, len(groups) < span.Len(), s.err
}

// groupSearch searches the trees of a stream. Once err is set, it reads nothing, and its results are meaningless.
type groupSearch struct {
	reader Reader
	nodes  map[Ref]*node
	err    error
}

// describe returns the group whose record has that rank.
func (s *groupSearch) describe(rank int) GroupPreview {
	c := s.reader.value.Collection
	record, _ := s.seek(&c.index, target{rank: rank})
	g := Group{Name: after(record.key, len(groupRecord))}

	// Appending a byte gives the smallest key after the last delivered ID.
	_, delivered := s.seek(&c.main, target{key: record.value + "\x00"})
	return GroupPreview{
		Name:    newExcerpt(g.Name, 0, maxCellBytes),
		Lag:     c.Len() - delivered,
		Pending: s.prefixSpan(g.prefix(pendingRecord)).Len(),
	}
}

func (s *groupSearch) prefixSpan(prefix string) Span {
	records := &s.reader.value.Collection.index
	_, from := s.seek(records, target{key: prefix})
	_, to := s.seek(records, target{key: kv.PrefixEnd(prefix)})
	return Span{From: from, To: to}
}

// seek is like [tree.seek]. The entry is zero if the position is at the end of its leaf.
func (s *groupSearch) seek(t *tree, at target) (e entry, rank int) {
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

func (s *groupSearch) load(l *link) (*node, error) {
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
