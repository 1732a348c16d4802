package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/status/eventlog"
)

// probeIntervals returns the intervals between the probes sent to a node.
func (f *fixture) probeIntervals(name string) (out []time.Duration) {
	var last time.Time
	for _, p := range f.sentProbes {
		if p.node != name {
			continue
		}
		if !last.IsZero() {
			out = append(out, p.at.Sub(last))
		}
		last = p.at
	}
	return out
}

func TestLiveness_DeclaresNodeDeadAfterExpiryAndRetries(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	last := f.now
	f.unresponsive["A"] = true
	f.advance(300 * ms)
	require.False(t, f.isSuspect("A"), "the expiry is exclusive")
	f.advance(10 * ms)
	require.True(t, f.isSuspect("A"))
	f.advance(100 * ms)
	require.Equal(t, []time.Duration{50 * ms, 50 * ms}, f.probeIntervals("A"))
	require.False(t, f.isDown("A"), "the last probe has not timed out yet")
	f.holdProposals = true
	f.advance(90 * ms)
	require.False(t, f.isDown("A"))
	f.advance(10 * ms)
	require.True(t, f.isDown("A"))
	require.Equal(t, 510*ms, f.now.Sub(last))
	retries := f.logged("heartbeat expired, retrying")
	require.Len(t, retries, 3)
	for i, e := range retries {
		require.Equal(t, i+1, e.Retry)
		require.Equal(t, 3, e.Retries)
		require.Equal(t, "A", e.Node)
	}
	require.Len(t, f.logged("primary down, failing over"), 1)
	require.Equal(t, protocol.UUID("B"), f.promotion().Primary.UUID)
	require.Equal(t, []protocol.UUID{"A"}, f.promotion().Down)
}

func TestLiveness_AnyContactClearsSuspicion(t *testing.T) {
	for name, contact := range map[string]func(f *fixture){
		"a heartbeat": func(f *fixture) { delete(f.unresponsive, "A"); f.heartbeat("A"); f.unresponsive["A"] = true },
		"a late response to the first probe": func(f *fixture) {
			e := f.pendingProbes[0]
			f.pendingProbes, f.probeSentAt = f.pendingProbes[1:], f.probeSentAt[1:]
			f.m.HandleProbeResult(e.Node, e.Probe, ProbeResponded, *f.nodes["A"], f.now)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.unresponsive["A"] = true
			f.advance(420 * ms) // two probes have failed and the last is in flight
			contact(f)
			require.False(t, f.isSuspect("A"))
			f.advance(300 * ms)
			require.False(t, f.isSuspect("A"), "the expiry restarts")
			require.Empty(t, f.promotions())
			require.Len(t, f.logged("node responded, suspicion cleared"), 1)
		})
	}
}

func TestLiveness_RefusedOrClosedConnectionSpeedsUpProbes(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.crash("A")
	require.Empty(t, f.probeIntervals("A"))
	require.True(t, f.isSuspect("A"), "immediately")
	require.Len(t, f.logged("heartbeat connection lost, retrying"), 1)
	f.advance(10 * ms)
	require.False(t, f.isDown("A"))
	f.advance(10 * ms)
	require.True(t, f.isDown("A"))
	require.Equal(t, []time.Duration{10 * ms, 10 * ms}, f.probeIntervals("A"), "one probe per tick")

	// The connection closed, but the node responds, so it merely reconnected.
	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.HandleConnClosed("A", incarnation(1), f.now)
	f.runEffects()
	require.False(t, f.isSuspect("A"))
	f.advance(time.Second)
	require.Empty(t, f.promotions())

	// Probes time out at first and are then refused, which shortens the retry interval.
	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["A"] = true
	f.advance(320 * ms)
	f.refusing["A"] = true
	f.advance(60 * ms)
	require.Equal(t, []time.Duration{50 * ms, 10 * ms}, f.probeIntervals("A"))
}

// A process may respond to a probe, close its heartbeat connection and exit. The response uses another connection, so
// it can arrive after the close.
func TestLiveness_IgnoresResponseFromBeforeConnClosed(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	probeID := f.m.NextProbeID()
	f.crash("A")
	require.NoError(t, f.m.HandleProbeResponse(*f.nodes["A"], probeID, f.now))
	require.True(t, f.isSuspect("A"))
	f.advance(40 * ms)
	require.True(t, f.isDown("A"), "the stale response is ignored")
	require.NoError(t, f.m.HandleProbeResponse(*f.nodes["A"], probeID, f.now))
	require.True(t, f.isDown("A"))

	// The process is still running and responds to the next probe.
	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["A"] = true
	f.m.HandleConnClosed("A", incarnation(1), f.now)
	f.runEffects()
	require.NoError(t, f.m.HandleProbeResponse(*f.nodes["A"], f.m.NextProbeID(), f.now))
	require.False(t, f.isSuspect("A"))
	require.NoError(t, f.m.HandleProbeResponse(*f.nodes["A"], probeID, f.now), "responses count again once the node is alive")
}

func TestLiveness_StaleResponseDoesNotClearDiskFailure(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	healthy, failed := *f.nodes["B"], *f.nodes["B"]
	failed.Disk.Failure = "input/output error"
	probe := f.m.NextProbeID()
	require.NoError(t, f.m.HandleHeartbeat(failed, f.now))
	require.NoError(t, f.m.HandleProbeResponse(healthy, probe, f.now))
	require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "has a failed disk")
	require.NoError(t, f.m.HandleHeartbeat(healthy, f.now))
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)

	require.NoError(t, f.m.HandleHeartbeat(failed, f.now))
	later := f.now.Add(time.Second)
	require.NoError(t, f.m.HandleProbeResponse(healthy, f.m.NextProbeID(), later))
	require.Empty(t, f.m.nodes["B"].report.Disk.Failure, "no heartbeats arrive, so the response counts")
}

// A response to a probe sent before the connection closed is inconclusive, so the probe is resent.
func TestLiveness_ResendsProbeFromBeforeConnClosed(t *testing.T) {
	for name, alive := range map[string]bool{"it is dead": false, "it is alive": true} {
		t.Run(name, func(t *testing.T) {
			reg := registrytest.Bootstrapped(t, "A", "B").Reg
			reg.Settings.Retries = 1
			f := newReadyFixture(t, reg)
			f.unresponsive["A"] = true
			f.advance(310 * ms)
			require.True(t, f.isSuspect("A"))
			e := f.pendingProbes[0]
			f.pendingProbes, f.probeSentAt = nil, nil
			f.unresponsive["A"] = false
			f.crash("A")
			f.refusing["A"] = !alive
			f.m.HandleProbeResult(e.Node, e.Probe, ProbeResponded, *f.nodes["A"], f.now)
			f.runEffects()
			f.advance(20 * ms)
			require.Equal(t, !alive, f.isDown("A"))
			require.False(t, f.isSuspect("A"))
		})
	}
}

func TestLiveness_IgnoresIrrelevantConnClosed(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.HandleConnClosed("nobody", incarnation(1), f.now)
	f.m.HandleConnClosed("A", incarnation(0), f.now) // an earlier incarnation
	require.False(t, f.isSuspect("A"))
	require.Empty(t, f.m.Effects())
	f.crash("A")
	f.advance(time.Second)
	f.resetEffects()
	f.m.HandleConnClosed("A", incarnation(1), f.now)
	f.runEffects()
	require.Empty(t, f.sentProbes, "already down")

	f = newFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.HandleConnClosed("A", incarnation(1), f.now)
	require.False(t, f.isSuspect("A"), "no heartbeat yet")
}

// A node that cannot reconnect depends on configuration pushes. With many maps, it would otherwise be slow to learn of
// its promotion.
func TestPolling_ResponseIsNotHeartbeat(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.True(t, f.m.IsReceivingHeartbeats("B", f.now))
	f.m.HandleConnClosed("B", incarnation(1), f.now)
	f.runEffects()
	require.False(t, f.isSuspect("B"), "B responded to the probe")
	require.False(t, f.m.IsReceivingHeartbeats("B", f.now))
	require.NoError(t, f.m.HandleHeartbeat(*f.nodes["B"], f.now))
	require.True(t, f.m.IsReceivingHeartbeats("B", f.now))
}

func TestLiveness_WaitsForGracePeriod(t *testing.T) {
	f := newFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["A"] = true
	f.advance(300 * ms)
	require.True(t, f.m.inGracePeriod(testTime.Add(299*ms)))
	require.False(t, f.m.inGracePeriod(testTime.Add(300*ms)))
	require.Empty(t, f.sentProbes)
	require.Empty(t, f.promotions())
	f.advance(200 * ms)
	require.Empty(t, f.promotions())
	f.advance(10 * ms) // dead after the expiry and the retries
	require.Equal(t, protocol.UUID("B"), f.promotion().Primary.UUID)
	require.Equal(t, "no heartbeat since this monitor started", f.logged("heartbeat expired, retrying")[0].Detail)
}

func TestLiveness_SuspensionStartsGracePeriod(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["A"], f.unresponsive["B"] = true, true
	f.advance(320 * ms)
	require.True(t, f.isSuspect("A"))
	f.pendingProbes, f.probeSentAt = nil, nil
	f.now = f.now.Add(10 * time.Second)
	f.m.Tick(f.now)
	f.runEffects()
	require.True(t, f.isSuspect("A"), "time before the suspension still counts")
	require.True(t, f.m.inGracePeriod(f.now))
	require.Len(t, f.logged("monitor was suspended, starting grace period"), 1)
	f.advance(100 * ms)
	require.False(t, f.isDown("A"), "the probes in flight are resent")
	f.unresponsive["A"], f.unresponsive["B"] = false, false
	f.advance(2 * time.Second)
	require.Empty(t, f.promotions())
	require.False(t, f.isDown("A"))
}

func TestLiveness_MarksReturningNodeUp(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.crash("B")
	f.advance(100 * ms)
	require.True(t, f.isDown("B"))
	require.Len(t, f.logged("node down"), 1)
	require.Empty(t, f.promotions(), "the primary handles a standby failure")
	f.refusing["B"] = false
	f.advance(100 * ms)
	require.False(t, f.isDown("B"))
	require.Len(t, f.logged("node is back"), 1)
}

func TestHeartbeat_UpdatesAddressAndPriority(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["B"].Address, f.nodes["B"].Priority = "B:2", 7
	f.advance(100 * ms)
	require.Equal(t, "B:2", f.reg.Nodes["B"].Address)
	require.Equal(t, 7, f.reg.Nodes["B"].Priority)
	require.Len(t, f.proposed, 1)
}

// The monitor receives no heartbeats, but all nodes respond to its probes. It must still detect failures.
func TestPolling_DetectsFailureWithoutHeartbeats(t *testing.T) {
	f := newFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.probeOnly["A"], f.probeOnly["B"] = true, true
	f.advance(1500 * ms)
	require.False(t, f.m.inGracePeriod(f.now))
	require.False(t, f.isSuspect("A"))
	require.Equal(t, "steady", f.m.Prediction(0, f.now).Rule)

	f.resetEffects()
	f.advance(time.Second)
	require.Len(t, f.sentProbes, 20, "nodes are polled at the heartbeat interval")
	f.unresponsive["A"] = true
	f.advance(700 * ms)
	f.requirePromoted("B", "primary-down")
}

// A dead node may be restarted without this monitor's address.
func TestPolling_ProbesDeadNode(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.refusing["B"] = true
	f.advance(time.Second)
	require.True(t, f.isDown("B"))
	f.resetEffects()
	f.advance(3 * time.Second)
	require.Len(t, f.sentProbes, 3)
	delete(f.refusing, "B")
	f.probeOnly["B"] = true
	f.advance(time.Second)
	require.False(t, f.isDown("B"))
}

func TestPolling_SkipsNodesThatSendHeartbeats(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.advance(10 * time.Second)
	f.probeOnly["A"] = true // one heartbeat is late
	f.advance(150 * ms)
	delete(f.probeOnly, "A")
	f.advance(time.Second)
	require.Empty(t, f.sentProbes)
}

// The primary responds to this monitor's probes, but its heartbeats reach only another monitor, which must become the
// leader.
func TestPolling_UnreachableMonitorTransfersLeadership(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.probeOnly["A"] = true
	f.advance(time.Second)
	f.resetEffects()
	f.advance(200 * ms)
	require.Contains(t, f.peerQueries, "A", "peers are queried too")
	f.m.HandlePeerContact("m2", "A", 20*ms, f.now)
	f.advance(500 * ms)
	require.Empty(t, f.leaderTransfers, "A may only just have learned this monitor's address")
	f.advance(time.Second)
	f.m.HandlePeerContact("m2", "A", 20*ms, f.now)
	f.advance(10 * ms)
	require.Len(t, f.leaderTransfers, 1)
	require.Equal(t, "m2", f.leaderTransfers[0].Peer)
	require.Empty(t, f.promotions())

	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.probeOnly["A"] = true
	f.advance(5 * time.Second)
	require.Empty(t, f.leaderTransfers, "no peer receives its heartbeats either")
}

// The leader has lost contact with the primary, but another monitor has not. The leader must transfer leadership
// instead of failing over.
func TestLeaderTransfer_ReplacesFailoverIfPeerReachesPrimary(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["A"] = true
	f.advance(320 * ms)
	require.Equal(t, "A", f.peerQueries[0], "peers are queried during the retries")
	f.m.HandlePeerContact("m2", "A", 20*ms, f.now)
	f.advance(300 * ms)
	require.Len(t, f.leaderTransfers, 1)
	require.Equal(t, "m2", f.leaderTransfers[0].Peer)
	require.Equal(t, registry.EventKind("leader-transferred"), f.leaderTransfers[0].Command.RecordEvent.Kind)
	require.Contains(t, eventlog.Describe(*f.leaderTransfers[0].Command.RecordEvent).Message, "leadership moved to m2")
	require.Empty(t, f.promotions())
	f.m.SetLeader(false, f.now)
	f.advance(10 * time.Second)
	require.Empty(t, f.promotions())
}

// If the leadership transfer fails, the failover must follow promptly, without another transfer attempt.
func TestLeaderTransfer_TimesOutIntoFailover(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["A"] = true
	f.advance(320 * ms)
	f.m.HandlePeerContact("m2", "A", 20*ms, f.now)
	f.advance(200 * ms)
	require.Len(t, f.leaderTransfers, 1)
	f.advance(leaderTransferTimeout)
	f.requirePromoted("B", "primary-down")
	require.Len(t, f.leaderTransfers, 1)
}

// If another monitor lost contact at about the same time, the primary is dead. Late responses and responses about other
// nodes must not change that.
func TestLeaderTransfer_SkippedIfPrimaryIsDead(t *testing.T) {
	for name, reportContact := range map[string]func(f *fixture){
		"no response":              func(*fixture) {},
		"seen slightly later":      func(f *fixture) { f.m.HandlePeerContact("m2", "A", 320*ms-150*ms, f.now) },
		"another node was seen":    func(f *fixture) { f.m.HandlePeerContact("m2", "B", 0, f.now) },
		"an unknown node was seen": func(f *fixture) { f.m.HandlePeerContact("m2", "X", 0, f.now) },
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.unresponsive["A"] = true
			f.advance(320 * ms)
			reportContact(f)
			f.advance(400 * ms)
			f.requirePromoted("B", "primary-down")
			require.Empty(t, f.leaderTransfers)
		})
	}
}

func TestQueryPeers_OnlyByLeaderForPrimary(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["B"] = true
	f.advance(time.Second)
	require.Empty(t, f.peerQueries, "B is not a primary")
	f.m.SetLeader(false, f.now)
	f.unresponsive["A"] = true
	f.advance(time.Second)
	require.Empty(t, f.peerQueries)
}

func TestPromotion_ReportsStandbyContactWithOldPrimary(t *testing.T) {
	for name, c := range map[string]struct {
		lastContactMS func(idle time.Duration) map[string]int64
		want          string
	}{
		"nothing is known":      {func(time.Duration) map[string]int64 { return nil }, ""},
		"another node seen":     {func(time.Duration) map[string]int64 { return map[string]int64{"C": 0} }, ""},
		"lost at the same time": {func(s time.Duration) map[string]int64 { return map[string]int64{"A": s.Milliseconds()} }, "confirmed by B"},
		"a little later":        {func(s time.Duration) map[string]int64 { return map[string]int64{"A": max(0, s.Milliseconds()-200)} }, "confirmed by B"},
		"still in contact": {
			func(time.Duration) map[string]int64 { return map[string]int64{"A": 0} },
			"B was in contact with it 500ms longer than the monitor",
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.advance(100 * ms)
			failedAt := f.now
			f.unresponsive["A"] = true
			for range 10 {
				f.nodes["B"].LastContactMS = c.lastContactMS(f.now.Add(100 * ms).Sub(failedAt))
				f.advance(100 * ms)
			}
			require.Equal(t, c.want, f.promotion().Note)
		})
	}
}
