package integration

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// The primary dies while nodes are in maintenance or being removed.
func TestFiveNodes_MaintenanceAndRemoval(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	runFaultCases(t, fiveNodes(), faultCase{
		name: "a standby in maintenance", maxPause: crashedPrimaryPause, epoch: 2,
		inject: func(f *faultCluster) {
			f.setMaintenance(f.standbys[0], true)
			f.waitInSyncCount(2)
			f.crash(f.primary)
			f.waitNewPrimary()
			require.Equal(f.t, f.standbys[1], f.mapStatus().Primary)
			f.waitMembers(f.spares[0])
			f.waitInSyncCount(2)
			require.Contains(f.t, f.mapStatus().Members, f.standbys[0], "a node in maintenance remains a member")
		},
	}, faultCase{
		name: "all standbys in maintenance", maxPause: 5 * time.Second, epoch: 2,
		inject: func(f *faultCluster) {
			for _, name := range f.standbys {
				f.setMaintenance(name, true)
			}
			f.waitInSyncCount(1)
			f.crash(f.primary)
			time.Sleep(3 * time.Second)
			f.requireNoFailover(f.primary)
			f.start(f.primary)
			f.waitInSyncCount(1)
		},
	}, faultCase{
		name: "a spare in maintenance", maxPause: crashedStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			f.setMaintenance(f.spares[0], true)
			f.crash(f.standbys[0])
			f.waitMembers(f.spares[1])
			require.NotContains(f.t, f.mapStatus().Members, f.spares[0])
			f.waitInSyncCount(3)
		},
	})
	var removals []faultCase
	for _, leavingNode := range []string{"standby", "another", "spare", "primary"} {
		for _, after := range []time.Duration{0, 61 * time.Millisecond} {
			removals = append(removals, faultCase{
				name: fmt.Sprintf("%s is removed %s after the crash", leavingNode, after), maxPause: crashedPrimaryPause, epoch: 2,
				inject: func(f *faultCluster) { f.removeAfterDeath(f.resolveRole(leavingNode), after) },
			})
		}
	}
	runFaultCases(t, fiveNodes(), removals...)
}

// removeAfterDeath crashes the primary and then requests the permanent removal of leavingNode, which may be rejected.
// If it is removed, its disk is wiped so that it can join again.
func (f *faultCluster) removeAfterDeath(leavingNode string, after time.Duration) {
	f.t.Helper()
	f.crash(f.primary)
	time.Sleep(after)
	removed := f.remove(leavingNode).status == http.StatusOK
	f.waitNewPrimary()
	f.waitInSyncCount(3)
	if removed {
		f.eventually("the node has left the map", func() bool { return !slices.Contains(f.mapStatus().Members, leavingNode) })
		if f.nodes[leavingNode].running() {
			f.crash(leavingNode)
		}
		f.eventually("the node is unregistered", func() bool { return f.uuid(leavingNode) == "" })
		f.wipe(leavingNode)
	}
}

// Standbys have high latency or low bandwidth, or are flapping.
func TestFiveNodes_SlowStandbys(t *testing.T) {
	t.Parallel()
	runFaultCases(t, fiveNodes(), faultCase{
		name: "one is slow", maxPause: unresponsiveStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			f.setLinksFrom(f.standbys[0], memnet.Link{Delay: 600 * time.Millisecond})
			f.waitInSyncCount(2)
			start := time.Now()
			f.mustPut("quick", "v")
			require.Less(f.t, time.Since(start), 10*time.Millisecond)
		},
	}, faultCase{
		name: "both are slow", maxPause: unresponsiveStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			for _, name := range f.standbys {
				f.setLinksFrom(name, memnet.Link{Delay: 600 * time.Millisecond})
			}
			f.waitInSyncCount(1)
			f.setLinksFrom(f.standbys[0], memnet.Link{})
			f.waitInSyncCount(2)
		},
	}, faultCase{
		name: "one is starved", maxPause: unresponsiveStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			for _, name := range f.nodeNames() {
				if name != f.standbys[0] {
					f.net.SetLink(name, f.standbys[0], memnet.Link{Rate: 1 << 10})
				}
			}
			f.waitInSyncCount(2)
		},
	}, faultCase{
		name: "one is flapping", maxPause: unresponsiveStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			for _, want := range []time.Duration{1, 2, 4, 8} {
				f.waitInSyncCount(3)
				f.freeze(f.standbys[0])
				f.waitInSyncCount(2)
				f.unfreeze(f.standbys[0])
				start := time.Now()
				f.waitInSyncCount(3)
				require.InDelta(f.t, (want * time.Second).Seconds(), time.Since(start).Seconds(), 0.7)
				require.Equal(f.t, protocol.StateStandby, f.nodeState(f.standbys[1]))
			}
		},
	})
}

// setLinksFrom applies l to the links from a node to all other nodes.
func (f *faultCluster) setLinksFrom(name string, l memnet.Link) {
	for _, other := range f.nodeNames() {
		if other != name {
			f.net.SetLink(name, other, l)
		}
	}
}

// nodeState returns a node's self-reported state.
func (f *faultCluster) nodeState(name string) protocol.State {
	f.t.Helper()
	hb, err := f.http.heartbeat(name)
	require.NoError(f.t, err)
	return hb.State
}
