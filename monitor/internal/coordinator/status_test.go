package coordinator

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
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
