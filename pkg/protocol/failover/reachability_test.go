package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestPrediction_ExcludesNodeUnreachedByLeader(t *testing.T) {
	leader := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.Empty(t, leader.m.Unreached())
	leader.setUnreachable("B")
	leader.silent["C"] = true
	leader.runReachChecks(5 * time.Second)
	unreached := leader.m.Unreached()
	require.Equal(t, []string{"B", "C"}, sortedKeys(unreached))

	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.SetUnreachedByLeader(unreached)
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate, "the leader relies on its own checks")
	f.m.leader = false
	require.Contains(t, f.m.Prediction(0, f.now).Reason, "the leader cannot reach B")
	f.m.SetUnreachedByLeader(map[string]protocol.Incarnation{"B": incarnation(7)})
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate, "that was another incarnation")
}

func TestNodes_ReportFailedReachChecks(t *testing.T) {
	for _, leads := range []bool{true, false} {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
		f.m.SetLeader(leads, f.now)
		for range protocol.UnreachableAfter {
			require.False(t, f.m.Nodes()[0].Unanswered)
			f.m.Reached("A", false, f.now)
		}
		require.False(t, f.m.Nodes()[0].Unanswered, "it may be dead: no heartbeat since")
		require.NoError(t, f.m.Heard(*f.nodes["A"], f.now.Add(ms)))
		nodes := f.m.Nodes()
		require.True(t, nodes[0].Unanswered)
		require.Empty(t, nodes[0].Closed, "no node agrees")
		require.False(t, nodes[1].Unanswered)
		require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
		f.m.Reached("A", true, f.now)
		require.False(t, f.m.Nodes()[0].Unanswered)
	}
}
