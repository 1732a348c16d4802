package collection

import (
	"strings"

	"understudy.example/pkg/kv"
)

// An entry that exceeds one stored value continues in overflow pages, as in SQLite. It is always alone in its leaf, which
// is stored in parts: ordinary pages with consecutive names. The size in the leaf's link gives their number, so they can
// be deleted without a read. The first part contains the key, so a search needs no other.
//
// These sizes are part of the format.
const (
	maxLeafBytes  = kv.MaxValue - 512 // a larger leaf overflows
	partBytes     = 256 << 10         // of the key and the value, in each part but the last
	maxEntryBytes = 512 << 20
)

// MaxLargeFieldName limits the name of a field that exceeds [MaxElement], because it must fit in the first part.
const MaxLargeFieldName = partBytes / 2

func (s summary) overflows() bool { return s.height == 0 && s.bytes > maxLeafBytes }

// partCount returns the number of pages that store l's node.
func (l *link) partCount() int {
	if !l.overflows() {
		return 1
	}
	return int((l.bytes - entryOverhead + partBytes - 1) / partBytes)
}

// part returns the link to one of those pages.
func (l *link) part(i int) link {
	if !l.overflows() {
		return *l
	}

	remaining := l.bytes - entryOverhead - int64(i)*partBytes
	return link{
		count: 1, bytes: entryOverhead + min(remaining, partBytes),
		page: PageName{Batch: l.page.Batch, Index: l.page.Index + uint32(i)},
	}
}

// nodeOf returns l's node, given its first page.
func (l *link) nodeOf(first *Page) *node {
	if !l.overflows() {
		return first.node
	}

	e := first.node.entries[0]
	e.overflow = new(*l)
	return &node{entries: []entry{e}}
}

// complete returns e with all of its value.
func (t *tree) complete(e entry) entry {
	if e.overflow == nil {
		return e
	}
	t.source.BeginOverflow(e.size())
	t.source.Spend(e.size() / copiedBytesPerStep)

	parts := make([]link, e.overflow.partCount())
	for i := range parts {
		parts[i] = e.overflow.part(i)
	}

	var value strings.Builder
	value.Grow(e.size())
	for i := range parts {
		value.WriteString(t.load(&parts[i], parts[i+1:]...).entries[0].value)
	}
	return entry{key: e.key, value: value.String()}
}

// addOverflow adds the parts of an entry, and returns the name of the first.
func (e *encoder) addOverflow(rest entry) PageName {
	e.HasOverflow = true
	first := e.nextName()

	for rest.value != "" {
		cut := min(len(rest.value), partBytes-len(rest.key))
		e.addPage(&node{entries: []entry{{key: rest.key, value: rest.value[:cut]}}}, 0)
		rest = entry{value: rest.value[cut:]}
	}
	return first
}

// LargeString is the view of a string above [kv.MaxValue], which is stored like a list of one element.
type LargeString struct{ *Collection }

// NewLargeString returns a collection with a new ID that stores text, which must exceed [kv.MaxValue].
func NewLargeString(text string) *Collection {
	leaf := &node{entries: []entry{{value: text}}}
	c := New(TypeString)
	c.main.root = link{summary: leaf.summarize(), node: leaf}
	return c
}

// Size returns the string's length in bytes. The collection need not be open.
func (s LargeString) Size() int { return int(s.Bytes()) - entryOverhead }

// Text returns the whole string.
func (s LargeString) Text() string { return s.main.at(0).value }
