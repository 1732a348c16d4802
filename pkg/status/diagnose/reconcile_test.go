package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestReconcile_TrustsOnlyCurrentInSyncSets(t *testing.T) {
	for name, test := range map[string]struct {
		want   protocol.State
		change func(*wire.Cluster)
	}{
		"in sync":           {protocol.StateStandby, func(*wire.Cluster) {}},
		"one map is behind": {protocol.StateCatchingUp, func(c *wire.Cluster) { c.Maps[1].InSync = []string{"app1"} }},
		"diverged":          {protocol.StateCatchingUp, func(c *wire.Cluster) { c.Nodes[1].Maps[1].Diverged = true }},
		"no leader":         {protocol.StateCatchingUp, func(c *wire.Cluster) { c.Leader = "" }},
		"from a node":       {protocol.StateCatchingUp, func(c *wire.Cluster) { c.SourceNode = "app2" }},
	} {
		t.Run(name, func(t *testing.T) {
			c := healthy()
			c.Nodes[1].State = protocol.StateCatchingUp
			c.Nodes[1].Maps = []wire.NodeMapStatus{
				{Map: 0, State: protocol.StateCatchingUp, Fault: "timeout"},
				{Map: 1, State: protocol.StateCatchingUp},
			}
			test.change(&c)

			require.Equal(t, test.want, Reconcile(c).Nodes[1].State)
			require.Equal(t, test.want == protocol.StateStandby, len(Check(c, now)) == 0)
			require.Equal(t, protocol.StateCatchingUp, c.Nodes[1].Maps[0].State, "the argument was modified")
		})
	}
}
