package quota

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestBudgetsOf_MatchesTable(t *testing.T) {
	for memory, want := range map[int64]Budgets{
		256:      {208, 64, 16, 8, 4, 28},
		512:      {448, 128, 32, 16, 8, 66},
		1 << 10:  {928, 192, 64, 32, 16, 165},
		4 << 10:  {3808, 192, 256, 0, 0, 885},
		16 << 10: {15328, 192, 256, 0, 0, 4725},
	} {
		s := BudgetsOf(memory << 20)
		inMiB := Budgets{s.Heap >> 20, s.Requests >> 20, s.History >> 20, s.Dedup >> 20, s.Buffers >> 20, s.Maps >> 20}
		require.Equal(t, want, inMiB)
	}
}

func TestBudgetsOf_MapBudgetGrowsWithMemory(t *testing.T) {
	last := BudgetsOf(16 << 20)
	require.Positive(t, last.Maps)
	for memory := int64(32 << 20); memory <= 2*LargeMemory; memory += 16 << 20 {
		s := BudgetsOf(memory)
		require.Greater(t, s.Maps, last.Maps)
		require.Less(t, s.Heap, memory)
		last = s
	}
	require.Positive(t, BudgetsOf(LargeMemory-1).Buffers)
	require.Greater(t, BudgetsOf(math.MaxInt64).Maps, last.Maps)
}
