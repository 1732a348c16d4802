package collection

import (
	"strconv"
	"strings"

	"understudy.example/pkg/problem"
)

const (
	streamFieldsColumn = 1
	// maxFormattedBytes is more than the quoted fields of any entry without overflow pages.
	maxFormattedBytes = 5 * maxLeafBytes
)

// cell is a column of an element.
type cell struct {
	text   string
	unread int // the bytes that follow in overflow pages
}

// cells returns the cells for [previewColumns]. Those of a string are like a list's, and a stream's fields are encoded.
func (e element) cells(kind Type) []cell {
	unread := e.size() - entryOverhead - len(e.key) - len(e.value)

	switch kind {
	case TypeHash:
		field := decodeField(e.entry)
		return []cell{{text: field.Name}, {field.Value, unread}}
	case TypeSet:
		return []cell{{text: decodeField(e.entry).Name}}
	case TypeSortedSet:
		member := decodeMember(e.entry)
		return []cell{{text: scoreText(member.Score)}, {member.Name, unread}}
	case TypeStream:
		return []cell{{text: decodeStreamID(e.key).String()}, {e.value, unread}}
	case TypeList, TypeString:
	}
	return []cell{{text: strconv.Itoa(e.rank)}, {e.value, unread}}
}

// ReadCell returns the bytes in [from, to) of one cell of a [Preview], as far as they exist, and the cell's size. It
// reads only the pages that it needs. For a string, it ignores rank and column. from must be in [0, to].
//
// The fields of a stream's entry are lines of name=value. An entry with overflow pages is returned as it is stored,
// because formatting its end would take reading all of it.
func (r *Reader) ReadCell(rank, column, from, to int) (text string, size int, _ error) {
	c := r.value.Collection
	if c == nil {
		return substring(r.value.Text, from, to), len(r.value.Text), nil
	}
	if c.kind == TypeString {
		rank, column = 0, 1
	} else if rank < 0 || rank >= c.Len() || column < 0 || column >= len(previewColumns[c.kind]) {
		return "", 0, problem.Errorf(problem.BadRequest, "element %d has no column %d", rank, column)
	}

	s := r.newSearch()
	e := s.at(rank)
	if s.err != nil {
		return "", 0, s.err
	}

	head := e.cells(c.kind)[column]
	if c.kind == TypeStream && column == streamFieldsColumn && head.unread == 0 {
		head.text = streamFields(head.text, 0, maxFormattedBytes).Text
	}

	tail, err := r.readOverflow(e.overflow, max(0, from-len(head.text)), min(to-len(head.text), head.unread))
	if err != nil {
		return "", 0, err
	}
	return substring(head.text, from, to) + tail, len(head.text) + head.unread, nil
}

// readOverflow returns the bytes in [from, to) of what follows the first part of an overflowing leaf.
func (r *Reader) readOverflow(leaf *link, from, to int) (string, error) {
	var text strings.Builder
	for from < to {
		i := from / partBytes
		page, err := r.readPage(leaf.ref(r.value.Collection.id, 1+i))
		if err != nil {
			return "", err
		}

		start := i * partBytes
		text.WriteString(substring(page.node.entries[0].value, from-start, to-start))
		from = start + partBytes
	}
	return text.String(), nil
}

func substring(text string, from, to int) string {
	return text[min(from, len(text)):min(to, len(text))]
}
