package setup

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/transport/wire"
)

func TestMemory_IsBounded(t *testing.T) {
	require.NoError(t, Options{Memory: daemon.MinMemory}.Check())
	require.ErrorContains(t, Options{Memory: daemon.MinMemory - 1}.Check(), "at least 128MiB")

	root := t.TempDir()
	require.NoError(t, checkMachineMemory(root, 1<<40), "the machine's memory is unknown")

	require.NoError(t, os.Mkdir(filepath.Join(root, "proc"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(root, "proc/meminfo"), []byte("MemTotal: 1048576 kB\n"), 0o600))
	require.NoError(t, checkMachineMemory(root, 1<<30))
	require.ErrorContains(t, checkMachineMemory(root, 1<<30+1), "exceeds this machine's 1.0 GiB")
}

func TestMemorySetting_IsExact(t *testing.T) {
	for bytes, want := range map[int64]string{2 << 30: "2GiB", 1536 << 20: "1536MiB", 1e9: "1000000000"} {
		require.Equal(t, want, memorySetting(bytes).value)
	}
}

func TestDescribeCapacity_NamesExplicitLimit(t *testing.T) {
	require.Contains(t, describeCapacity("a", wire.MemoryLimits{Total: 1 << 30, Explicit: true}),
		"an unlimited amount of data. To change that, edit UNDERSTUDY_ALL_MAPS_BYTES")
}
