package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/status/eventlog"
)

// requireAccepted checks that an admin request was accepted, runs its effects and returns its ID.
func (f *fixture) requireAccepted(n uint64, err error) uint64 {
	f.t.Helper()
	require.NoError(f.t, err, "unexpectedly rejected")
	f.runEffects()
	return n
}

// requireRejected returns a function that checks that an admin request failed with code, and returns the error message.
func (f *fixture) requireRejected(code problem.Code) func(uint64, error) string {
	return func(_ uint64, err error) string {
		f.t.Helper()
		require.Error(f.t, err, "unexpectedly accepted")
		require.Equal(f.t, code, problem.CodeOf(err), err.Error())
		require.NotEmpty(f.t, err.Error())
		return err.Error()
	}
}

// respondToQuiesce responds to the latest quiesce request.
func (f *fixture) respondToQuiesce(err string) {
	f.t.Helper()
	require.NotEmpty(f.t, f.quiesces, "no quiesce request was sent")
	e := f.quiesces[len(f.quiesces)-1]
	f.m.HandleQuiesceResponse(QuiesceResponse{Map: e.Map, Request: e.Request, Position: protocol.Position{Epoch: e.Epoch, Seq: 10}, Err: err}, f.now)
	f.runEffects()
}

// swapRoles makes the new primary report that it is serving, and the old one that it is a standby.
func (f *fixture) swapRoles(from, to string) {
	f.nodes[from].Maps = []protocol.MapReport{{Epoch: f.reg.Maps[0].Epoch, Position: protocol.Position{Epoch: f.reg.Maps[0].Epoch, Seq: 11}}}
	f.reportServing(to)
	f.advance(100 * ms)
}

// requireDone checks that n is the only completed admin request, and returns its effect.
func (f *fixture) requireDone(n uint64) Effect {
	f.t.Helper()
	require.Len(f.t, f.completedRequests, 1)
	require.Equal(f.t, n, f.completedRequests[0].Request)
	return f.completedRequests[0]
}

func (f *fixture) requireAborted(n uint64, reason string) {
	f.t.Helper()
	e := f.requireDone(n)
	require.Contains(f.t, e.Text, reason)
	require.Zero(f.t, e.Report)
	require.Empty(f.t, f.m.Prediction(0, f.now).Planned)
}

func TestSwitchover_QuiescesThenPromotes(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	requestedAt := f.now
	n := f.requireAccepted(f.m.Switchover(AdminRequest{To: "C", Reason: "new disks", By: "ann"}, f.now))
	require.Equal(t, []Effect{{Kind: EffectQuiesce, Node: "A", Address: "A:1", Request: n, Epoch: 1, To: "C"}}, f.quiesces)
	require.Empty(t, f.promotions(), "the primary is not quiesced yet")
	require.Equal(t, "switchover to C, quiescing", f.m.Prediction(0, f.now).Planned)
	f.advance(20 * ms)
	f.respondToQuiesce("")
	p := f.promotion()
	require.Equal(t, replicaID("C", 1), p.Primary)
	require.Empty(t, p.Down, "the old primary stays in sync as a standby")
	require.Equal(t, []string{"operator", "new disks", "ann"}, []string{p.Cause, p.Reason, p.By})
	require.Equal(t, protocol.Epoch(2), f.reg.Maps[0].Epoch)
	require.Empty(t, f.completedRequests, "it does not serve yet")
	f.advance(80 * ms)
	f.swapRoles("A", "C")
	e := f.requireDone(n)
	require.Empty(t, e.Text)
	require.Equal(t, []Failover{e.Report}, f.finished)
	served := requestedAt.Add(200 * ms)
	require.Equal(t, Failover{
		Kind: registry.KindSwitchover, Epoch: 2, From: "A", To: "C", Cause: "operator", Reason: "new disks", By: "ann",
		LastContact: requestedAt, SuspectedAt: requestedAt, DeclaredDeadAt: requestedAt, RequestedAt: requestedAt,
		QuiescedAt: requestedAt.Add(20 * ms), CommittedAt: requestedAt.Add(20 * ms),
		AcceptedAt: served, ServingAt: served,
	}, e.Report)
	require.Equal(t, map[string]float64{"requested": 0, "quiesced": 20, "committed": 20, "accepted": 200, "serving": 200}, e.Report.Timeline())
	f.advance(time.Second)
	event := f.reg.History[len(f.reg.History)-1]
	require.EqualValues(t, "switchover", event.Kind)
	require.Equal(t, "switchover from A to C complete (manual: new disks, by ann)", eventlog.Describe(event).Message)
	require.Equal(t, e.Report.Timeline(), event.TimelineMS)
	require.Empty(t, f.m.Prediction(0, f.now).Planned)
}

func TestSwitchover_DefaultsToBestCandidate(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.nodes["C"].Priority = 60
	f.advance(100 * ms)
	f.requireAccepted(f.m.Switchover(AdminRequest{}, f.now))
	require.Equal(t, protocol.UUID("C"), f.quiesces[0].To)
}

func TestSwitchover_RejectsInvalidRequests(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(f *fixture)
		to      string
		code    problem.Code
		why     string
	}{
		{"no such node", func(*fixture) {}, "X", problem.NotFound, `no node is named "X"`},
		{"the primary", func(*fixture) {}, "A", problem.StaleVersion, "A is already the primary"},
		{"not in sync", func(*fixture) {}, "C", problem.WouldLoseData, "C is not in the in-sync set"},
		{"down", func(f *fixture) { f.crash("B"); f.advance(time.Second) }, "B", problem.StaleVersion, "B is down"},
		{"full disk", func(f *fixture) { f.nodes["B"].Disk.Full = true }, "B", problem.StaleVersion, "B has a full disk"},
		{
			"in maintenance", func(f *fixture) { require.NoError(f.t, f.apply(registrytest.Maintenance("B", true))) }, "B",
			problem.StaleVersion, "understudy node maintenance B off",
		},
		{"stopping", func(f *fixture) { f.reportStopping("B") }, "B", problem.StaleVersion, "B is stopping"},
		{"no node named, none healthy", func(f *fixture) { f.nodes["B"].Disk.Full = true }, "", problem.WouldLoseData, "B has a full disk"},
		{
			"no node named, the only one is leaving",
			func(f *fixture) { require.NoError(f.t, f.apply(registrytest.Maintenance("B", true))) }, "",
			problem.WouldLoseData, "understudy node maintenance B off",
		},
		{"not the leader", func(f *fixture) { f.m.SetLeader(false, f.now) }, "B", problem.NoLeader, "not the leader"},
		{"grace period", func(f *fixture) { f.now = f.now.Add(time.Second); f.m.Tick(f.now) }, "B", problem.NoLeader, "retry shortly"},
		{"registry behind", func(f *fixture) { f.nodes["C"].Maps[0].Epoch = 9; f.advance(time.Second) }, "B", problem.StaleRegistry, "the registry is stale"},
		{"the primary does not serve", func(f *fixture) { f.nodes["A"].Maps[0].Serving = false }, "B", problem.StaleVersion, "A is not serving"},
		{"the primary is down", func(f *fixture) {
			f.nodes["B"].Disk.OldestUnsyncedMS = 60_000
			f.heartbeat("B")
			f.crash("A")
			f.advance(600 * ms)
		}, "B", problem.StaleVersion, "A is not serving"},
		{"the primary is suspected", func(f *fixture) { f.unresponsive["A"] = true; f.advance(320 * ms) }, "B", problem.StaleVersion, "A is not serving"},
		{
			"another switchover", func(f *fixture) { f.requireAccepted(f.m.Switchover(AdminRequest{}, f.now)) }, "B",
			problem.StaleVersion, "another change is in progress: switchover to B, quiescing",
		},
		{"a decision just made", func(f *fixture) {
			f.holdProposals = true
			f.nodes["A"].Disk.OldestUnsyncedMS = 60_000
			f.heartbeat("A")
		}, "B", problem.StaleVersion, "is pending"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			c.arrange(f)
			if c.name != "grace period" && c.name != "a decision just made" && c.name != "the primary is suspected" {
				for name := range f.nodes {
					f.heartbeat(name)
				}
			}
			before := len(f.quiesces)
			require.Contains(t, f.requireRejected(c.code)(f.m.Switchover(AdminRequest{To: c.to}, f.now)), c.why)
			f.runEffects()
			require.Len(t, f.quiesces, before)
		})
	}
	f := newReadyFixture(t, registrytest.Initialized(t).Reg)
	f.m.reg.Maps = nil
	f.requireRejected(problem.StaleVersion)(f.m.Switchover(AdminRequest{}, f.now))
}

func TestSwitchover_Aborts(t *testing.T) {
	for _, c := range []struct {
		name    string
		trigger func(f *fixture)
		why     string
	}{
		{"the primary rejects the request", func(f *fixture) { f.respondToQuiesce("B is not connected") }, "failed to quiesce the primary: B is not connected"},
		{"the primary does not respond", func(f *fixture) { f.advance(3 * time.Second) }, "timed out after 3s"},
		{"the successor dies", func(f *fixture) { f.crash("B"); f.advance(20 * ms) }, "B has just closed its connection"},
		{"the successor's disk is full", func(f *fixture) { f.nodes["B"].Disk.Full = true; f.heartbeat("B") }, "B has a full disk"},
		{"the successor restarts", func(f *fixture) { f.restartAs("B", replicaID("B", 2)); f.heartbeat("B") }, "B has restarted"},
		{"the successor leaves the set", func(f *fixture) {
			require.NoError(f.t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A", "C")))
		}, "B has left the in-sync set"},
		{"the successor stops", func(f *fixture) { f.nodes["B"].Stopping = true; f.heartbeat("B") }, "B is stopping"},
		{"the successor is put in maintenance", func(f *fixture) { require.NoError(f.t, f.apply(registrytest.Maintenance("B", true))) }, "B is in maintenance"},
		{"the leadership is lost", func(f *fixture) { f.m.SetLeader(false, f.now) }, "no longer the leader"},
		{"another is promoted", func(f *fixture) {
			require.NoError(f.t, f.apply(registrytest.Promote(f.reg.Maps[0].Version, replicaID("C", 1))))
		}, "C has become the primary of epoch 2"},
		{
			"the successor does not serve", func(f *fixture) { f.respondToQuiesce(""); f.advance(3 * time.Second) },
			"B took over in epoch 2 but is not serving yet",
		},
		{
			"the successor dies before it serves",
			func(f *fixture) { f.respondToQuiesce(""); f.crash("B"); f.advance(100 * ms) },
			"B took over in epoch 2 and cannot serve (primary-down)",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
			n := f.requireAccepted(f.m.Switchover(AdminRequest{To: "B"}, f.now))
			c.trigger(f)
			f.runEffects()
			f.requireAborted(n, c.why)
			require.Empty(t, f.finished)
			f.respondToQuiesce("") // too late
			require.LessOrEqual(t, len(f.promotions()), 2)
		})
	}
}

// If the primary fails during a switchover, a regular failover follows.
func TestSwitchover_FailsOverIfPrimaryDies(t *testing.T) {
	for name, before := range map[string]func(f *fixture){
		"quiescing": func(*fixture) {},
		"quiesced":  func(f *fixture) { f.holdProposals = true; f.respondToQuiesce(""); f.holdProposals = false },
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
			n := f.requireAccepted(f.m.Switchover(AdminRequest{To: "C"}, f.now))
			before(f)
			f.proposed = nil
			f.crash("A")
			f.advance(600 * ms)
			f.requireAborted(n, "the primary failed (primary-down): failing over instead")
			require.Equal(t, []protocol.UUID{"A"}, f.requirePromoted("B", "primary-down").Down)
			f.reportServing("B")
			f.advance(100 * ms)
			require.Len(t, f.finished, 1)
			require.Equal(t, registry.KindFailover, f.finished[0].Kind)
			require.Empty(t, f.finished[0].By)
			require.Zero(t, f.finished[0].RequestedAt)
		})
	}
}

// The primary fails after the promotion was proposed, so the proposal's outcome stands.
func TestSwitchover_CompletesIfPrimaryDiesAfterProposal(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.holdProposals = true
	n := f.requireAccepted(f.m.Switchover(AdminRequest{To: "B"}, f.now))
	f.respondToQuiesce("")
	f.crash("A")
	f.advance(200 * ms)
	require.Empty(t, f.completedRequests)
	require.NoError(t, f.apply(f.proposed[0]))
	f.holdProposals = false
	f.reportServing("B")
	f.advance(100 * ms)
	require.Equal(t, "B", f.requireDone(n).Report.To)
}

func TestSwitchover_RejectsConcurrentRequests(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	n := f.requireAccepted(f.m.Switchover(AdminRequest{To: "B"}, f.now))
	f.requireRejected(problem.StaleVersion)(f.m.Switchover(AdminRequest{To: "C"}, f.now))
	f.requireRejected(problem.StaleVersion)(f.m.FailOver(AdminRequest{To: "C"}, f.now))
	f.respondToQuiesce("")
	f.requireRejected(problem.StaleVersion)(f.m.FailOver(AdminRequest{To: "C"}, f.now))
	f.swapRoles("A", "B")
	require.Equal(t, "B", f.requireDone(n).Report.To)
	require.Len(t, f.promotions(), 1)
}

// The primary's own in-sync change bumped the version first, so the promotion must be proposed again.
func TestSwitchover_RetriesAfterVersionConflict(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.requireAccepted(f.m.Switchover(AdminRequest{To: "B"}, f.now))
	f.holdProposals = true
	f.respondToQuiesce("")
	require.NoError(t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A", "B", "C")))
	f.holdProposals = false
	f.advance(20 * ms)
	require.Len(t, f.promotions(), 2)
	require.Equal(t, replicaID("B", 1), f.reg.Maps[0].Primary)
}

// A duplicate response, or a response to an earlier request, must not count as quiescing.
func TestSwitchover_IgnoresStaleQuiesceResponse(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.requireAccepted(f.m.Switchover(AdminRequest{To: "B"}, f.now))
	first := f.quiesces[0]
	f.respondToQuiesce("no")
	f.requireAccepted(f.m.Switchover(AdminRequest{To: "B"}, f.now))
	f.m.HandleQuiesceResponse(QuiesceResponse{Request: first.Request, Position: protocol.Position{Epoch: 1, Seq: 10}}, f.now)
	f.runEffects()
	require.Empty(t, f.promotions())
	f.respondToQuiesce("")
	require.Len(t, f.promotions(), 1)
	f.respondToQuiesce("")
	f.advance(20 * ms)
	require.Len(t, f.promotions(), 1)
}

func TestPlannedChanges_RunWhilePaused(t *testing.T) {
	paused := func() *fixture {
		c := registrytest.Bootstrapped(t, "A", "B")
		s := protocol.DefaultSettings()
		s.Paused = true
		c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
		return newReadyFixture(t, c.Reg)
	}
	f := paused()
	f.requireAccepted(f.m.Switchover(AdminRequest{}, f.now))
	f.respondToQuiesce("")
	require.Len(t, f.promotions(), 1)

	f = paused()
	f.nodes["A"].Stopping = true
	f.heartbeat("A")
	f.respondToQuiesce("")
	f.requirePromoted("B", "primary-stopping: A is stopping")

	f = paused()
	f.crash("A")
	f.advance(time.Second)
	f.requireBlocked("understudy config set paused=false")
	n := f.requireAccepted(f.m.FailOver(AdminRequest{By: "ann", Reason: "A burnt"}, f.now))
	require.Equal(t, []protocol.UUID{"A"}, f.requirePromoted("B", "operator: A burnt, by ann").Down)
	f.reportServing("B")
	f.advance(100 * ms)
	require.Equal(t, "B", f.requireDone(n).Report.To)

	f = paused()
	f.requireAccepted(f.m.Switchover(AdminRequest{}, f.now))
	f.crash("A")
	f.advance(time.Second)
	require.Len(t, f.completedRequests, 1)
	f.requireBlocked("understudy config set paused=false")
}

// A failed automatic switchover must back off, because each attempt quiesces the primary.
func TestSwitchover_BacksOffAfterAutomaticFailure(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("A", true)))
	f.runEffects()
	require.Len(t, f.quiesces, 1)
	for i, pause := range []time.Duration{1, 2, 4, 8} {
		f.respondToQuiesce("no")
		f.advance(pause*time.Second - 20*ms)
		require.Len(t, f.quiesces, i+1)
		f.advance(30 * ms)
		require.Len(t, f.quiesces, i+2)
	}
	f.respondToQuiesce("no")
	f.nodes["A"].Stopping = true
	f.heartbeat("A")
	require.Len(t, f.quiesces, 6, "each cause has its own backoff")
}

// reportStopping makes a node report that it is shutting down.
func (f *fixture) reportStopping(name string) {
	f.t.Helper()
	f.nodes[name].Stopping = true
	f.heartbeat(name)
}

func TestShutdown_PrimaryHandsOver(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.reportStopping("A")
	require.Equal(t, protocol.UUID("B"), f.quiesces[0].To)
	f.respondToQuiesce("")
	f.requirePromoted("B", "primary-stopping: A is stopping")
	f.swapRoles("A", "B")
	require.Equal(t, registry.KindSwitchover, f.finished[0].Kind)
	require.Equal(t, "A is stopping", f.finished[0].Reason)
	f.advance(100 * ms)
	require.Equal(t, []protocol.UUID{"A"}, f.reg.Maps[0].Leaving, "then it leaves the set")
}

func TestShutdown_StandbyLeavesInSyncSet(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.reportStopping("B")
	require.Equal(t, []protocol.UUID{"B"}, f.reg.Maps[0].Leaving)
	require.Empty(t, f.quiesces)
	f.advance(time.Second)
	require.Len(t, f.proposed, 1, "proposed only once")
	f.reportStopping("C")
	require.Equal(t, []protocol.UUID{"B", "C"}, f.reg.Maps[0].Leaving)
}

func TestShutdown_BlocksSwitchoverIfStandbyStopsToo(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.reportStopping("B")
	f.reportStopping("A")
	f.advance(100 * ms)
	require.Empty(t, f.quiesces, "B is stopping too")
	require.Contains(t, f.m.Prediction(0, f.now).Planned, "A is stopping, and no standby can take over: B is stopping")
	require.Len(t, f.logged("switchover blocked"), 1)
	f.advance(time.Second)
	require.Len(t, f.logged("switchover blocked"), 1, "the same reason is logged once")
	f.crash("A")
	f.advance(100 * ms)
	f.requirePromoted("B", "primary-down")
}

func TestShutdown_BlocksSwitchoverWithoutStandby(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.reportStopping("A")
	f.advance(time.Second)
	require.Empty(t, f.quiesces)
	require.Contains(t, f.m.Prediction(0, f.now).Planned, "no other replica is in sync")
}

func TestShutdown_NodeIsNotChosenAsSpare(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	c.MustApply(replicationFactorCommand(c.Reg, 2))
	c.MustApply(registrytest.Members(c.Version(), "A"))
	f := newReadyFixture(t, c.Reg)
	require.Len(t, f.reg.Maps[0].Members, 2, "B becomes a member")
	c = registrytest.Bootstrapped(t, "A")
	c.MustApply(replicationFactorCommand(c.Reg, 2))
	c.MustApply(registrytest.Members(c.Version(), "A"))
	f = newFixture(t, c.Reg)
	f.nodes["B"].Stopping = true
	f.advance(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C"}, f.reg.Maps[0].Members)
}

func TestMaintenance_PrimaryHandsOver(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("A", true)))
	f.runEffects()
	f.respondToQuiesce("")
	p := f.requirePromoted("B", "primary-maintenance: A is in maintenance")
	require.Empty(t, p.Down)
	require.Equal(t, []protocol.UUID{"A"}, f.reg.Maps[0].InMaintenance)
	require.Equal(t, []protocol.UUID{"A"}, f.reg.Maps[0].Leaving, "the new primary removes it")
}

func TestMaintenance_PrimaryWaitsForStandby(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("A", true)))
	f.runEffects()
	f.advance(time.Second)
	require.Empty(t, f.quiesces)
	require.Contains(t, f.m.Prediction(0, f.now).Planned, "A is in maintenance, and no standby can take over")
	require.NoError(t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A", "B")))
	f.runEffects()
	require.Equal(t, protocol.UUID("B"), f.quiesces[0].To, "as soon as there is one")
}

// The reason that blocked a failover must be cleared when the primary returns.
func TestSwitchover_ReportsOwnBlockingReason(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A")))
	f.crash("A")
	f.advance(time.Second)
	f.requireBlocked("A is down")
	require.NoError(t, f.apply(registrytest.Maintenance("A", true)))
	delete(f.refusing, "A")
	f.advance(time.Second)
	p := f.m.Prediction(0, f.now)
	require.Equal(t, "switchover-blocked", p.Rule)
	require.Equal(t, "no other replica is in sync. Start a standby, or wait until it has caught up", p.Reason.Error())
}

func TestSwitchover_StartsIfPrimaryIsNotMember(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.apply(registrytest.Members(f.reg.Maps[0].Version, "B", "C")))
	f.runEffects()
	f.respondToQuiesce("")
	f.requirePromoted("B", "primary-leaving: A is no longer a member")
}

// B is in maintenance when A fails. It is promoted as the only candidate, and hands over as soon as another replica is
// in sync.
func TestMaintenance_PromotesLastCandidate(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("B", true)))
	f.crash("A")
	f.advance(100 * ms)
	require.Equal(t, []protocol.UUID{"A"}, f.requirePromoted("B", "primary-down").Down)
	f.reportServing("B")
	f.advance(100 * ms)
	require.Contains(t, f.m.Prediction(0, f.now).Planned, "B is in maintenance, and no standby can take over")
	require.NoError(t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 2, replicaID("B", 1), "B", "C")))
	f.runEffects()
	f.resetEffects()
	f.advance(10 * ms)
	require.Empty(t, f.promotions())
	require.Equal(t, "switchover to C, quiescing", f.m.Prediction(0, f.now).Planned)
}

// The other in-sync replica is up but cannot be promoted. The command must list it as ineligible, or the registry would
// keep rejecting the replica in maintenance.
func TestMaintenance_PromotesIfOtherReplicaIsUnfit(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("B", true)))
	f.nodes["C"].Disk.Full = true
	f.advance(100 * ms)
	f.crash("A")
	f.advance(100 * ms)
	p := f.requirePromoted("B", "primary-down")
	require.Equal(t, []protocol.UUID{"C"}, p.Ineligible)
	require.Equal(t, replicaID("B", 1), f.reg.Maps[0].Primary)
}
