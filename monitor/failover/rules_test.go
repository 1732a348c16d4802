package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// requirePromoted checks that u is the only promotion, with the given cause, and returns the command.
func (f *fixture) requirePromoted(u protocol.UUID, cause string) registry.Promote {
	f.t.Helper()
	p := f.promotion()
	require.Equal(f.t, u, p.Primary.UUID)
	require.Contains(f.t, Failover{Cause: p.Cause, Reason: p.Reason, By: p.By}.describeCause(), cause)
	return p
}

func TestRules_RestartedPrimaryYieldsToStandby(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.restartAs("A", replicaID("A", 2))
	f.heartbeat("A")
	p := f.requirePromoted("B", "primary-restarted")
	require.Empty(t, p.Down, "A is alive and becomes a standby")
}

func TestRules_RestartedSolePrimaryGetsNextEpoch(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.restartAs("A", replicaID("A", 2))
	f.heartbeat("A")
	require.Equal(t, replicaID("A", 2), f.requirePromoted("A", "primary-restarted").Primary)
	require.Equal(t, protocol.Epoch(2), f.reg.Maps[0].Epoch)
}

func TestRules_RestartedPrimaryRanksLast(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Priority, f.nodes["B"].Priority = 90, 1
	f.advance(100 * ms)
	f.resetEffects()
	f.restartAs("A", replicaID("A", 2))
	f.heartbeat("A")
	f.requirePromoted("B", "primary-restarted")
}

func TestRules_ReplacedPrimaryFailsOver(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.replaceDirectory("A", replicaID("A2", 1))
	p := f.requirePromoted("B", "primary-replaced")
	require.Equal(t, []protocol.UUID{"A"}, p.Down, "that directory is gone")

	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.restartEmpty("A", replicaID("A2", 1))
	f.advance(time.Second)
	f.requireBlocked("A (a replaced data directory)", "Restore the old data directory")
}

func TestRules_CorruptPrimaryFailsOver(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.corrupt("A")
	f.heartbeat("A")
	f.requirePromoted("B", "primary-corrupt")
}

func TestRules_StalledDiskFailsOverToHealthyOne(t *testing.T) {
	for _, c := range []struct {
		name    string
		degrade func(a, b *protocol.NodeReport)
		to      protocol.UUID
	}{
		{"stalled primary, healthy standby", func(a, _ *protocol.NodeReport) { a.Disk.OldestUnsyncedMS = 2000 }, "B"},
		{"merely slow primary", func(a, _ *protocol.NodeReport) { a.Disk.OldestUnsyncedMS = 1999 }, ""},
		{"both stalled", func(a, b *protocol.NodeReport) { a.Disk.OldestUnsyncedMS, b.Disk.OldestUnsyncedMS = 60_000, 60_000 }, ""},
		{"stalled primary, full standby", func(a, b *protocol.NodeReport) { a.Disk.OldestUnsyncedMS, b.Disk.Full = 60_000, true }, ""},
		{"both full", func(a, b *protocol.NodeReport) { a.Disk.Full, b.Disk.Full = true, true }, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			c.degrade(f.nodes["A"], f.nodes["B"])
			f.heartbeat("B")
			f.heartbeat("A")
			if c.to == "" {
				f.advance(5 * time.Second)
				require.Empty(t, f.promotions())
				return
			}
			f.requirePromoted(c.to, "primary-disk-stalled")
		})
	}
}

func TestRules_RegistryBehindBlocksPromotion(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.nodes["C"].Maps[0].Epoch = 2
	f.advance(100 * ms)
	f.crash("A")
	f.advance(time.Second)
	f.requireBlocked("C reports epoch 2")
}

// A node may receive a configuration from another monitor before the leader has applied it. That does not make the
// registry stale, but no promotion may be based on the old version either.
func TestRules_TolerateNodeBrieflyAhead(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	next, err := f.reg.Apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A"))
	require.NoError(t, err)
	for _, name := range []string{"A", "B"} {
		f.nodes[name].Maps[0].Version = next.Maps[0].Version
		f.heartbeat(name)
	}
	f.crash("A")
	f.advance(300 * ms)
	require.Empty(t, f.promotions())
	f.reg = next
	f.m.SetRegistry(f.reg, f.now)
	f.runEffects()
	f.advance(time.Second)
	require.Empty(t, f.promotions())
	f.requireBlocked("A is down")
	for _, e := range f.logs {
		require.NotContains(t, e.Detail, "older than the nodes")
	}
}

// The registry was restored from an older backup of the same epoch, so the in-sync set may have changed since.
func TestRules_DetectRegistryBehindByVersion(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Maps[0].Version = f.reg.Maps[0].Version + 1
	f.advance(100 * ms)
	f.crash("A")
	f.advance(time.Second)
	require.Empty(t, f.promotions())
	f.requireBlocked("A reports epoch 1, version")
}

// A new primary with a full disk cannot start its epoch, but another standby can.
func TestRules_ReplaceNonServingPrimaryWithoutSpace(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Maps[0].Epoch, f.nodes["A"].Maps[0].Serving = 1, false
	f.advance(3 * time.Second)
	require.Empty(t, f.promotions(), "it may wait for its standbys")
	f.nodes["B"].Disk.Full = true
	f.advance(200 * ms)
	f.nodes["A"].Disk.Full = true
	f.advance(3 * time.Second)
	require.Empty(t, f.promotions(), "no other disk is better")
	f.nodes["B"].Disk.Full = false
	f.advance(200 * ms)
	f.requirePromoted("B", "primary-disk-full")
}

func TestRules_PauseBlocksFailover(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	s := protocol.DefaultSettings()
	s.Paused = true
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
	f := newReadyFixture(t, c.Reg)
	f.crash("A")
	f.advance(time.Second)
	f.requireBlocked("understudy config set paused=false")
	s.Paused = false
	require.NoError(t, f.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
	f.runEffects()
	f.requirePromoted("B", "primary-down")
}

func TestRules_OnlyLeaderDecides(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.SetLeader(false, f.now)
	f.crash("A")
	f.advance(time.Second)
	require.Empty(t, f.proposed)
	require.True(t, f.isDown("A"))
	f.m.SetLeader(true, f.now) // past its grace period, so it decides immediately
	f.runEffects()
	f.requirePromoted("B", "primary-down")
}

func TestRules_RetryPendingDecision(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.holdProposals = true
	f.crash("A")
	f.advance(510 * ms) // declared dead after 20ms
	f.requirePromoted("B", "primary-down")
	f.advance(20 * ms)
	require.Len(t, f.promotions(), 2, "retried after 500ms without an outcome")
}

// If the new primary fails before serving, the next candidate is promoted. The old primary remains a candidate.
func TestRules_PromoteNextCandidateIfTakeoverFails(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.crash("A")
	f.advance(100 * ms)
	f.requirePromoted("B", "primary-down")
	f.resetEffects()
	f.crash("B") // before it serves
	f.advance(100 * ms)
	require.Equal(t, []protocol.UUID{"A", "B"}, f.requirePromoted("C", "primary-down").Down)
	require.Equal(t, protocol.Epoch(3), f.reg.Maps[0].Epoch)
	f.resetEffects()
	f.crash("C")
	f.advance(100 * ms)
	f.requireBlocked("A is down", "B is down", "C is down")
	f.restartAs("A", replicaID("A", 2))
	f.advance(200 * ms)
	require.Equal(t, replicaID("A", 2), f.requirePromoted("A", "primary-down").Primary)
	require.Empty(t, f.finished, "none of them has served")
}

func TestReport_RecordsTimeline(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	lastContact := f.now
	f.crash("A")
	f.advance(90 * ms)
	require.Empty(t, f.finished)
	f.reportServing("B")
	f.advance(10 * ms)
	require.Len(t, f.finished, 1)
	report := f.finished[0]
	require.Equal(t, Failover{
		Kind: registry.KindFailover, Epoch: 2, From: "A", To: "B", Cause: "primary-down", LastContact: lastContact, SuspectedAt: lastContact,
		DeclaredDeadAt: lastContact.Add(20 * ms), CommittedAt: lastContact.Add(20 * ms),
		AcceptedAt: lastContact.Add(100 * ms), ServingAt: lastContact.Add(100 * ms),
	}, report)
	require.Equal(t, map[string]float64{"suspected": 0, "declared": 20, "committed": 20, "accepted": 100, "serving": 100}, report.Timeline())
	f.advance(time.Second) // no requests, hence no first response
	event := f.reg.History[len(f.reg.History)-1]
	require.EqualValues(t, "failover", event.Kind)
	require.Equal(t, report.Timeline(), event.TimelineMS)
	require.Len(t, f.finished, 1, "it is reported once")
}

func TestRules_AreAllReachable(t *testing.T) {
	names := map[string]bool{}
	for _, r := range Rules() {
		require.False(t, names[r.Name], "%s twice", r.Name)
		require.NotEmpty(t, r.When)
		require.NotEmpty(t, r.Do)
		names[r.Name] = true
	}
	reached := map[string]bool{}
	recordRules := func(f *fixture) {
		for _, e := range f.logs {
			reached[e.Rule] = true
		}
	}
	scenario := func(inSync []protocol.UUID, run func(f *fixture)) {
		f := newFixture(t, registrytest.Bootstrapped(t, inSync...).Reg)
		f.m.SetLeader(false, f.now)
		f.m.SetLeader(true, f.now)
		f.runEffects()
		f.advance(400 * ms)
		run(f)
		f.advance(time.Second)
		recordRules(f)
	}
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.m.SetLeader(false, f.now); f.runEffects() })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.crash("A"); f.advance(100 * ms); f.reportServing("B") })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.unresponsive["A"] = true; f.advance(400 * ms) })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.restartAs("A", replicaID("A", 2)) })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.replaceDirectory("A", replicaID("A2", 1)) })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.corrupt("A") })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["A"].Disk.OldestUnsyncedMS = 60_000 })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["A"].Maps[0].BusyMS = 60_000 })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["A"].Disk.Full = true })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["A"].Disk.Failure = readOnly })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.setUnreachable("A"); f.runReachabilityChecks(5 * time.Second) })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.setUnreachable("A", "B"); f.runReachabilityChecks(5 * time.Second) })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["B"].Maps[0].Epoch = 9 })
	scenario([]protocol.UUID{"A"}, func(f *fixture) { f.crash("A") })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) {
		f.unresponsive["A"] = true
		f.restartWithJournal("B", protocol.Position{Epoch: 1, Seq: 10})
	})
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) {
		s := protocol.DefaultSettings()
		s.Paused = true
		require.NoError(t, f.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
		f.crash("A")
	})
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) {
		f.requireAccepted(f.m.Switchover(AdminRequest{}, f.now))
		f.advance(time.Second)
		f.respondToQuiesce("")
	})
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.requireAccepted(f.m.FailOver(AdminRequest{}, f.now)) })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.requireAccepted(f.m.Switchover(AdminRequest{}, f.now)); f.crash("A") })
	scenario([]protocol.UUID{"A"}, func(f *fixture) {
		f.crash("A")
		f.advance(time.Second)
		n, _, err := f.m.ForcedFailover(AdminRequest{To: "B", Reason: "it burnt"}, true, f.now)
		f.requireAccepted(n, err)
	})
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["B"].Stopping = true })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { f.nodes["A"].Stopping = true })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { require.NoError(t, f.apply(registrytest.Maintenance("A", true))) })
	scenario([]protocol.UUID{"A"}, func(f *fixture) { require.NoError(t, f.apply(registrytest.Maintenance("A", true))) })
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) { require.NoError(t, f.apply(registrytest.Members(f.reg.Maps[0].Version, "B", "C"))) })
	scenario([]protocol.UUID{"A", "B", "C"}, func(f *fixture) {
		f.addNode("D")
		f.advance(200 * ms)
		require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
		f.advance(time.Second)
		require.NoError(t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A", "B", "C", "uD")))
	})
	scenario([]protocol.UUID{"A", "B"}, func(f *fixture) {
		f.unresponsive["A"] = true
		f.advance(320 * ms)
		f.m.HandlePeerContact("m2", "A", 10*ms, f.now)
	})
	maps := newMultiMapFixture(t, 5, "a", "b")
	maps.crash("a")
	maps.runCluster(time.Minute)
	maps.restartAs("a", replicaID("ua", 2))
	maps.addNode("c")
	maps.runCluster(time.Minute)
	recordRules(maps)
	lost := lostRegistry(t, "A", "B")
	lost.advance(400 * ms)
	recordRules(lost)
	f := newEmptyCluster(t, "a")
	f.holdProposals = true
	f.advance(1200 * ms)
	f.holdProposals = false
	f.advance(1200 * ms)
	f.addNode("b")
	f.advance(time.Second)
	recordRules(f)
	delete(names, ruleProposalPending) // not logged; see TestRules_RetryPendingDecision
	for name := range names {
		require.True(t, reached[name], "no scenario reaches %s", name)
	}
}
