package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry/registrytest"
)

const readOnly = "read-only file system"

func TestAStandbyWithAFailedDiskIsNotPromoted(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["B"].Disk.Failed = readOnly
	f.passes(time.Second)
	require.Empty(t, f.m.Prediction(0, f.now).Candidate)
	f.crashes("A")
	f.passes(time.Second)
	require.Empty(t, f.promotions())
	f.rejectsBecause("B has a failed disk", readOnly)
	f.nodes["B"].Disk.Failed = ""
	f.passes(200 * ms)
	f.promotes("B", "primary-down")
}

func TestANodeWithAFailedDiskIsNoSpare(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	require.Contains(t, f.m.Spares(0, f.now), "D")
	f.nodes["D"].Disk.Failed = readOnly
	f.passes(time.Second)
	require.NotContains(t, f.m.Spares(0, f.now), "D")
}

func TestAPrimaryWithAFailedDiskGivesWayOnce(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Disk.Failed = readOnly
	f.beats("A")
	f.nodes["B"].Disk.Failed = readOnly
	f.asks(5 * time.Second)
	require.Empty(t, f.promotions(), "both have failed, and A has only reported it first")
	f.nodes["B"].Disk.Failed = ""
	f.asks(2 * time.Second)
	require.Empty(t, f.promotions(), "the same repair may have reached A")
	f.asks(time.Second)
	f.promotes("B", "primary-disk-failed")
	f.forget()
	f.nodes["A"].Disk.Failed, f.nodes["B"].Disk.Failed = "", readOnly
	f.asks(9 * time.Minute)
	require.Empty(t, f.promotions(), "disks that fail now and then must not take turns")
	f.asks(time.Minute)
	f.promotes("A", "primary-disk-failed")
}

func TestAFullDiskDoesNotRelieveAFailedOne(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Disk.Failed, f.nodes["B"].Disk.Full = readOnly, true
	f.asks(5 * time.Second)
	require.Empty(t, f.promotions())
}

func TestStandbysTestTheirDisksWhenThePrimaryIsInTrouble(t *testing.T) {
	for name, fault := range map[string]func(f *fixture){
		"crashed": func(f *fixture) { f.crashes("A") },
		"failed":  func(f *fixture) { f.nodes["A"].Disk.Failed = readOnly },
		"full":    func(f *fixture) { f.nodes["A"].Disk.Full = true },
		"slow":    func(f *fixture) { f.nodes["A"].Disk.OldestUnsyncedMS = 1000 },
		"closed":  func(f *fixture) { f.m.Reached("A", false, f.now) },
	} {
		f := at(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
		f.nodes["A"].Disk.OldestUnsyncedMS, f.nodes["C"].Disk.Full = 999, true
		f.passes(time.Second)
		require.Empty(t, f.diskTests, name)
		f.keep = true // A stays the primary.
		fault(f)
		f.passes(time.Second)
		require.Equal(t, []string{"B", "C"}, f.diskTests, name)
	}
}
