package coordinator

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// Nothing can take over while the registry cannot change.
func TestWhyTheRegistryIsStuck(t *testing.T) {
	var disk error
	c := &Coordinator{opts: Options{Name: "m1", Membership: fakeMembership{}, DiskErr: func() error { return disk }}, leading: true}
	require.Empty(t, c.whyStuck("m1"))
	require.Empty(t, c.whyStuck("m2"))
	require.Contains(t, c.whyStuck(""), "m1 knows no leader: a majority of the monitors must run")
	disk = syscall.ENOSPC
	require.Contains(t, c.whyStuck("m1"), "monitor m1 cannot write to its disk: make room on it (no space left on device)")
	require.Empty(t, c.whyStuck("m2"), "the leader's disk counts")
	c.leading = false
	require.Contains(t, c.whyStuck("m1"), "m1 knows no leader", "it has not applied all that was acknowledged")
}

func TestAChangeNeedsTheDisksOfTheLeaderAndOfAMajority(t *testing.T) {
	const trouble = "monitor m has a failed disk: repair or replace it (read-only file system)"
	well, down := wire.MonitorView{Reachable: true}, wire.MonitorView{}
	failed := wire.MonitorView{Reachable: true, DiskTrouble: wire.DiskTrouble("m", syscall.EROFS)}
	failedLeader := failed
	failedLeader.Leader = true
	why := func(monitors ...wire.MonitorView) string { return whyTooFewDisks(monitors) }
	require.Empty(t, why(well, well, failed))
	require.Empty(t, why(well, well, well, failed, down))
	require.Empty(t, why(well, down, down), "Raft knows better whether the others answer")
	require.Equal(t, trouble, why(well, well, failedLeader))
	require.Equal(t, "only 1 of 3 monitors can store a change, and a majority must: "+trouble, why(well, failed, failed))
	require.Contains(t, why(well, down, failed), "only 1 of 3")
	require.Contains(t, why(well, well, down, failed), "only 2 of 4")
}
