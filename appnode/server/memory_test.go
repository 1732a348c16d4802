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
	want := wire.MemoryLimits{Total: 256 << 20, Maps: 50 << 20, History: 14 << 20, Buffers: 4 << 20, MaxSurcharge: 22 << 20}
	require.Equal(t, want, o.memoryLimits())

	// The surcharge never takes what --max-bytes allows.
	o.MaxBytes = 40 << 20
	want.PerMap, want.MaxSurcharge = 40<<20, 10<<20
	require.Equal(t, want, o.memoryLimits())
	o.MaxBytes = 60 << 20
	want.Maps, want.PerMap, want.MaxSurcharge = 60<<20, 60<<20, 0
	require.Equal(t, want, o.memoryLimits())

	o.MaxBytes = 0
	o.AllMapsBytes, o.HistoryBytes = 0, 0
	require.Equal(t, wire.MemoryLimits{Total: 256 << 20, Buffers: 4 << 20, Explicit: true}, o.memoryLimits())
}
