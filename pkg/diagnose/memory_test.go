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

func TestMemoryRemedy_NeverRestartsLastNode(t *testing.T) {
	for _, limit := range []protocol.MemoryFull{{Limit: 100}, {Limit: 100, Node: "app1"}, {Limit: 100, Node: "app2"}} {
		c := healthy()
		loseStandby(&c)
		c.Maps[0].Size.Bytes = 100
		c.Nodes[0].Memory.Maps = 100
		c.Nodes[0].Maps = []wire.NodeMapStatus{{Map: c.Maps[0].Map, MemoryFull: limit}}

		findings := Check(c, now).WithCode(MemoryFull, MemoryNearLimit)
		require.GreaterOrEqual(t, len(findings), 2)
		for _, f := range findings {
			require.Regexp(t, "^Start app2 first", f.NextStep, f.Summary)
			require.Empty(t, f.Command)
		}
	}
}
