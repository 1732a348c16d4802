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

// Groups returns a collection's first consumer groups by name, and reports whether it may have more. It has the same
// limits as [Reader.Preview], but counts them separately, so that large entries do not hide the groups.
func (r *Reader) Groups() (groups []GroupPreview, hasMore bool, _ error) {
	if !r.value.Collection.HasGroups() {
		return nil, false, nil
	}

	s := r.newSearch()
	span := s.prefixSpan(groupRecord)
	for rank := span.From; rank < span.To && len(groups) < maxPreviewRows && s.err == nil; rank++ {
		if group := s.describeGroup(rank); s.err == nil {
			groups = append(groups, group)
		}
	}

	if errors.Is(s.err, errPreviewLimit) {
		return groups, true, nil
	}
	return groups, len(groups) < span.Len(), s.err
}

// describeGroup returns the group whose record has that rank.
func (s *search) describeGroup(rank int) GroupPreview {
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

func (s *search) prefixSpan(prefix string) Span {
	records := &s.reader.value.Collection.index
	_, from := s.seek(records, target{key: prefix})
	_, to := s.seek(records, target{key: kv.PrefixEnd(prefix)})
	return Span{From: from, To: to}
}
