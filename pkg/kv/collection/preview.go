package collection

import (
	"cmp"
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

// Preview is a table of a collection's first elements.
type Preview struct {
	Summary
	Columns []string    // in lowercase
	Rows    [][]Excerpt // one for each element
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
	c := r.value.Collection
	entries, err := r.firstEntries()
	if err != nil {
		return nil, err
	}

	// The tree orders fields by a hash of their name, but people know them in the order of their creation.
	if c.kind == TypeHash || c.kind == TypeSet {
		slices.SortStableFunc(entries, func(a, b entry) int {
			return cmp.Compare(decodeField(a).Sequence, decodeField(b).Sequence)
		})
	}

	p := &Preview{Summary: *c.summarize(), Columns: previewColumns[c.kind]}
	for rank, e := range entries {
		p.Rows = append(p.Rows, previewRow(c.kind, rank, e))
	}
	return p, nil
}

// firstEntries walks the main tree depth first, until it reaches a limit. Of an overflowing entry, it reads only the
// first part.
func (r *Reader) firstEntries() (entries []entry, _ error) {
	c := r.value.Collection
	wanted := min(c.Len(), maxPreviewRows)

	// The counts in all links are verified, so the stack is not empty while entries are wanted.
	stack := []*link{&c.main.root}
	for len(entries) < wanted {
		next := stack[len(stack)-1]
		stack = stack[:len(stack)-1]

		n := next.node
		if n == nil {
			if r.isAtLimit() {
				return entries, nil
			}
			page, err := r.readPage(next.ref(c.id, 0))
			if err != nil {
				return nil, err
			}
			n = next.nodeOf(page)
		}

		entries = append(entries, n.entries...)
		for i := range slices.Backward(n.children) {
			stack = append(stack, &n.children[i])
		}
	}
	return entries[:wanted], nil
}

// isAtLimit reports whether a preview may read no further page.
func (r *Reader) isAtLimit() bool {
	return r.bytesRead >= maxPreviewBytes || r.pagesRead >= maxPreviewPages
}

// previewRow returns an entry's cells for [previewColumns].
func previewRow(kind Type, rank int, e entry) []Excerpt {
	cell := func(text string) Excerpt { return newExcerpt(text, 0, maxCellBytes) }
	unread := e.size() - entryOverhead - len(e.key) - len(e.value)

	switch kind {
	case TypeHash:
		field := decodeField(e)
		return []Excerpt{cell(field.Name), newExcerpt(field.Value, unread, maxCellBytes)}
	case TypeSet:
		return []Excerpt{cell(decodeField(e).Name)}
	case TypeSortedSet:
		member := decodeMember(e)
		return []Excerpt{cell(scoreText(member.Score)), newExcerpt(member.Name, unread, maxCellBytes)}
	case TypeStream:
		return []Excerpt{cell(decodeStreamID(e.key).String()), streamFields(e.value, unread)}
	case TypeList, TypeString:
	}
	return []Excerpt{cell(strconv.Itoa(rank)), newExcerpt(e.value, unread, maxCellBytes)}
}

// scoreText formats a score. Most are timestamps, which an exponent would obscure.
func scoreText(score float64) string {
	if size := math.Abs(score); size >= 1 && size < 1e21 {
		return strconv.FormatFloat(score, 'f', -1, 64)
	}
	return strconv.FormatFloat(score, 'g', -1, 64)
}

// streamFields formats the beginning of a stream entry's value as name=value pairs. The size is that of the stored value.
func streamFields(value string, unread int) Excerpt {
	var line strings.Builder
	rest := value
	for i := 0; rest != "" && line.Len() <= maxCellBytes; i++ {
		if i%2 == 1 {
			line.WriteByte('=')
		} else if i > 0 {
			line.WriteByte(' ')
		}

		// The text may continue in a page that was not read.
		d := kv.NewDecoder(rest)
		length := d.Uvarint()
		rest = d.Rest()
		text := rest[:min(length, uint64(len(rest)))]
		rest = rest[len(text):]

		// The margin makes a shortened text exceed the cell, so that it is reported as truncated.
		line.WriteString(quoteIfNeeded(newExcerpt(text, 0, maxCellBytes+utf8.UTFMax).Text))
	}

	fields := newExcerpt(line.String(), unread, maxCellBytes)
	fields.Size = len(value) + unread
	return fields
}

// quoteIfNeeded quotes a text that would be ambiguous or unreadable among name=value pairs.
func quoteIfNeeded(text string) string {
	isSpecial := func(r rune) bool { return r == ' ' || r == '=' || r == utf8.RuneError || !strconv.IsPrint(r) }
	if text == "" || text[0] == '"' || strings.ContainsFunc(text, isSpecial) {
		return strconv.Quote(text)
	}
	return text
}
