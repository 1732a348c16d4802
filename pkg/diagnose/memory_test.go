package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// The last report of a node that is down is outdated, but its limit still applies.
func TestMemoryNearLimit_AgreesWithCapacity(t *testing.T) {
	check := func(lastReported, used, cached int64) Findings {
		c := healthy()
		c.Nodes[1].State = protocol.StateUnreachable
		c.Nodes[1].Memory.Maps, c.Nodes[1].Memory.Used = 100<<20, lastReported
		c.Maps[0].Members = []string{"app1", "app2"}
		c.Maps[0].Size = wire.MapSize{
			Bytes:    used / 2,
			Capacity: wire.Capacity{Node: "app2", Limit: 100 << 20, Used: used, Cached: cached},
		}
		return Check(c, now).WithCode(MemoryNearLimit)
	}

	grown := check(10<<20, 95<<20, 0)
	require.Len(t, grown, 1)
	require.Contains(t, grown[0].Summary, "take 95.0 MiB")

	require.Empty(t, check(95<<20, 10<<20, 0), "keys were deleted")
	require.Empty(t, check(10<<20, 95<<20, 15<<20), "caches yield")
}
