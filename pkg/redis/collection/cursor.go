package collection

import (
	"encoding/base64"
	"errors"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// maxCursorBytes limits the part of a key that a cursor contains, so that it fits in a URL.
const maxCursorBytes = 1 << 10

// Cursor is a position between two elements. The zero Cursor precedes the first one.
//
// It is relative to a key (keyset pagination), so writes elsewhere in the collection do not move it. It must count
// elements instead in a list, which has no keys, and among keys whose first [maxCursorBytes] are equal.
type Cursor struct {
	prefix string // the position is skip elements after the last key below prefix
	skip   int
}

// endCursor is the text of the position after the last element.
const endCursor = "end"

// String returns the text that [ParseCursor] accepts.
func (c Cursor) String() string {
	return strconv.Itoa(c.skip) + "." + base64.RawURLEncoding.EncodeToString([]byte(c.prefix))
}

// ParseCursor is the inverse of [Cursor.String]. It also accepts "" for the start and "end" for the end.
func ParseCursor(text string) (Cursor, error) {
	switch text {
	case "":
		return Cursor{}, nil
	case endCursor:
		return Cursor{skip: maxLength}, nil
	}

	number, encoded, _ := strings.Cut(text, ".")
	skip, skipErr := strconv.ParseUint(number, 10, 31)
	prefix, prefixErr := base64.RawURLEncoding.DecodeString(encoded)
	if skipErr != nil || prefixErr != nil {
		return Cursor{}, problem.Errorf(problem.BadRequest, "invalid cursor %s", kv.Quote(text))
	}
	return Cursor{prefix: string(prefix), skip: int(skip)}, nil
}

// PreviewAt is like [Reader.Preview] for the elements after a cursor or, if backward is true, before it. If none are
// left on that side, it returns those at that end of the collection.
func (r *Reader) PreviewAt(at Cursor, backward bool) (*Preview, error) {
	s := r.newSearch()
	length := s.main().root.count
	rank := s.countBelow(at.prefix)
	rank += min(at.skip, length-rank)

	var elements []element
	if rank == length || (backward && rank > 0) {
		elements = s.walk(rank-1, -1)
	} else {
		elements = s.walk(rank, +1)
	}
	if s.err != nil && (len(elements) == 0 || !errors.Is(s.err, errPreviewLimit)) {
		return nil, s.err
	}
	if len(elements) == 0 {
		return r.newPreview(nil), nil
	}

	// The rows may have used up the limits.
	s = r.newSearch()
	start := s.cursorBefore(elements[0])
	end := s.cursorAfter(elements[len(elements)-1])
	if s.err != nil {
		return nil, s.err
	}

	p := r.newPreview(elements)
	p.Start, p.End = start, end
	return p, nil
}

// countBelow returns the number of elements with a smaller key.
func (s *search) countBelow(key string) int {
	if key == "" {
		return 0
	}
	_, rank := s.seek(s.main(), target{key: key})
	return rank
}

func (s *search) cursorBefore(e element) Cursor {
	if e.key != "" && len(e.key) <= maxCursorBytes {
		return Cursor{prefix: e.key}
	}

	prefix := e.key[:min(len(e.key), maxCursorBytes)]
	return Cursor{prefix: prefix, skip: max(0, e.rank-s.countBelow(prefix))}
}

// cursorAfter returns a position that stays in place if e is deleted.
func (s *search) cursorAfter(e element) Cursor {
	if e.key != "" && len(e.key) <= maxCursorBytes {
		return Cursor{prefix: kv.After(e.key)}
	}

	// A long key usually differs from its successor within the prefix. Only otherwise must the cursor count.
	c := s.cursorBefore(e)
	if end := kv.PrefixEnd(c.prefix); e.key != "" && end != kv.NoEnd && s.countBelow(end) == e.rank+1 {
		return Cursor{prefix: end}
	}
	c.skip++
	return c
}
