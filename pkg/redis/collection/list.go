package collection

import "iter"

// List is the view of an open list. Indexes count from 0, and must be in range.
type List struct{ *Collection }

// Range iterates over the elements in s.
func (l List) Range(s Span) iter.Seq[string] {
	return decodeAll(l.main.scan(s, listReadAhead), func(e entry) string { return l.main.complete(e).value })
}

// Matches reports for each element in s whether it equals wanted. It reads a large one only if that has the same length.
func (l List) Matches(s Span, wanted string) iter.Seq[bool] {
	return decodeAll(l.main.scan(s, listReadAhead), func(e entry) bool {
		return e.size() == entryOverhead+len(wanted) && l.main.complete(e).value == wanted
	})
}

// At returns an element.
func (l List) At(index int) string { return l.main.at(index).value }

// Insert adds an element, which then has the given index.
func (l List) Insert(index int, element string) {
	l.main.insert(target{rank: index}, entry{value: element})
}

// Append adds elements at the end.
func (l List) Append(elements []string) {
	entries := make([]entry, len(elements))
	for i, element := range elements {
		entries[i].value = element
	}
	l.main.insert(target{rank: l.Len()}, entries...)
}

// Set replaces an element.
func (l List) Set(index int, element string) { l.main.replace(index, element) }

// Remove deletes the elements in s.
func (l List) Remove(s Span) { l.main.remove(s.From, s.To) }
