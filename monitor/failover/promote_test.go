package failover

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// requireBlocked checks that nothing was promoted, and that the predicted reason contains each of the given texts.
func (f *fixture) requireBlocked(reason ...string) {
	f.t.Helper()
	require.Empty(f.t, f.promotions())
	p := f.m.Prediction(0, f.now)
	require.Empty(f.t, p.Candidate)
	for _, w := range reason {
		require.Contains(f.t, p.Reason.WithUnsafeStep(), w)
	}
}

func TestPromotion_RanksCandidates(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(f *fixture)
		to      protocol.UUID
	}{
		{"by name as the tiebreaker", func(*fixture) {}, "B"},
		{"by position", func(f *fixture) { f.nodes["C"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 11} }, "C"},
		{"a higher epoch is a higher position", func(f *fixture) {
			f.nodes["B"].Maps[0].Position, f.nodes["C"].Maps[0].Position = protocol.Position{Epoch: 0, Seq: 99}, protocol.Position{Epoch: 1, Seq: 1}
		}, "C"},
		{"by priority before position", func(f *fixture) {
			f.nodes["B"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 99}
			f.nodes["C"].Priority = 51
		}, "C"},
		{"never priority 0", func(f *fixture) { f.nodes["B"].Priority = 0 }, "C"},
		{"not a dead node", func(f *fixture) { f.unresponsive["B"] = true }, "C"},
		{"not a corrupt replica", func(f *fixture) { f.corrupt("B") }, "C"},
		{"not a stalled disk", func(f *fixture) { f.nodes["B"].Disk.OldestUnsyncedMS = 2000 }, "C"},
		{"not a full disk", func(f *fixture) { f.nodes["B"].Disk.Full = true }, "C"},
		{"a full disk if all are full", func(f *fixture) { f.nodes["B"].Disk.Full, f.nodes["C"].Disk.Full = true, true }, "B"},
		{"not a node in maintenance", func(f *fixture) { require.NoError(f.t, f.apply(registrytest.Maintenance("B", true))) }, "C"},
		{"not a leaving node", func(f *fixture) {
			f.setReplicationFactor(2)
			require.NoError(f.t, f.apply(registrytest.Members(f.reg.Maps[0].Version, "A", "C")))
		}, "C"},
		{"a node in maintenance as the last resort", func(f *fixture) {
			require.NoError(f.t, f.apply(registrytest.Maintenance("B", true)))
			f.unresponsive["C"] = true
		}, "B"},
		{"a node in maintenance if the other is unfit", func(f *fixture) {
			require.NoError(f.t, f.apply(registrytest.Maintenance("B", true)))
			f.nodes["C"].Disk.Full = true
		}, "B"},
		{"not a stopping node", func(f *fixture) { f.nodes["B"].Stopping, f.holdProposals = true, true }, "C"},
		{"a stopping node before one in maintenance", func(f *fixture) {
			require.NoError(f.t, f.apply(registrytest.Maintenance("B", true)))
			f.nodes["C"].Stopping, f.holdProposals = true, true
		}, "C"},
		{"a leaving node as the last resort", func(f *fixture) {
			f.setReplicationFactor(2)
			require.NoError(f.t, f.apply(registrytest.Members(f.reg.Maps[0].Version, "A", "C")))
			f.unresponsive["C"] = true
		}, "B"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
			c.arrange(f)
			f.advance(time.Second)
			f.holdProposals = false
			require.Empty(t, f.promotions())
			require.Equal(t, string(c.to), f.m.Prediction(0, f.now).Candidate, "predicted candidate")
			f.crash("A")
			f.advance(100 * ms)
			f.requirePromoted(c.to, "primary-down")
		})
	}
}

func TestPromotion_ReportsBlockingNodes(t *testing.T) {
	for _, c := range []struct {
		name    string
		inSync  []protocol.UUID
		arrange func(f *fixture)
		why     []string
	}{
		{"no other replica is in sync", []protocol.UUID{"A"}, func(*fixture) {}, []string{"A is down"}},
		{"all are down", []protocol.UUID{"A", "B"}, func(f *fixture) { f.crash("B") }, []string{"A is down", "B is down"}},
		{"priority 0", []protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["B"].Priority = 0 }, []string{"B has priority 0"}},
		{"corrupt", []protocol.UUID{"A", "B"}, func(f *fixture) { f.corrupt("B") }, []string{"B has a corrupt journal"}},
		{"stalled", []protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["B"].Disk.OldestUnsyncedMS = 60_000 }, []string{"B has a stalled disk"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, c.inSync...).Reg)
			c.arrange(f)
			f.advance(100 * ms)
			f.crash("A")
			f.advance(time.Second)
			f.requireBlocked(c.why...)
			require.NotEmpty(t, f.logged("failover blocked"))
			logged := len(f.logged("failover blocked"))
			f.advance(5 * time.Second)
			require.Len(t, f.logged("failover blocked"), logged, "the same reason is logged once")
		})
	}
}

// Both candidates have recent heartbeats, but only one has responded since the primary failed and is therefore known to
// be up.
func TestPromotion_PrefersResponsiveCandidate(t *testing.T) {
	for name, arrange := range map[string]func(f *fixture){
		"by name":     func(*fixture) {},
		"by priority": func(f *fixture) { f.nodes["B"].Priority = 90 },
		"by position": func(f *fixture) { f.nodes["B"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 99} },
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
			arrange(f)
			f.advance(200 * ms)
			f.resetEffects()
			require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate, "B would otherwise rank first")
			f.unresponsive["B"] = true
			f.advance(50 * ms)
			f.crash("A")
			f.advance(100 * ms)
			f.requirePromoted("C", "primary-down")
		})
	}
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["B"] = true
	f.advance(50 * ms)
	f.crash("A")
	f.advance(100 * ms)
	f.requirePromoted("B", "primary-down")
}

// A candidate without a recent heartbeat may have failed too, so it is probed first.
func TestPromotion_RequiresRecentHeartbeat(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["B"] = true
	f.advance(320 * ms)
	f.crash("A")
	f.advance(50 * ms)
	require.True(t, f.isDown("A"))
	f.requireBlocked("B is not sending heartbeats")
	delete(f.unresponsive, "B")
	f.advance(100 * ms)
	f.requirePromoted("B", "primary-down")
}

// The failover resumes when the missing replica returns.
func TestPromotion_ResumesWhenReplicaReturns(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.crash("B")
	f.advance(time.Second)
	f.crash("A")
	f.advance(time.Second)
	f.requireBlocked("B is down")
	f.restartAs("B", replicaID("B", 2))
	f.advance(200 * ms)
	f.requirePromoted("B", "primary-down")
}

func TestPrediction_ReportsMissingStandby(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.requireBlocked("no other replica is in sync")
	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	p := f.m.Prediction(0, f.now)
	require.Equal(t, "B", p.Candidate)
	require.Equal(t, "steady", p.Rule)
	require.Empty(t, p.Reason.Error())
}

// Prediction must agree with what the rules would currently do.
func TestPrediction_MatchesBlockedFailover(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(f *fixture)
		why     string
	}{
		{"paused", func(f *fixture) {
			s := f.reg.Settings
			s.Paused = true
			require.NoError(f.t, f.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
		}, "failover is paused. Resume it with understudy config set paused=false"},
		{"the registry is unavailable", func(f *fixture) { f.m.SetRegistryError(errors.New("m1 knows no leader")) }, "m1 knows no leader"},
		{"the monitor was suspended", func(f *fixture) {
			f.m.Tick(f.now)
			f.now = f.now.Add(time.Minute)
			f.m.Tick(f.now)
		}, "this monitor was suspended for 1m0s and is waiting for heartbeats"},
		{"all nodes are unresponsive", func(f *fixture) {
			f.unresponsive["A"], f.unresponsive["B"] = true, true
			f.advance(time.Second)
		}, "B is down"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
			c.arrange(f)
			f.requireBlocked(c.why)
			x, nodes := f.explain()
			require.Empty(t, x.Candidate)
			require.Equal(t, c.name == "paused", nodes["B"].Promotable, "an operator can promote it while failovers are paused")
			require.Contains(t, x.Reason.Error(), c.why)
			require.Contains(t, x.Loss, "reads and writes wait")
		})
	}
}

// recordedChanges returns the failover and switchover reports in the history.
func (f *fixture) recordedChanges() (out []registry.HistoryEvent) {
	for _, e := range f.reg.History {
		if e.Kind == registry.KindFailover || e.Kind == registry.KindSwitchover {
			out = append(out, e)
		}
	}
	return out
}

// failedOver returns a fixture after a failover from A to B, with B serving.
func failedOver(t *testing.T) *fixture {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.crash("A")
	f.advance(100 * ms)
	f.reportServing("B")
	f.advance(100 * ms)
	return f
}

func TestReport_WaitsForFirstResponse(t *testing.T) {
	f := failedOver(t)
	require.Empty(t, f.recordedChanges())
	f.m.RecordFirstResponse(0, 2, f.now.Add(5*ms), 7, f.now)
	f.runEffects()
	events := f.recordedChanges()
	require.Len(t, events, 1)
	require.Equal(t, 7, events[0].BufferedRequests)
	require.Contains(t, events[0].TimelineMS, "first_response")
	require.Greater(t, events[0].TimelineMS["first_response"], events[0].TimelineMS["serving"])
	f.advance(2 * time.Second)
	require.Len(t, f.recordedChanges(), 1, "it is recorded once")
}

// The former leader may already have seen the new primary serving, while this monitor had no contact with it.
func TestReport_IsNotRecordedTwice(t *testing.T) {
	f := failedOver(t)
	earlier := registry.HistoryEvent{Kind: registry.KindFailover, Epoch: 2, Node: "B", Note: "from the former leader"}
	require.NoError(t, f.apply(registry.Command{RecordEvent: &earlier}))
	f.advance(2 * time.Second)
	require.Len(t, f.recordedChanges(), 1)
}

func TestReport_TimesOutWithoutResponse(t *testing.T) {
	f := failedOver(t)
	f.m.RecordFirstResponse(0, 1, f.now, 3, f.now) // an earlier epoch
	f.advance(1100 * ms)
	events := f.recordedChanges()
	require.Len(t, events, 1)
	require.NotContains(t, events[0].TimelineMS, "first_response")
	require.Zero(t, events[0].BufferedRequests)
}

func TestReport_AcceptsResponseBeforeServing(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.crash("A")
	f.advance(100 * ms)
	f.m.RecordFirstResponse(0, 2, f.now, 2, f.now)
	f.reportServing("B")
	f.advance(100 * ms)
	require.Len(t, f.recordedChanges(), 1)
	require.Equal(t, 2, f.recordedChanges()[0].BufferedRequests)
}

// followerAfterPromotion returns a follower whose leader has promoted B.
func followerAfterPromotion(t *testing.T) *fixture {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.SetLeader(false, f.now)
	f.crash("A")
	f.advance(300 * ms)
	f.resetEffects()
	require.NoError(t, f.apply(registry.Command{Promote: &registry.Promote{
		Version: f.reg.Maps[0].Version, Primary: replicaID("B", 1), Down: []protocol.UUID{"A"}, Reason: "B took over from A (primary-down)",
	}}))
	return f
}

// The leader fails after the promotion commits, so its successor must write the report.
func TestReport_IsWrittenByNextLeader(t *testing.T) {
	f := followerAfterPromotion(t)
	f.m.SetLeader(true, f.now)
	f.advance(100 * ms)
	require.Empty(t, f.promotions(), "it has been decided")
	f.reportServing("B")
	f.advance(100 * ms)
	require.Len(t, f.finished, 1)
	report := f.finished[0]
	require.Equal(t, []any{"A", "B", protocol.Epoch(2), "primary-down"}, []any{report.From, report.To, report.Epoch, report.Cause})
	require.Less(t, report.ServingAt.Sub(report.LastContact), time.Second)
}

// A follower leaves the report to the leader, and starts a fresh one for the next failover.
func TestReport_IsDiscardedByFollower(t *testing.T) {
	f := followerAfterPromotion(t)
	f.reportServing("B")
	f.advance(time.Minute)
	f.m.SetLeader(true, f.now)
	f.advance(100 * ms)
	require.Empty(t, f.finished, "the former leader owns that report")
	f.restartAs("B", replicaID("B", 2))
	f.heartbeat("B")
	f.requirePromoted("B", "primary-restarted")
	f.reportServing("B")
	f.advance(100 * ms)
	require.Len(t, f.finished, 1)
	require.Equal(t, "B", f.finished[0].From)
	require.Less(t, f.finished[0].ServingAt.Sub(f.finished[0].LastContact), time.Second, "measured from this failover, not the previous one")
}

// A monitor that has lost leadership must not keep reporting why it blocked a failover.
func TestPrediction_FollowerClearsBlockingReason(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["B"] = true
	f.advance(time.Second)
	f.crash("A")
	f.advance(time.Second)
	f.requireBlocked("B is down")
	f.m.SetLeader(false, f.now)
	delete(f.unresponsive, "B")
	f.restartAs("A", replicaID("A", 1))
	f.advance(time.Second)
	p := f.m.Prediction(0, f.now)
	require.Equal(t, "B", p.Candidate)
	require.Equal(t, "not-leader", p.Rule)
	require.Empty(t, p.Reason.Error())
}

// The registry is slow, so the monitor proposes a second candidate before the first proposal is accepted. The report
// must name the replica that was promoted.
func TestReport_NamesPromotedReplica(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.holdProposals = true
	f.crash("A")
	f.advance(100 * ms)
	first := f.requirePromoted("B", "primary-down")
	f.unresponsive["B"] = true
	f.advance(800 * ms)
	all := f.promotions()
	require.Equal(t, protocol.UUID("C"), all[len(all)-1].Primary.UUID)
	f.unresponsive, f.holdProposals = map[string]bool{}, false
	f.advance(100 * ms)
	require.NoError(t, f.apply(registry.Command{Promote: &first}))
	f.reportServing("B")
	f.advance(100 * ms)
	require.Len(t, f.finished, 1)
	require.Equal(t, []any{"A", "B", protocol.Epoch(2)}, []any{f.finished[0].From, f.finished[0].To, f.finished[0].Epoch})
}

// The registry is rebuilt during a switchover, which must then produce no report.
func TestReport_IsDiscardedForSupersededSwitchover(t *testing.T) {
	for name, other := range map[string]func(f *fixture){
		"the next epoch": func(f *fixture) {
			require.NoError(f.t, f.apply(registrytest.Promote(f.reg.Maps[0].Version, replicaID("C", 1))))
		},
		"a later one": func(f *fixture) {
			for range 3 {
				f.reg, _ = f.reg.Apply(registrytest.Promote(f.reg.Maps[0].Version, replicaID("C", 1)))
			}
			f.m.SetRegistry(f.reg, f.now)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
			n := f.requireAccepted(f.m.Switchover(AdminRequest{To: "B"}, f.now))
			other(f)
			f.runEffects()
			f.requireAborted(n, "C has become the primary of epoch")
			f.reportServing("C")
			f.advance(2 * time.Second)
			require.Empty(t, f.finished)
		})
	}
}
