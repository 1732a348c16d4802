package collection

import (
	"errors"
	"math"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
)

// preview stores c, and returns its preview and the bytes that were read for it.
func (s *store) preview(c *Collection) (_ *Preview, bytesRead int) {
	s.commit(c)
	r, err := NewReader(testKey, s.values[testKey], 1, func(key string, _ kv.Revision) (string, error) {
		bytesRead += len(s.values[key])
		return s.values[key], nil
	})
	require.NoError(s.t, err)

	p, err := r.Preview()
	require.NoError(s.t, err)
	return p, bytesRead
}

// filled returns a collection of length elements that contain text.
func (s *store) filled(kind Type, length int, text string) *Collection {
	c := s.open(New(kind))
	for i := range length {
		name := strconv.Itoa(i)
		switch kind {
		case TypeList, TypeString:
			List{c}.Insert(i, text)
		case TypeHash:
			Hash{c}.Set(name, text)
		case TypeSet:
			Hash{c}.Set(text+name, "")
		case TypeSortedSet:
			SortedSet{c}.Set(Member{Name: text + name, Score: 1e12 + float64(i)})
		case TypeStream:
			Stream{c}.Add(StreamEntry{ID: StreamID{7, uint64(i)}, Fields: []string{"n", name, "text", text}})
		}
	}
	return c
}

func TestPreview_ShowsEachType(t *testing.T) {
	for kind, want := range map[Type]map[string]string{
		TypeList:      {"index": "12", "element": "a\xff"},
		TypeHash:      {"field": "12", "value": "a\xff"},
		TypeSet:       {"member": "a\xff12"},
		TypeSortedSet: {"score": "1000000000012", "member": "a\xff12"},
		TypeStream:    {"id": "7-12", "fields": "n=12\n" + `text="a\xff"`},
	} {
		s := newStore(t, TinyGeometry)
		p, _ := s.preview(s.filled(kind, 20, "a\xff"))

		got := map[string]string{}
		for i, cell := range p.Rows[12] {
			got[p.Columns[i]] = cell.Text
			require.False(t, cell.Truncated, kind)
		}
		require.Equal(t, want, got)
	}
}

func TestPreview_CostDoesNotGrowWithLength(t *testing.T) {
	for kind := range previewColumns {
		for _, length := range []int{99, 100, 101, testsize.Choose(t, 5000, 100_000)} {
			s := newStore(t, DefaultGeometry)
			p, bytesRead := s.preview(s.filled(kind, length, "an element of a queue"))

			require.Len(t, p.Rows, min(length, 100), kind)
			require.Equal(t, length > 100, p.HasMore(), kind)
			require.Less(t, bytesRead, 16<<10, "%v of length %d", kind, length)
		}
	}
}

func TestPreview_BoundsReadsOfLargeElements(t *testing.T) {
	for _, kind := range []Type{TypeList, TypeHash, TypeStream} {
		// The larger size needs overflow pages, of which only the first is read.
		for size, wantRows := range map[int]int{3 * 400_000: 4, kv.MaxValue: 5} {
			s := newStore(t, DefaultGeometry)
			p, bytesRead := s.preview(s.filled(kind, 5, strings.Repeat("€", size/3)))
			require.Len(t, p.Rows, wantRows, kind)
			require.Less(t, bytesRead, maxPreviewBytes+kv.MaxValue, kind)

			cell := p.Rows[0][1]
			require.True(t, cell.Truncated, kind)
			require.True(t, strings.HasSuffix(cell.Text, "€"), kind)
			require.InDelta(t, maxCellBytes-1, len(cell.Text), 1, kind)
			require.InDelta(t, size, cell.Size, 12, kind) // A stream's includes the other field.
		}
	}
}

// A forged tree can put a chain of pages above each element.
func TestPreview_BoundsPages(t *testing.T) {
	top := new(node)
	for range maxPreviewRows {
		n := &node{entries: []entry{{}}}
		for range 7 {
			n = &node{children: []link{{summary: n.summarize(), node: n}}}
		}
		top.children = append(top.children, link{summary: n.summarize(), node: n})
	}
	c := New(TypeList)
	c.main.root = link{summary: top.summarize(), node: top}

	p, _ := newStore(t, TinyGeometry).preview(c)
	require.Len(t, p.Rows, (maxPreviewPages-1)/8)
}

// Forged pages can have the expected size without adding to the text, which would then never reach its limit.
func TestText_RejectsPagesWithKeys(t *testing.T) {
	root := NewLargeString(patterned(8*partBytes)).Encode(testKey, DefaultGeometry, 1).Root
	forged := encoder{Change: new(Change), newID: NewID}
	forged.addPage(&node{entries: []entry{{key: patterned(partBytes)}}}, 0)

	r, err := NewReader(testKey, root, 1, func(string, kv.Revision) (string, error) { return forged.Pages[0], nil })
	require.NoError(t, err)

	_, err = r.Text(100)
	require.Equal(t, 1, r.pagesRead)
	require.ErrorIs(t, err, ErrCorrupt)
}

func TestPreview_DistinguishesFailedReadFromCorruption(t *testing.T) {
	root := newStore(t, TinyGeometry).filled(TypeHash, 20, "v").Encode(testKey, TinyGeometry, 1).Root
	for _, readErr := range []error{nil, errors.New("no primary")} {
		r, err := NewReader(testKey, root, 1, func(string, kv.Revision) (string, error) { return "", readErr })
		require.NoError(t, err)

		_, err = r.Preview()
		require.Error(t, err)
		require.Equal(t, readErr == nil, errors.Is(err, ErrCorrupt))
	}
}

// Daemons run the reader on whatever a client has stored, so it must never panic.
func FuzzReader(f *testing.F) {
	for kind := range previewColumns {
		for _, length := range []int{1, 20} {
			change := newStore(f, TinyGeometry).filled(kind, length, "v").Encode(testKey, TinyGeometry, 1)
			f.Add([]byte(change.Root), strings.Join(change.Pages, "|||"))
		}
	}
	f.Add([]byte(NewLargeString(patterned(kv.MaxValue+1)).Encode(testKey, DefaultGeometry, 1).Root), "")
	grouped := withBacklogs(newStore(f, TinyGeometry).filled(TypeStream, 5, "v"), 4).Encode(testKey, TinyGeometry, 1)
	f.Add([]byte(grouped.Root), strings.Join(grouped.Pages, "|||"))

	f.Fuzz(func(t *testing.T, root []byte, joinedPages string) {
		if len(root) < headerBytes {
			return
		}

		pages := strings.Split(joinedPages, "|||")
		r, err := NewReader(testKey, seal(testKey, root), 1, func(key string, _ kv.Revision) (string, error) {
			_, name, _ := ParsePageKey(key)
			return pages[name.Index%uint32(len(pages))], nil
		})
		if err != nil {
			return
		}

		if r.IsString() {
			_, err = r.Text(math.MaxInt)
		} else {
			_, err = r.Preview()
		}
		if err == nil {
			_, _, err = r.Groups()
		}
		if err == nil && !r.IsString() {
			_, _ = r.PreviewAt(Cursor{prefix: "k", skip: 1}, true)
			_, _ = r.Lookup("1")
		}
		_, _, _ = r.ReadCell(0, 1, 1, 2*partBytes)
		if err != nil {
			require.ErrorIs(t, err, ErrCorrupt)
		}
	})
}
