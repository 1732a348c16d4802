package server

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestMemoryLimits_FlagsOverrideDerivedValues(t *testing.T) {
	o := DefaultOptions()
	require.EqualValues(t, 256<<20, o.memoryLimits().History)
	o.Memory = 256 << 20
	require.Equal(t, wire.MemoryLimits{Total: 256 << 20, Maps: 28 << 20, History: 16 << 20, Buffers: 4 << 20}, o.memoryLimits())
	o.MaxBytes = 50 << 20
	require.EqualValues(t, 50<<20, o.memoryLimits().Maps)
	o.AllMapsBytes, o.HistoryBytes = 0, 0
	require.Equal(t, wire.MemoryLimits{Total: 256 << 20, Buffers: 4 << 20, Explicit: true}, o.memoryLimits())
}
