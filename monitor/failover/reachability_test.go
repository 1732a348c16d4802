package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestPrediction_ExcludesNodeUnreachableFromLeader(t *testing.T) {
	leader := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.Empty(t, leader.m.UnreachableNodes())
	leader.setUnreachable("B")
	leader.unresponsive["C"] = true
	leader.runReachabilityChecks(5 * time.Second)
	unreachable := leader.m.UnreachableNodes()
	require.Equal(t, []string{"B", "C"}, sortedKeys(unreachable))

	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.SetUnreachableFromLeader(unreachable)
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate, "the leader relies on its own checks")
	f.m.leader = false
	require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "the leader cannot reach B")
	f.m.SetUnreachableFromLeader(map[string]protocol.Incarnation{"B": incarnation(7)})
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate, "that was another incarnation")
}

func TestNodes_ReportFailedReachabilityChecks(t *testing.T) {
	for _, isLeader := range []bool{true, false} {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
		f.m.SetLeader(isLeader, f.now)
		for range protocol.UnreachableAfter {
			require.False(t, f.m.Nodes()[0].ConnectFailed)
			f.m.HandleReachabilityResult("A", false, f.now)
		}
		require.False(t, f.m.Nodes()[0].ConnectFailed, "it may be dead: no heartbeat since")
		require.NoError(t, f.m.HandleHeartbeat(*f.nodes["A"], f.now.Add(ms)))
		nodes := f.m.Nodes()
		require.True(t, nodes[0].ConnectFailed)
		require.Empty(t, nodes[0].UnreachableReason, "no node agrees")
		require.False(t, nodes[1].ConnectFailed)
		require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
		f.m.HandleReachabilityResult("A", true, f.now)
		require.False(t, f.m.Nodes()[0].ConnectFailed)
	}
}
