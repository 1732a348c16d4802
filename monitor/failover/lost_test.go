package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestForcedRestore_RequiresDiscardAndConfirmation(t *testing.T) {
	f := withoutPrimary(t, inEpoch1(1), protocol.Position{})
	require.True(t, f.m.IsLost(0, f.now))
	require.NoError(t, f.m.CheckLostOrServed(f.now))
	o := AdminRequest{Reason: "fire"}
	require.Contains(t, f.requireRejected(problem.WouldLoseData)(f.m.ForceFailoverForRestore(o, true, f.now)),
		"B is running and has a replica of map default that may be newer than the backup. "+
			"To continue with that replica, run understudy failover --map default --to B --force --reason TEXT; to discard it, add --discard B")
	o.Discard = []string{"B"}
	require.ErrorContains(t, f.m.ValidateForcedRestore([]protocol.MapID{0}, o, false, f.now), "add --confirm-stopped")
	require.NoError(t, f.m.ValidateForcedRestore([]protocol.MapID{0}, o, true, f.now))
	f.runEffects()
	require.Zero(t, f.reg.Maps[0].ForcedEpoch)
	f.requireAccepted(f.m.ForceFailoverForRestore(o, true, f.now))
	require.Equal(t, replicaID("C", 1), f.reg.Maps[0].Primary, "the empty node")
}

// A regular forced failover to that node would discard nothing that a running node has.
func TestForcedRestore_RequiresEmptyNode(t *testing.T) {
	f := withoutPrimary(t, inEpoch1(1), protocol.Position{})
	f.crash("C")
	f.advance(time.Second)
	o := AdminRequest{Reason: "fire"}
	require.Contains(t, f.requireRejected(problem.WouldLoseData)(f.m.ForceFailoverForRestore(o, true, f.now)), "add --discard B")
	o.Discard = []string{"B"}
	require.Contains(t, f.requireRejected(problem.StaleVersion)(f.m.ForceFailoverForRestore(o, true, f.now)), "start a new node",
		"B would serve its old keys until the restore has replaced them")
}

func TestForcedRestore_SkipsFullDisk(t *testing.T) {
	f := withoutPrimary(t, inEpoch1(1), protocol.Position{})
	f.nodes["C"].Disk.Full = true
	f.advance(time.Second)
	o := AdminRequest{Reason: "fire", Discard: []string{"B"}}
	require.Contains(t, f.requireRejected(problem.StaleVersion)(f.m.ForceFailoverForRestore(o, true, f.now)), "start a new node")
}

func TestLostMap_NotLostWithCandidate(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.m.CheckLostOrServed(f.now))
	f.holdProposals = true
	f.crash("A")
	f.advance(100 * ms)
	require.False(t, f.m.IsLost(0, f.now))
	require.ErrorContains(t, f.m.CheckLostOrServed(f.now), "map default is unavailable but not lost")
}
