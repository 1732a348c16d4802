package failover

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// Guaranteed maximum write pause for each kind of failure; see [TestFailover_BoundsWritePause].
const (
	crashedPrimaryPause      = 250 * time.Millisecond
	unresponsivePrimaryPause = time.Second
	crashedStandbyPause      = 150 * time.Millisecond
	unresponsiveStandbyPause = 700 * time.Millisecond
)

// fillers is the number of large values needed for a snapshot transfer to take seconds at fillRate, and for the first
// value to be trimmed from the journal.
const (
	fillers  = 32
	fillRate = 256 << 10
)

// throttleSpares writes the fillers and limits the bandwidth to the spares, so that their snapshot transfers are slow.
func (f *faultCluster) throttleSpares() {
	for i := range fillers {
		f.Clients.MustPut(fmt.Sprintf("filler-%d", i), framework.HalfSegmentValue())
	}
	for _, from := range f.Nodes.Names() {
		for _, to := range f.spares {
			f.Net.SetLink(from, to, memnet.Link{Rate: fillRate})
		}
	}
}

// requireNoPartialSnapshot asserts that each spare exposes a consistent point-in-time state. The fillers were written
// sequentially, so such a state contains a prefix of them in write order, whereas a partial snapshot would contain a
// prefix in key order.
func (f *faultCluster) requireNoPartialSnapshot() {
	f.T.Helper()
	for _, name := range f.spares {
		copied, err := f.HTTP.Replica(name)
		if err != nil {
			continue
		}
		n := 0
		for ; copied.Values[fmt.Sprintf("filler-%d", n)] != ""; n++ {
			delete(copied.Values, fmt.Sprintf("filler-%d", n))
		}
		for key := range copied.Values {
			require.False(f.T, strings.HasPrefix(key, "filler-"), "%s has %s but not filler-%d", name, key, n)
		}
	}
}

// watchSpares calls requireNoPartialSnapshot repeatedly for d.
func (f *faultCluster) watchSpares(d time.Duration) {
	f.T.Helper()
	for deadline := time.Now().Add(d); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		f.requireNoPartialSnapshot()
	}
}

// The primary dies while spares are receiving a snapshot.
func TestFiveNodes_PrimaryDiesDuringSnapshotTransfer(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	runFaultCases(t, framework.FiveNodes(), faultCase{
		name: "a standby is left", maxPause: crashedPrimaryPause, epoch: 2,
		inject: func(f *faultCluster) {
			f.throttleSpares()
			f.Nodes.Crash(f.standbys[0])
			f.waitMembers(f.spares[0])
			f.watchSpares(time.Second)
			require.NotContains(f.T, f.MapStatus().InSync, f.spares[0])
			f.Nodes.Crash(f.primary)
			f.waitNewPrimary()
			require.Equal(f.T, f.standbys[1], f.MapStatus().Primary)
			f.watchSpares(time.Second)
			f.Eventually("the spare is in sync", func() bool { return slices.Contains(f.MapStatus().InSync, f.spares[0]) })
		},
	}, faultCase{
		name: "no standby is left", maxPause: 8 * time.Second, epoch: 2,
		inject: func(f *faultCluster) {
			f.throttleSpares()
			for _, name := range f.standbys {
				f.Nodes.Crash(name)
			}
			f.waitMembers(f.spares...)
			f.watchSpares(500 * time.Millisecond)
			require.Equal(f.T, []string{f.primary}, f.MapStatus().InSync)
			f.Nodes.Crash(f.primary)
			f.watchSpares(5 * time.Second)
			f.requireNoFailover(f.primary)
			f.Nodes.Start(f.primary)
			f.waitInSyncCount(3)
			f.requireNoPartialSnapshot()
		},
	})
}

// Standbys are partitioned from the monitor but keep replicating from the primary.
func TestFiveNodes_StandbysPartitionedFromMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	runFaultCases(t, framework.FiveNodes(), faultCase{
		name: "one, then both", maxPause: 50 * time.Millisecond, epoch: 1,
		inject: func(f *faultCluster) {
			for i, name := range f.standbys {
				f.partitionFromMonitors(name)
				time.Sleep(2 * time.Second)
				m := f.MapStatus()
				require.Len(f.T, m.InSync, 3, "three replicas should remain in sync")
				require.Equal(f.T, i == 0, m.Failover.Possible)
			}
			require.Contains(f.T, f.MapStatus().Failover.Reason.Error(), f.standbys[0])
			require.Contains(f.T, f.MapStatus().Failover.Reason.Error(), f.standbys[1])
			f.Eventually("spares replace the standbys", func() bool {
				m := f.MapStatus()
				require.GreaterOrEqual(f.T, len(m.InSync), 3, "at least three replicas must stay in sync")
				return m.Failover.Possible && slices.Equal(m.Members, slices.Sorted(slices.Values(append(f.spares, f.primary))))
			})
		},
	})
}

// Each direction between two roles is partitioned on its own, or one node's links are slow or lossy.
func TestFiveNodes_BadLinks(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var cases []faultCase
	for _, pair := range [][2]string{
		{"primary", "standby"},
		{"standby", "primary"},
		{"standby", "another"},
		{"primary", "spare"},
		{"spare", "primary"},
		{"primary", framework.MonitorName},
		{framework.MonitorName, "primary"},
		{"standby", framework.MonitorName},
		{framework.MonitorName, "standby"},
		{"spare", framework.MonitorName},
		{framework.MonitorName, "spare"},
	} {
		cases = append(cases, faultCase{name: pair[0] + " to " + pair[1], maxPause: unresponsivePrimaryPause, inject: func(f *faultCluster) {
			f.Net.Cut(f.resolveRole(pair[0]), f.resolveRole(pair[1]))
			time.Sleep(1500 * time.Millisecond)
			require.True(f.T, f.MapStatus().Serving)
		}})
	}
	for _, role := range []string{"primary", "standby", "spare"} {
		for name, l := range map[string]memnet.Link{"late": {Delay: 200 * time.Millisecond}, "lossy": {Delay: time.Millisecond, Loss: 0.3}} {
			cases = append(cases, faultCase{name: role + " is " + name, maxPause: framework.RequestTimeout, inject: func(f *faultCluster) {
				for _, other := range f.Nodes.Names() {
					if victim := f.resolveRole(role); other != victim {
						f.Network.SetLink(victim, other, l)
					}
				}
				time.Sleep(3 * time.Second)
				require.EqualValues(f.T, 1, f.MapStatus().Epoch, "unnecessary failover")
			}})
		}
	}
	runFaultCases(t, framework.FiveNodes(), cases...)
}

// resolveRole returns the node that initially had role. Any other argument is returned as a host name.
func (f *faultCluster) resolveRole(role string) string {
	switch role {
	case "primary":
		return f.primary
	case "standby":
		return f.standbys[0]
	case "another":
		return f.standbys[1]
	case "spare":
		return f.spares[0]
	}
	return role
}

// A machine disappears permanently without closing its connections. Its peers must detect the half-open connections by
// timeout.
func TestFiveNodes_HalfOpenConnections(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var cases []faultCase
	for _, dead := range []string{"primary", "standby", "spare"} {
		maxPause := map[string]time.Duration{"primary": unresponsivePrimaryPause, "standby": unresponsiveStandbyPause, "spare": 50 * time.Millisecond}[dead]
		cases = append(cases, faultCase{name: dead, maxPause: maxPause, inject: func(f *faultCluster) {
			victim := f.resolveRole(dead)
			f.Nodes.PowerOff(victim)
			time.Sleep(5 * time.Second)
			hb, err := f.HTTP.Heartbeat(f.MapStatus().Primary)
			require.NoError(f.T, err)
			for _, p := range hb.Maps[0].Peers {
				require.Equal(f.T, p.UUID != f.uuid(victim), p.Connected, p.UUID)
			}
			f.Eventually("all peers see the node as down", func() bool {
				return !slices.ContainsFunc(f.Nodes.Names(), func(name string) bool {
					return slices.ContainsFunc(peers(f.HTTP, name), func(p wire.Peer) bool { return p.Name == victim && p.Status == wire.PeerUp })
				})
			})
		}})
	}
	cases = append(cases, faultCase{name: "the source of a snapshot", maxPause: unresponsivePrimaryPause, epoch: 2, inject: func(f *faultCluster) {
		f.throttleSpares()
		f.Nodes.Crash(f.standbys[0])
		f.waitMembers(f.spares[0])
		time.Sleep(time.Second)
		f.Nodes.PowerOff(f.primary)
		f.waitNewPrimary()
		f.Eventually("the spare syncs from the new primary", func() bool { return slices.Contains(f.MapStatus().InSync, f.spares[0]) })
	}})
	runFaultCases(t, framework.FiveNodes(), cases...)
}

// uuid returns the UUID registered for a node name, or "".
func (f *faultCluster) uuid(name string) protocol.UUID {
	for _, n := range f.HTTP.Cluster().Nodes {
		if n.Name == name {
			return n.UUID
		}
	}
	return ""
}
