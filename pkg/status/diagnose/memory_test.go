package diagnose

import (
	"strings"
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

func TestMemoryRemedy_RestartsOnlyWhenSafe(t *testing.T) {
	down := wire.NodeStatus{Name: "app3", Address: "10.0.0.9:2", State: protocol.StateUnreachable}
	tests := map[string]struct {
		change func(c *wire.Cluster)
		want   string
	}{
		"standby is catching up": {func(c *wire.Cluster) {
			loseStandby(c)
			c.Nodes[1].State = protocol.StateCatchingUp
		}, "^Get a standby in sync first"},
		"journal is being repaired": {func(c *wire.Cluster) { c.Nodes[0].Disk.Repairing = "bad checksum" }, "^Wait until app1"},
		"spare is down":             {func(c *wire.Cluster) { c.Nodes = append(c.Nodes, down) }, "--all-maps-bytes"},
		"only an asynchronous standby is full": {func(c *wire.Cluster) {
			async := down
			async.Async, async.Memory = true, c.Nodes[0].Memory
			c.Nodes[0].Memory.Maps = 1 << 30
			c.Nodes = append(c.Nodes, async)
		}, "^Restart app3 with"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			c := healthy()
			c.Maps[0].Size.Bytes = 100
			c.Nodes[0].Memory.Maps, c.Nodes[0].Memory.Explicit = 100, true
			test.change(&c)

			findings := Check(c, now).WithCode(MemoryNearLimit)
			require.Len(t, findings, 1)
			require.Regexp(t, test.want, findings[0].NextStep)
		})
	}
}

func TestMemoryLimitLowered_SuggestsCurrentLimit(t *testing.T) {
	c := healthy()
	c.Nodes[0].Memory.Requested = 2 << 30
	c.Nodes[0].Memory.Total = 351<<20 + 1

	findings := Check(c, now)
	require.Equal(t, "MEMORY_LIMIT_LOWERED", outline(findings))
	require.Equal(t, "understudy join --memory 352MiB", findings[0].Command)

	loseStandby(&c)
	require.Empty(t, Check(c, now).WithCode(MemoryLimitLowered)[0].Command, "it would restart the last node")
}

// An asynchronous standby's limit rejects no writes, so deleting keys would harm production for nothing.
func TestMemoryRemedy_SuggestsDeletingKeysUnlessAsync(t *testing.T) {
	c := &checker{Cluster: healthy()}
	for _, isAsync := range []bool{false, true} {
		nextStep, _ := c.memoryRemedy(wire.NodeStatus{Name: "far", Async: isAsync})
		require.Equal(t, !isAsync, strings.HasPrefix(nextStep, "Delete keys"), nextStep)
	}
}
