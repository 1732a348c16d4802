package collection

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSortByWeight_EqualsStableSort(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	for _, count := range []int{0, 1, 2, minRadixLength - 1, minRadixLength, 1000} {
		for _, mask := range []uint64{0, 1, 0x1ff, 0x3f8, 1 << 63, 0xf0000000000000f0, math.MaxUint64} {
			items := make([]weightedIndex, count)
			for i := range items {
				items[i] = weightedIndex{random.Uint64() | ^mask, i}
			}

			want := slices.Clone(items)
			slices.SortStableFunc(want, func(a, b weightedIndex) int { return cmp.Compare(a.weight, b.weight) })
			SortByWeight(items, func(w weightedIndex) uint64 { return w.weight })
			require.Equal(t, want, items, "mask %x", mask)
		}
	}
}
