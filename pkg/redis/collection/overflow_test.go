package collection

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/testkit/testsize"
)

// patterned returns a text whose parts all differ.
func patterned(size int) string { return strings.Repeat("abcdefghijklm", size/13+1)[:size] }

func TestOverflow_BeginsAboveOnePage(t *testing.T) {
	const largest = maxLeafBytes - entryOverhead

	for size, pages := range map[int]int{largest: 1, largest + 1: 6, 7*partBytes - 1: 7, 7 * partBytes: 7, 7*partBytes + 1: 8} {
		s := newStore(t, DefaultGeometry)
		l := List{s.open(New(TypeList))}
		l.Insert(0, patterned(size))
		l = List{s.commit(l.Collection)}

		require.Len(t, l.Refs(), pages)
		require.Equal(t, pages > 1, s.values[testKey][versionOffset] == redisformat.OverflowVersion)
		require.Zero(t, strings.Compare(patterned(size), l.At(0)), size)
		for _, value := range s.values {
			require.LessOrEqual(t, len(value), kv.MaxValue)
		}
	}
}

func TestOverflow_SurvivesNeighbors(t *testing.T) {
	s, name := newStore(t, TinyGeometry), patterned(MaxLargeFieldName)
	h := Hash{s.open(New(TypeHash))}
	h.Set(name, patterned(2<<20))
	h = Hash{s.commit(h.Collection)}
	parts := h.Refs()

	for i := range 20 {
		h.Set(patterned(i), "small")
		require.True(t, h.Has(name))
		require.Len(t, slices.Collect(h.Names(h.Whole())), i+2)
		require.NotContains(t, s.cache, parts[1].Name, "only the first part may be read")
		h = Hash{s.commit(h.Collection)}
	}
	s.Fetch(parts)
	value, _ := h.Get(name)
	require.Zero(t, strings.Compare(patterned(2<<20), value))

	h.Set(name, "small")
	s.commit(h.Collection)
	require.EqualValues(t, redisformat.Version, s.values[testKey][versionOffset])
}

func TestOverflow_MatchesModel(t *testing.T) {
	random, text := rand.New(rand.NewPCG(1, 0)), patterned(2<<20)
	s := newStore(t, TinyGeometry)
	l := List{s.open(New(TypeList))}
	var model []string

	for range testsize.Choose(t, 40, 150) {
		size := []int{1, 100, maxLeafBytes - entryOverhead - 1}[random.IntN(3)] + random.IntN(6)
		element := text[random.IntN(13):][:size]

		switch i := random.IntN(len(model) + 1); {
		case i == len(model) || random.IntN(20) > len(model)+5:
			l.Insert(i, element)
			model = slices.Insert(model, i, element)
		case random.IntN(3) == 0:
			l.Set(i, element)
			model[i] = element
		default:
			l.Remove(Span{From: i, To: i + 1})
			model = slices.Delete(model, i, i+1)
		}

		if random.IntN(2) == 0 && l.Len() > 0 {
			l = List{s.commit(l.Collection)}
		}
		require.True(t, slices.Equal(model, slices.Collect(l.Range(l.Whole()))))
	}
}

// Any root that decodes must lead to pages that can be stored, and that add up to a string's length.
func FuzzDecode_OverflowRoot(f *testing.F) {
	text := patterned(kv.MaxValue + 1)
	l := List{newStore(f, DefaultGeometry).open(New(TypeList))}
	l.Insert(0, text)
	l.Insert(0, "small")
	for _, c := range []*Collection{NewLargeString(text), l.Collection} {
		f.Add(byte(c.kind), []byte(c.Encode(testKey, DefaultGeometry, 1).Root[headerBytes:]))
	}

	f.Fuzz(func(t *testing.T, kind byte, body []byte) {
		header := appendHeader(nil, 1, Type(kind))
		header[versionOffset] = redisformat.OverflowVersion
		root := seal(testKey, append(header, body...))

		summary := Summarize(testKey, root)
		v, err := Decode(testKey, root)
		if err != nil {
			return
		}

		var total int64
		for _, ref := range v.Collection.Refs() {
			require.False(t, ref.overflows())
			total += ref.bytes - entryOverhead
		}
		if v.Type() == TypeString {
			require.EqualValues(t, total, LargeString{v.Collection}.Size())
			require.EqualValues(t, total, summary.Length)
		}
	})
}
