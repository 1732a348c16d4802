package collection

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// reader returns a reader for the stored collection, which adds the size of each page that it reads to bytesRead.
func (s *store) reader(bytesRead *int) *Reader {
	r, err := NewReader(testKey, s.values[testKey], 1, func(key string, _ kv.Revision) (string, error) {
		*bytesRead += len(s.values[key])
		return s.values[key], nil
	})
	require.NoError(s.t, err)
	return r
}

// pageAt passes the cursor as text, like the web UI.
func (s *store) pageAt(text string, backward bool) *Preview {
	cursor, err := ParseCursor(text)
	require.NoError(s.t, err)
	p, err := s.reader(new(int)).PreviewAt(cursor, backward)
	require.NoError(s.t, err)
	require.Less(s.t, len(p.Start.String())+len(p.End.String()), 3*maxCursorBytes)
	return p
}

func TestCursor_VisitsEachElementOnce(t *testing.T) {
	const length = 250
	check := func(s *store, c *Collection) {
		s.commit(c)
		for start, backward := range map[string]bool{"": false, "end": true} {
			var ranks []int
			for cursor := start; len(ranks) < c.Len(); {
				p := s.pageAt(cursor, backward)
				ranks = append(ranks, p.Ranks...)
				cursor = map[bool]Cursor{false: p.End, true: p.Start}[backward].String()
			}

			slices.Sort(ranks)
			require.Len(t, ranks, c.Len(), c.kind)
			require.Len(t, slices.Compact(ranks), c.Len(), c.kind)
		}
	}

	for kind := range previewColumns {
		// The larger elements exceed a cursor, and the largest ones end a page early.
		for _, size := range []int{1, 2 * maxCursorBytes, maxPreviewBytes / 80} {
			s := newStore(t, DefaultGeometry)
			check(s, s.filled(kind, length, strings.Repeat("x", size)))
		}
	}

	// These members differ only beyond the part that a cursor contains.
	s := newStore(t, DefaultGeometry)
	c := s.open(New(TypeSortedSet))
	for i := range length {
		SortedSet{c}.Set(Member{Name: strings.Repeat("x", maxCursorBytes) + strconv.Itoa(i)})
	}
	check(s, c)
}

func TestCursor_StaysInPlaceWhenElementsAreDeleted(t *testing.T) {
	for _, text := range []string{"m", strings.Repeat("m", 2*maxCursorBytes)} {
		s := newStore(t, DefaultGeometry)
		s.commit(s.filled(TypeSortedSet, 250, text))
		cursor := s.pageAt("", false).End.String()

		remove := func(span Span) {
			value, err := Decode(testKey, s.values[testKey])
			require.NoError(t, err)
			c := s.open(value.Collection)
			SortedSet{c}.Remove(span)
			s.commit(c)
		}
		remove(Span{From: 10, To: 100})
		require.Equal(t, "1000000000100", s.pageAt(cursor, false).Rows[0][0].Text)

		remove(Span{From: 10, To: 160})
		require.Len(t, s.pageAt(cursor, false).Rows, 10, "beyond the end, the last page is shown")
	}
}

func TestCursor_CostDoesNotGrowWithPosition(t *testing.T) {
	for kind := range previewColumns {
		s := newStore(t, DefaultGeometry)
		s.commit(s.filled(kind, 10_000, "an element of a queue"))

		var cursor Cursor
		for range 100 {
			var bytesRead int
			p, err := s.reader(&bytesRead).PreviewAt(cursor, false)
			require.NoError(t, err)
			require.Less(t, bytesRead, 32<<10, kind)
			cursor = p.End
		}
	}
}

func TestParseCursor_RejectsMalformedText(t *testing.T) {
	for _, text := range []string{"x", "-1.", "2147483648.", "0.!"} {
		_, err := ParseCursor(text)
		require.Error(t, err, text)
	}
}

func TestLookup_FindsOneElement(t *testing.T) {
	for kind, names := range map[Type][]string{
		TypeList: {"212", "-38"}, TypeHash: {"212"}, TypeSet: {"v212"}, TypeSortedSet: {"v212"}, TypeStream: {"7-212"},
	} {
		s := newStore(t, TinyGeometry)
		s.commit(s.filled(kind, 250, "v"))

		for _, name := range names {
			p, err := s.reader(new(int)).Lookup(name)
			require.NoError(t, err)
			require.Len(t, p.Rows, 1, kind)
			require.Contains(t, p.Rows[0][0].Text, "212", kind)
		}
		for _, name := range []string{"", "v", "250", "-251", "7-250", "7-x"} {
			p, err := s.reader(new(int)).Lookup(name)
			require.NoError(t, err)
			require.Empty(t, p.Rows, "%v %q", kind, name)
		}
	}
}

func TestReadCell_ReadsOnlyNeededPages(t *testing.T) {
	const step = 100_000
	for _, size := range []int{5000, kv.MaxValue + partBytes} {
		text := patterned(size)
		for kind, want := range map[Type]string{TypeList: text, TypeHash: text, TypeSortedSet: text + "0"} {
			s := newStore(t, DefaultGeometry)
			s.commit(s.filled(kind, 1, text))

			var got strings.Builder
			for from := 0; from < len(want)+step; from += step {
				var bytesRead int
				part, total, err := s.reader(&bytesRead).ReadCell(0, 1, from, from+step)
				require.NoError(t, err)
				require.Equal(t, len(want), total)
				require.Less(t, bytesRead, 4*partBytes)
				got.WriteString(part)
			}
			require.Zero(t, strings.Compare(want, got.String()), kind)
		}
	}
}

func TestReadCell_FormatsStreamEntry(t *testing.T) {
	s := newStore(t, DefaultGeometry)
	text := strings.Repeat("x", 2*maxCellBytes)
	s.commit(s.filled(TypeStream, 2, text+"\xff"))

	got, _, err := s.reader(new(int)).ReadCell(1, 1, 0, 1<<20)
	require.NoError(t, err)
	require.Equal(t, "n=1\ntext=\""+text+`\xff"`, got)

	_, _, err = s.reader(new(int)).ReadCell(2, 1, 0, 1)
	require.ErrorContains(t, err, "element 2")
}
