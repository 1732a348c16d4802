package integration

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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
		f.mustPut(fmt.Sprintf("filler-%d", i), halfSegmentValue())
	}
	for _, from := range f.nodeNames() {
		for _, to := range f.spares {
			f.net.SetLink(from, to, memnet.Link{Rate: fillRate})
		}
	}
}

// requireNoPartialSnapshot asserts that each spare exposes a consistent point-in-time state. The fillers were written
// sequentially, so such a state contains a prefix of them in write order, whereas a partial snapshot would contain a
// prefix in key order.
func (f *faultCluster) requireNoPartialSnapshot() {
	f.t.Helper()
	for _, name := range f.spares {
		copied, err := f.http.replica(name)
		if err != nil {
			continue
		}
		n := 0
		for ; copied.values[fmt.Sprintf("filler-%d", n)] != ""; n++ {
			delete(copied.values, fmt.Sprintf("filler-%d", n))
		}
		for key := range copied.values {
			require.False(f.t, strings.HasPrefix(key, "filler-"), "%s has %s but not filler-%d", name, key, n)
		}
	}
}

// watchSpares calls requireNoPartialSnapshot repeatedly for d.
func (f *faultCluster) watchSpares(d time.Duration) {
	f.t.Helper()
	for deadline := time.Now().Add(d); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		f.requireNoPartialSnapshot()
	}
}

// The primary dies while spares are receiving a snapshot.
func TestFiveNodes_PrimaryDiesDuringSnapshotTransfer(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	runFaultCases(t, fiveNodes(), faultCase{
		name: "a standby is left", maxPause: crashedPrimaryPause, epoch: 2,
		inject: func(f *faultCluster) {
			f.throttleSpares()
			f.crash(f.standbys[0])
			f.waitMembers(f.spares[0])
			f.watchSpares(time.Second)
			require.NotContains(f.t, f.mapStatus().InSync, f.spares[0])
			f.crash(f.primary)
			f.waitNewPrimary()
			require.Equal(f.t, f.standbys[1], f.mapStatus().Primary)
			f.watchSpares(time.Second)
			f.eventually("the spare is in sync", func() bool { return slices.Contains(f.mapStatus().InSync, f.spares[0]) })
		},
	}, faultCase{
		name: "no standby is left", maxPause: 8 * time.Second, epoch: 2,
		inject: func(f *faultCluster) {
			f.throttleSpares()
			for _, name := range f.standbys {
				f.crash(name)
			}
			f.waitMembers(f.spares...)
			f.watchSpares(500 * time.Millisecond)
			require.Equal(f.t, []string{f.primary}, f.mapStatus().InSync)
			f.crash(f.primary)
			f.watchSpares(5 * time.Second)
			f.requireNoFailover(f.primary)
			f.start(f.primary)
			f.waitInSyncCount(3)
			f.requireNoPartialSnapshot()
		},
	})
}

// Standbys are partitioned from the monitor but keep replicating from the primary.
func TestFiveNodes_StandbysPartitionedFromMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	runFaultCases(t, fiveNodes(), faultCase{
		name: "one, then both", maxPause: 50 * time.Millisecond, epoch: 1,
		inject: func(f *faultCluster) {
			for i, name := range f.standbys {
				f.partitionFromMonitors(name)
				time.Sleep(2 * time.Second)
				m := f.mapStatus()
				require.Len(f.t, m.InSync, 3, "three replicas should remain in sync")
				require.Equal(f.t, i == 0, m.Failover.Possible)
			}
			require.Contains(f.t, f.mapStatus().Failover.Reason.Error(), f.standbys[0])
			require.Contains(f.t, f.mapStatus().Failover.Reason.Error(), f.standbys[1])
			f.eventually("spares replace the standbys", func() bool {
				m := f.mapStatus()
				require.GreaterOrEqual(f.t, len(m.InSync), 3, "at least three replicas must stay in sync")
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
		{"primary", monitorName},
		{monitorName, "primary"},
		{"standby", monitorName},
		{monitorName, "standby"},
		{"spare", monitorName},
		{monitorName, "spare"},
	} {
		cases = append(cases, faultCase{name: pair[0] + " to " + pair[1], maxPause: unresponsivePrimaryPause, inject: func(f *faultCluster) {
			f.net.Cut(f.resolveRole(pair[0]), f.resolveRole(pair[1]))
			time.Sleep(1500 * time.Millisecond)
			require.True(f.t, f.mapStatus().Serving)
		}})
	}
	for _, role := range []string{"primary", "standby", "spare"} {
		for name, l := range map[string]memnet.Link{"late": {Delay: 200 * time.Millisecond}, "lossy": {Delay: time.Millisecond, Loss: 0.3}} {
			cases = append(cases, faultCase{name: role + " is " + name, maxPause: requestTimeout, inject: func(f *faultCluster) {
				for _, other := range f.nodeNames() {
					if victim := f.resolveRole(role); other != victim {
						f.setLink(victim, other, l)
					}
				}
				time.Sleep(3 * time.Second)
				require.EqualValues(f.t, 1, f.mapStatus().Epoch, "unnecessary failover")
			}})
		}
	}
	runFaultCases(t, fiveNodes(), cases...)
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
			f.powerOff(victim)
			time.Sleep(5 * time.Second)
			hb, err := f.http.heartbeat(f.mapStatus().Primary)
			require.NoError(f.t, err)
			for _, p := range hb.Maps[0].Peers {
				require.Equal(f.t, p.UUID != f.uuid(victim), p.Connected, p.UUID)
			}
			f.eventually("all peers see the node as down", func() bool {
				return !slices.ContainsFunc(f.nodeNames(), func(name string) bool {
					return slices.ContainsFunc(f.http.peers(name), func(p wire.Peer) bool { return p.Name == victim && p.Status == wire.PeerUp })
				})
			})
		}})
	}
	cases = append(cases, faultCase{name: "the source of a snapshot", maxPause: unresponsivePrimaryPause, epoch: 2, inject: func(f *faultCluster) {
		f.throttleSpares()
		f.crash(f.standbys[0])
		f.waitMembers(f.spares[0])
		time.Sleep(time.Second)
		f.powerOff(f.primary)
		f.waitNewPrimary()
		f.eventually("the spare syncs from the new primary", func() bool { return slices.Contains(f.mapStatus().InSync, f.spares[0]) })
	}})
	runFaultCases(t, fiveNodes(), cases...)
}

// uuid returns the UUID registered for a node name, or "".
func (f *faultCluster) uuid(name string) protocol.UUID {
	for _, n := range f.http.cluster().Nodes {
		if n.Name == name {
			return n.UUID
		}
	}
	return ""
}
