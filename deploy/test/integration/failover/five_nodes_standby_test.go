package failover

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// The primary dies while nodes are in maintenance or being removed.
func TestFiveNodes_MaintenanceAndRemoval(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	runFaultCases(t, framework.FiveNodes(), faultCase{
		name: "a standby in maintenance", maxPause: crashedPrimaryPause, epoch: 2,
		inject: func(f *faultCluster) {
			f.Admin.SetMaintenance(f.standbys[0], true)
			f.waitInSyncCount(2)
			f.Nodes.Crash(f.primary)
			f.waitNewPrimary()
			require.Equal(f.T, f.standbys[1], f.MapStatus().Primary)
			f.waitMembers(f.spares[0])
			f.waitInSyncCount(2)
			require.Contains(f.T, f.MapStatus().Members, f.standbys[0], "a node in maintenance remains a member")
		},
	}, faultCase{
		name: "all standbys in maintenance", maxPause: 5 * time.Second, epoch: 2,
		inject: func(f *faultCluster) {
			for _, name := range f.standbys {
				f.Admin.SetMaintenance(name, true)
			}
			f.waitInSyncCount(1)
			f.Nodes.Crash(f.primary)
			time.Sleep(3 * time.Second)
			f.requireNoFailover(f.primary)
			f.Nodes.Start(f.primary)
			f.waitInSyncCount(1)
		},
	}, faultCase{
		name: "a spare in maintenance", maxPause: crashedStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			f.Admin.SetMaintenance(f.spares[0], true)
			f.Nodes.Crash(f.standbys[0])
			f.waitMembers(f.spares[1])
			require.NotContains(f.T, f.MapStatus().Members, f.spares[0])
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
	runFaultCases(t, framework.FiveNodes(), removals...)
}

// removeAfterDeath crashes the primary and then requests the permanent removal of leavingNode, which may be rejected.
// If it is removed, its disk is wiped so that it can join again.
func (f *faultCluster) removeAfterDeath(leavingNode string, after time.Duration) {
	f.T.Helper()
	f.Nodes.Crash(f.primary)
	time.Sleep(after)
	removed := f.Admin.RemoveNode(leavingNode).Status == http.StatusOK
	f.waitNewPrimary()
	f.waitInSyncCount(3)
	if removed {
		f.Eventually("the node has left the map", func() bool { return !slices.Contains(f.MapStatus().Members, leavingNode) })
		if f.Nodes.ByName[leavingNode].Running() {
			f.Nodes.Crash(leavingNode)
		}
		f.Eventually("the node is unregistered", func() bool { return f.uuid(leavingNode) == "" })
		f.Nodes.Wipe(leavingNode)
	}
}

// Standbys have high latency or low bandwidth, or are flapping.
func TestFiveNodes_SlowStandbys(t *testing.T) {
	t.Parallel()
	runFaultCases(t, framework.FiveNodes(), faultCase{
		name: "one is slow", maxPause: unresponsiveStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			f.setLinksFrom(f.standbys[0], memnet.Link{Delay: 600 * time.Millisecond})
			f.waitInSyncCount(2)
			start := time.Now()
			f.Clients.MustPut("quick", "v")
			require.Less(f.T, time.Since(start), 10*time.Millisecond)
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
			for _, name := range f.Nodes.Names() {
				if name != f.standbys[0] {
					f.Net.SetLink(name, f.standbys[0], memnet.Link{Rate: 1 << 10})
				}
			}
			f.waitInSyncCount(2)
		},
	}, faultCase{
		name: "one is flapping", maxPause: unresponsiveStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			for _, want := range []time.Duration{1, 2, 4, 8} {
				f.waitInSyncCount(3)
				f.Freeze(f.standbys[0])
				f.waitInSyncCount(2)
				f.Unfreeze(f.standbys[0])
				start := time.Now()
				f.waitInSyncCount(3)
				require.InDelta(f.T, (want * time.Second).Seconds(), time.Since(start).Seconds(), 0.7)
				require.Equal(f.T, protocol.StateStandby, f.nodeState(f.standbys[1]))
			}
		},
	})
}

// setLinksFrom applies l to the links from a node to all other nodes.
func (f *faultCluster) setLinksFrom(name string, l memnet.Link) {
	for _, other := range f.Nodes.Names() {
		if other != name {
			f.Net.SetLink(name, other, l)
		}
	}
}

// nodeState returns a node's self-reported state.
func (f *faultCluster) nodeState(name string) protocol.State {
	f.T.Helper()
	hb, err := f.HTTP.Heartbeat(name)
	require.NoError(f.T, err)
	return hb.State
}
