package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/testkit/testsize"
)

const readOnly = "read-only file system"

func TestFailedDisk_PreventsPromotion(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["B"].Disk.Failure = readOnly
	f.advance(time.Second)
	require.Empty(t, f.m.Prediction(0, f.now).Candidate)
	f.crash("A")
	f.advance(time.Second)
	require.Empty(t, f.promotions())
	f.requireBlocked("B has a failed disk", readOnly)
	f.nodes["B"].Disk.Failure = ""
	f.advance(200 * ms)
	f.requirePromoted("B", "primary-down")
}

func TestFailedDisk_DisqualifiesSpare(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	require.Contains(t, f.m.Spares(0, f.now), "D")
	f.nodes["D"].Disk.Failure = readOnly
	f.advance(time.Second)
	require.NotContains(t, f.m.Spares(0, f.now), "D")
}

func TestFailedDisk_ReplacesPrimaryOncePerCooldown(t *testing.T) {
	testsize.FullOnly(t)
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Disk.Failure = readOnly
	f.heartbeat("A")
	f.nodes["B"].Disk.Failure = readOnly
	f.runReachabilityChecks(5 * time.Second)
	require.Empty(t, f.promotions(), "both disks failed; A merely reported first")
	f.nodes["B"].Disk.Failure = ""
	f.runReachabilityChecks(2 * time.Second)
	require.Empty(t, f.promotions(), "the same repair may have reached A")
	f.runReachabilityChecks(time.Second)
	f.requirePromoted("B", "primary-disk-failed")
	f.resetEffects()
	f.nodes["A"].Disk.Failure, f.nodes["B"].Disk.Failure = "", readOnly
	f.runReachabilityChecks(9 * time.Minute)
	require.Empty(t, f.promotions(), "intermittent disk failures must not cause flapping")
	f.runReachabilityChecks(time.Minute)
	f.requirePromoted("A", "primary-disk-failed")
}

func TestFailedDisk_IsNotReplacedByFullDisk(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Disk.Failure, f.nodes["B"].Disk.Full = readOnly, true
	f.runReachabilityChecks(5 * time.Second)
	require.Empty(t, f.promotions())
}

func TestDiskProbe_RunsOnStandbysWhenPrimaryIsFaulty(t *testing.T) {
	for name, fault := range map[string]func(f *fixture){
		"crashed":     func(f *fixture) { f.crash("A") },
		"failed":      func(f *fixture) { f.nodes["A"].Disk.Failure = readOnly },
		"full":        func(f *fixture) { f.nodes["A"].Disk.Full = true },
		"slow":        func(f *fixture) { f.nodes["A"].Disk.OldestUnsyncedMS = 1000 },
		"unreachable": func(f *fixture) { f.m.HandleReachabilityResult("A", false, f.now) },
	} {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
		f.nodes["A"].Disk.OldestUnsyncedMS, f.nodes["C"].Disk.Full = 999, true
		f.advance(time.Second)
		require.Empty(t, f.diskTests, name)
		f.holdProposals = true // keep A as the primary
		fault(f)
		f.advance(time.Second)
		require.Equal(t, []string{"B", "C"}, f.diskTests, name)
	}
}
