package collection

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/kv"
)

// The limits of a [Preview].
const (
	maxPreviewRows = 100
	maxCellBytes   = 1 << 10

	// A preview reads no further page once it has reached one of these, and then has fewer rows.
	maxPreviewBytes = 4 << 20
	maxPreviewPages = 256
)

// Preview is a table of consecutive elements of a collection.
type Preview struct {
	Summary
	Columns []string    // in lowercase
	Rows    [][]Excerpt // one for each element
	Ranks   []int       // of each row, for [Reader.ReadCell]

	// Start and End are the positions before and after the rows. They are zero for the result of a lookup.
	Start, End Cursor
}

// HasMore reports whether the collection has further elements.
func (p *Preview) HasMore() bool { return len(p.Rows) < p.Length }

// Excerpt is the beginning of a text, which may be binary.
type Excerpt struct {
	Text      string
	Size      int // of the whole, in bytes
	Truncated bool
}

// newExcerpt returns up to limit bytes of a text that continues for unread bytes. It does not split a UTF-8 character,
// which would make the text look binary.
func newExcerpt(text string, unread, limit int) Excerpt {
	e := Excerpt{Text: text, Size: len(text) + unread}
	if len(text) > limit {
		end := limit
		for end > 0 && limit-end < utf8.UTFMax-1 && !utf8.RuneStart(text[end]) {
			end--
		}
		e.Text = strings.Clone(text[:end]) // The original would pin its page.
	}

	e.Truncated = len(e.Text) < e.Size
	return e
}

var previewColumns = map[Type][]string{
	TypeList:      {"index", "element"},
	TypeHash:      {"field", "value"},
	TypeSet:       {"member"},
	TypeSortedSet: {"score", "member"},
	TypeStream:    {"id", "fields"},
}

// Preview returns the first elements of a collection, shortened. Its reads are bounded, whatever the number and the size
// of the elements.
func (r *Reader) Preview() (*Preview, error) {
	s := r.newSearch()
	elements := s.walk(0, +1)
	if s.err != nil && !errors.Is(s.err, errPreviewLimit) {
		return nil, s.err
	}
	return r.newPreview(elements), nil
}

// newPreview returns the table of elements, which it reorders.
func (r *Reader) newPreview(elements []element) *Preview {
	c := r.value.Collection

	// The tree orders fields by a hash of their name, but people know them in the order of their creation.
	if c.kind == TypeHash || c.kind == TypeSet {
		slices.SortStableFunc(elements, func(a, b element) int {
			return cmp.Compare(decodeField(a.entry).Sequence, decodeField(b.entry).Sequence)
		})
	}

	p := &Preview{Summary: *c.summarize(), Columns: previewColumns[c.kind]}
	for _, e := range elements {
		p.Rows = append(p.Rows, previewRow(c.kind, e))
		p.Ranks = append(p.Ranks, e.rank)
	}
	return p
}

// isAtLimit reports whether a preview may read no further page.
func (r *Reader) isAtLimit() bool {
	return r.bytesRead >= maxPreviewBytes || r.pagesRead >= maxPreviewPages
}

// previewRow returns an element's shortened cells.
func previewRow(kind Type, e element) (row []Excerpt) {
	for i, c := range e.cells(kind) {
		if kind == TypeStream && i == streamFieldsColumn {
			row = append(row, streamFields(c.text, c.unread, maxCellBytes))
		} else {
			row = append(row, newExcerpt(c.text, c.unread, maxCellBytes))
		}
	}
	return row
}

// scoreText formats a score. Most are timestamps, which an exponent would obscure.
func scoreText(score float64) string {
	if size := math.Abs(score); size >= 1 && size < 1e21 {
		return strconv.FormatFloat(score, 'f', -1, 64)
	}
	return strconv.FormatFloat(score, 'g', -1, 64)
}

// streamFields formats the beginning of a stream entry's value as up to limit bytes, with one name=value on each line. The
// size is that of the stored value.
func streamFields(value string, unread int, limit int) Excerpt {
	var line strings.Builder
	rest := value
	for i := 0; rest != "" && line.Len() <= limit; i++ {
		if i%2 == 1 {
			line.WriteByte('=')
		} else if i > 0 {
			line.WriteByte('\n')
		}

		// The text may continue in a page that was not read.
		d := kv.NewDecoder(rest)
		length := d.Uvarint()
		rest = d.Rest()
		text := rest[:min(length, uint64(len(rest)))]
		rest = rest[len(text):]

		// The margin makes a shortened text exceed the cell, so that it is reported as truncated.
		line.WriteString(fieldText(newExcerpt(text, 0, limit+utf8.UTFMax).Text, i%2 == 0))
	}

	fields := newExcerpt(line.String(), unread, limit)
	fields.Size = len(value) + unread
	return fields
}

// fieldText returns a field's name or value on one line. It quotes a text that would be ambiguous or unreadable.
func fieldText(text string, isName bool) string {
	// The browser indents JSON, which it could not do once the line breaks were escaped.
	var compact bytes.Buffer
	mayBeIndented := !isName && strings.IndexAny(text, "{[") == 0 && strings.Contains(text, "\n")
	if mayBeIndented && json.Compact(&compact, []byte(text)) == nil {
		text = compact.String()
	}

	isSpecial := func(r rune) bool { return (isName && r == '=') || r == utf8.RuneError || !strconv.IsPrint(r) }
	if text == "" || text[0] == '"' || strings.ContainsFunc(text, isSpecial) {
		return strconv.Quote(text)
	}
	return text
}
