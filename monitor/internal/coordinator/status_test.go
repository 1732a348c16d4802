package coordinator

import (
	"testing"

	"github.com/stretchr/testify/require"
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
