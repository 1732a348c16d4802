package coordinator

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// No failover is possible while the registry cannot commit.
func TestCheckCanCommit_RequiresLeader(t *testing.T) {
	c := &Coordinator{opts: Options{Name: "m1", Membership: fakeMembership{}}, isLeader: true}
	require.NoError(t, c.checkCanCommit("m1"))
	require.NoError(t, c.checkCanCommit("m2"))
	require.ErrorContains(t, c.checkCanCommit(""), "m1 has no leader. Check that a quorum of monitors is running")
	c.isLeader = false
	require.ErrorContains(t, c.checkCanCommit("m1"), "m1 has no leader", "the monitor has not applied all acknowledged entries")
}

// A failed primary's last heartbeat is kept until the node returns, which may be long after the quota has recovered.
func TestNodeMapStatus_OmitsDedupQuotaOfDownNode(t *testing.T) {
	report := protocol.MapReport{DedupQuota: protocol.DedupQuota{User: "shop", Percent: 100, Keys: true}}

	require.Equal(t, report.DedupQuota, status{}.nodeMapStatus(failover.NodeState{}, report).DedupQuota)
	require.Zero(t, status{}.nodeMapStatus(failover.NodeState{Down: true}, report).DedupQuota)
}

// After a partition heals, a probe's response can be newer than the last heartbeat. A node that was described partly by
// each was reported as catching up, although none of its replicas was.
func TestNodeStatus_TakesStateAndReplicasFromOneReport(t *testing.T) {
	reportIn := func(state protocol.State) protocol.NodeReport {
		return protocol.NodeReport{State: state, Maps: []protocol.MapReport{{State: state}}}
	}
	heartbeat := &receivedHeartbeat{message: &wire.Heartbeat{NodeReport: reportIn(protocol.StateStandby)}}
	node := failover.NodeState{Report: reportIn(protocol.StateCatchingUp), LastContact: time.Now()}

	got := status{heartbeats: map[string]*receivedHeartbeat{"": heartbeat}}.nodeStatus(node)
	require.Equal(t, protocol.StateCatchingUp, got.State)
	require.Equal(t, protocol.StateCatchingUp, got.Maps[0].State)
}
