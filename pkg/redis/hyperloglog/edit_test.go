package hyperloglog

import (
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// addEncoded adds an element without decoding value, and reports whether it could.
func addEncoded(value, element string) (_ string, ok bool) {
	if !IsDense(value) {
		return AddToSparse(value, element)
	}

	edited := []byte(value)
	AddToDense(value, element, func(offset int, text string) { copy(edited[offset:], text) })
	return string(edited), true
}

// The sketch becomes dense after about 1,700 elements.
func TestEdit_MatchesDecoding(t *testing.T) {
	const elements = 3000

	var s Sketch
	value, decodings := s.Encode(), 0
	for i := range elements {
		edited, ok := addEncoded(value, strconv.Itoa(i))
		s.Add(strconv.Itoa(i))
		value = s.Encode()

		if ok {
			require.Equal(t, value, edited, i)
		} else {
			decodings++
		}
	}
	require.True(t, IsDense(value))
	require.Less(t, decodings, elements/10)
}

func TestEdit_DiscardsCachedCountOnlyAfterChange(t *testing.T) {
	for _, elements := range []int{10, 5000} {
		value := sketchOf(elements).Encode()
		value = value[:headerSize-1] + "\x00" + value[headerSize:]

		same, _ := addEncoded(value, "0")
		require.Equal(t, value, same)

		edited, ok := addEncoded(value, "new")
		require.True(t, ok)
		_, isCached := CachedCount(edited)
		require.False(t, isCached)
	}
}

func FuzzEdit(f *testing.F) {
	for _, e := range examples {
		f.Add(e.value, "element")
	}
	f.Add(sketchOf(20).Encode(), "element")

	f.Fuzz(func(t *testing.T, value, element string) {
		edited, ok := addEncoded(value, element)
		if !ok {
			return
		}

		var want, got Sketch
		require.NoError(t, want.Merge(value))
		require.Equal(t, want.Add(element), edited != value)
		require.NoError(t, got.Merge(edited))
		require.Equal(t, want, got)
	})
}
