package failover

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// Of nine in-sync replicas, one standby freezes and another runs out of disk space. Writes must resume within the
// guaranteed time, even if a third node dies.
func TestNineNodes_TolerateUnhealthyStandbys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	degrade := func(f *faultCluster) {
		f.Freeze(f.standbys[0])
		f.failAllocation(f.standbys[1])
		require.Empty(f.T, f.writeBig("big-"), "writes are still accepted")
		f.waitInSyncCount(7)
		for _, name := range f.standbys[:2] {
			require.NotContains(f.T, f.MapStatus().InSync, name)
		}
	}
	runFaultCases(t, framework.Options{Nodes: 9},
		faultCase{name: "one frozen, one full", maxPause: unresponsiveStandbyPause, epoch: 1, inject: degrade},
		faultCase{name: "one full", maxPause: crashedStandbyPause, epoch: 1, inject: func(f *faultCluster) {
			f.failAllocation(f.standbys[0])
			require.Empty(f.T, f.writeBig("big-"))
			f.waitInSyncCount(8)
		}},
		faultCase{name: "four die at once", maxPause: crashedStandbyPause, epoch: 1, inject: func(f *faultCluster) {
			for _, name := range f.standbys[:4] {
				f.Nodes.Crash(name)
			}
			f.waitInSyncCount(5)
		}},
		faultCase{name: "the primary dies with two unhealthy standbys", maxPause: unresponsiveStandbyPause, epoch: 2, inject: func(f *faultCluster) {
			degrade(f)
			f.Nodes.Crash(f.primary)
			f.waitNewPrimary()
		}},
		faultCase{name: "the primary dies while both are in sync", maxPause: unresponsivePrimaryPause, inject: func(f *faultCluster) {
			f.Freeze(f.standbys[0])
			f.failAllocation(f.standbys[1])
			f.Nodes.Crash(f.primary)
			f.waitNewPrimary()
			f.waitInSyncCount(7)
		}},
	)
}
