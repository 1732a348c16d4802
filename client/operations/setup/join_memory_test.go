package setup

import (
	"net/netip"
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

func TestPlanNode_RejectsMemoryBelowData(t *testing.T) {
	j := joinFacts{status: clusterWithLostNode(), hostname: "one", source: netip.MustParseAddr("10.0.0.1")}
	j.state.identity = identity{Cluster: "c1", UUID: "u1"}
	j.options.Memory = 256 << 20
	plan := func(memory wire.Memory) error {
		j.status.Nodes[0].Memory = memory
		_, err := j.planNode()
		return err
	}

	const budget = 50 << 20
	limits := wire.MemoryLimits{Total: 1 << 30, Maps: 280 << 20}
	require.NoError(t, plan(wire.Memory{MemoryLimits: limits, Used: budget}))
	require.ErrorContains(t, plan(wire.Memory{MemoryLimits: limits, Used: budget + 1}), "allows 50.0 MiB of data")
	require.NoError(t, plan(wire.Memory{MemoryLimits: limits, Used: budget + 1, Cached: 1}))

	limits.Explicit = true
	require.NoError(t, plan(wire.Memory{MemoryLimits: limits, Used: budget + 1}))
}

func TestMemoryHint_MatchesMuchSmallerPeer(t *testing.T) {
	hint := func(peer wire.NodeStatus, memory int64) string {
		peer.Memory.Total = memory
		return memoryHint(wire.Cluster{Nodes: []wire.NodeStatus{peer}}, "two", 3<<30)
	}

	one := wire.NodeStatus{Name: "one"}
	require.Contains(t, hint(one, 2<<30-1), "join --memory 2GiB")
	require.Contains(t, hint(one, 2<<30), "join --memory 2GiB")
	require.Empty(t, hint(one, 2<<30+1))
	require.Empty(t, hint(one, 0), "the peer's memory is unknown")

	for _, ignored := range []wire.NodeStatus{{Name: "two"}, {Name: "one", Removed: true}, {Name: "one", Async: true}} {
		require.Empty(t, hint(ignored, 1<<30))
	}
}
