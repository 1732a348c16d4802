package commands

import (
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
)

func TestCursorTable_EvictsOnlyAboveLimit(t *testing.T) {
	table := newCursorTable(zerolog.Nop())
	slow := table.add("slow")
	for range 2 * maxCursors {
		table.resume(table.add("fast"))
	}
	_, ok := table.resume(slow)
	require.True(t, ok)

	first, second := table.add("first"), table.add("second")
	for range maxCursors - 1 {
		table.add("abandoned")
	}
	_, ok = table.resume(first)
	require.False(t, ok)
	_, ok = table.resume(second)
	require.True(t, ok)
}
