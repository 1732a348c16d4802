package failover

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover/internal/rebuild"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestClaim_AcceptedAfterOldProcessExits(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.refusing["B"] = true
	replacement := *f.nodes["B"]
	replacement.Incarnation, replacement.Address = incarnation(2), "elsewhere:1"
	require.NoError(t, f.m.HandleHeartbeat(replacement, f.now))
	f.runEffects() // runs the probes
	require.Equal(t, []sentProbe{{"B", f.now}, {"B", f.now}}, f.sentProbes)
	require.Equal(t, incarnation(1), f.reg.Nodes["B"].Incarnation, "the old address refused, and so did the new one")
	f.secondProcess = &replacement
	f.now = f.now.Add(time.Second)
	require.NoError(t, f.m.HandleHeartbeat(replacement, f.now))
	f.runEffects()
	require.Equal(t, incarnation(2), f.reg.Nodes["B"].Incarnation, "the old address refused, and the new one responded")

	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.restartAs("B", replicaID("B", 2))
	f.advance(100 * ms)
	require.Equal(t, incarnation(2), f.reg.Nodes["B"].Incarnation, "the new incarnation responded at the old address")
}

func TestClaim_RejectedWhileIncumbentIsRunning(t *testing.T) {
	for name, as := range map[string]protocol.ReplicaIncarnation{"a clone of its directory": replicaID("B", 2), "another directory": replicaID("X", 1)} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			replacement := *f.nodes["B"]
			replacement.UUID, replacement.Incarnation, replacement.Address = as.UUID, as.Incarnation, "elsewhere:1"
			if as.UUID != "B" {
				replacement.Maps = nil
			}
			isClone := as.UUID == "B" // A different directory is rejected without a probe.
			require.Equal(t, isClone, f.m.HandleHeartbeat(replacement, f.now) == nil, "no decision yet")
			f.runEffects() // the old process responds
			err := f.m.HandleHeartbeat(replacement, f.now.Add(10*ms))
			require.Error(t, err)
			require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
			f.advance(500 * ms)
			require.Equal(t, protocol.UUID("B"), f.reg.Nodes["B"].UUID)
			require.Equal(t, incarnation(1), f.reg.Nodes["B"].Incarnation)
			require.False(t, f.isDown("B"))
			f.sentProbes = nil
			f.advance(600 * ms)
			require.Error(t, f.m.HandleHeartbeat(replacement, f.now))
			f.runEffects()
			require.Empty(t, f.sentProbes)
		})
	}
}

// A directory that returns to a clone's address much later is taken for a move again.
func TestClaim_CloneIsRememberedForTenMinutes(t *testing.T) {
	for absence, isRejected := range map[time.Duration]bool{time.Second: true, 10 * time.Minute: true, 10*time.Minute + ms: false} {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
		clone := *f.nodes["B"]
		clone.Incarnation, clone.Address = incarnation(2), "elsewhere:1"
		f.secondProcess = &clone
		require.NoError(t, f.m.HandleHeartbeat(clone, f.now))
		f.runEffects() // The original responds.

		f.crash("B")
		f.now = f.now.Add(absence)
		err := f.m.HandleHeartbeat(clone, f.now)
		f.runEffects()

		require.Equal(t, isRejected, err != nil, absence)
		require.Equal(t, isRejected, f.reg.Nodes["B"].Address != clone.Address, absence)
	}
}

func TestClaim_RejectedWhileOldAddressTimesOut(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["B"] = true
	replacement := *f.nodes["B"]
	replacement.Incarnation = incarnation(2)
	for i := range 30 {
		err := f.m.HandleHeartbeat(replacement, f.now)
		f.runEffects()
		f.advance(100 * ms)
		if i > 15 {
			require.Error(t, err)
			require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
			require.ErrorContains(t, err, "connections time out")
		}
	}
	require.Equal(t, incarnation(1), f.reg.Nodes["B"].Incarnation)
	require.True(t, f.isDown("B"), "dead does not imply exited")
}

func TestClaim_EmptyDirectoryReplacesDeadNode(t *testing.T) {
	f := withReplaceDelay(t, "A")
	f.unresponsive["B"] = true
	f.advance(replaceDelay)
	require.True(t, f.isDown("B"))
	replacement := protocol.NodeReport{Cluster: "c-1", Name: "B", UUID: "B2", Incarnation: incarnation(1), Address: "elsewhere:1", Priority: 50}
	f.nodes["B"] = &replacement
	delete(f.unresponsive, "B")
	require.NoError(t, f.m.HandleHeartbeat(replacement, f.now))
	require.Equal(t, "elsewhere:1", f.m.effects[len(f.m.effects)-1].Address, "the replacement is probed at its own address")
	f.runEffects()
	require.Equal(t, protocol.UUID("B2"), f.reg.Nodes["B"].UUID)
	require.Equal(t, []protocol.UUID{"A"}, f.reg.Maps[0].InSync)
}

// While B is frozen, a delayed heartbeat arrives from an earlier, empty directory of B that was never registered. That
// dead process must not take B's name.
func TestClaim_DelayedHeartbeatCannotLockOutNode(t *testing.T) {
	for name, stopOldProcess := range map[string]func(f *fixture){
		"no response":        func(f *fixture) { f.unresponsive["B"] = true },
		"connection refused": func(f *fixture) { f.refusing["B"] = true },
	} {
		t.Run(name, func(t *testing.T) {
			f := withReplaceDelay(t, "A")
			stopOldProcess(f)
			f.advance(replaceDelay)
			require.True(t, f.isDown("B"))
			delayed := protocol.NodeReport{Cluster: "c-1", Name: "B", UUID: "B0", Incarnation: incarnation(1), Address: "B:1", Priority: 50}
			require.NoError(t, f.m.HandleHeartbeat(delayed, f.now))
			f.runEffects()
			f.advance(time.Second)
			delete(f.unresponsive, "B")
			delete(f.refusing, "B")
			f.advance(200 * ms)
			require.Equal(t, protocol.UUID("B"), f.reg.Nodes["B"].UUID)
			require.False(t, f.isDown("B"))
		})
	}
}

func TestHeartbeat_RejectsReplacedIncarnation(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	old := *f.nodes["A"]
	f.restartAs("A", replicaID("A", 2))
	f.advance(100 * ms)
	f.resetEffects()
	err := f.m.HandleHeartbeat(old, f.now)
	require.Error(t, err)
	require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
	f.runEffects()
	require.Empty(t, f.proposed)
	require.Equal(t, incarnation(2), f.m.Nodes()[0].Report.Incarnation)
}

func TestHeartbeat_RejectsForeignNodes(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	err := f.m.HandleHeartbeat(protocol.NodeReport{Cluster: "c-2", Name: "A", UUID: "A", Incarnation: incarnation(1)}, f.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	err = f.m.HandleHeartbeat(protocol.NodeReport{
		Name: "D", UUID: "D", Incarnation: incarnation(1),
		Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 1, Seq: 4}}},
	}, f.now)
	require.Equal(t, problem.StaleRegistry, problem.CodeOf(err))
	require.NoError(t, New(DefaultConfig(), registry.Registry{}, testTime).HandleHeartbeat(protocol.NodeReport{Name: "A"}, testTime), "no registry yet")
}

// Another process responds at the dead primary's address, which must not count as liveness.
func TestLiveness_IgnoresForeignProcessAtAddress(t *testing.T) {
	for name, mutate := range map[string]func(n *protocol.NodeReport){
		"of another cluster":   func(n *protocol.NodeReport) { n.Cluster = "c-2" },
		"with another journal": func(n *protocol.NodeReport) { n.UUID = "Z" },
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			mutate(f.nodes["A"])
			f.advance(2 * time.Second)
			require.Equal(t, protocol.UUID("B"), f.promotion().Primary.UUID)
		})
	}
}

// A follower concluded that a new process could take an unresponsive node's name. That conclusion is void once the node
// responds again.
func TestClaim_IsInvalidatedWhenIncumbentReturns(t *testing.T) {
	f := withReplaceDelay(t, "A")
	f.m.SetLeader(false, f.now)
	f.unresponsive["B"] = true
	f.advance(replaceDelay)
	require.True(t, f.isDown("B"))
	n := protocol.NodeReport{Cluster: f.reg.Cluster, Name: "B", UUID: "B2", Incarnation: incarnation(1), Address: "B2:1"}
	require.NoError(t, f.m.HandleHeartbeat(n, f.now))
	effects := f.m.Effects()
	require.Equal(t, EffectProbe, effects[len(effects)-1].Kind)
	f.m.HandleProbeResult("B", effects[len(effects)-1].Probe, ProbeResponded, n, f.now)
	delete(f.unresponsive, "B")
	f.advance(time.Second)
	require.False(t, f.isDown("B"))
	f.m.SetLeader(true, f.now)
	f.resetEffects()
	require.Equal(t, problem.DuplicateNode, problem.CodeOf(f.m.HandleHeartbeat(n, f.now)))
	f.runEffects()
	require.Empty(t, f.proposed)
}

// Two new processes claim a name in succession. The first has died, and its delayed registration must not replace the
// second.
func TestClaim_DelayedRegistrationCannotReplaceLiveNode(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.crash("B")
	f.advance(100 * ms)
	f.resetEffects()
	f.holdProposals = true
	f.restartAs("B", replicaID("B2", 1))
	f.advance(100 * ms)
	delayed := f.proposed[0]
	require.Equal(t, protocol.UUID("B2"), delayed.Register.Node.UUID)
	f.holdProposals = false
	f.restartAs("B", replicaID("B3", 1))
	f.advance(100 * ms)
	require.Equal(t, protocol.UUID("B3"), f.reg.Nodes["B"].UUID)
	err := f.apply(delayed)
	require.Error(t, err)
	require.Equal(t, problem.StaleVersion, problem.CodeOf(err))
	f.advance(time.Second)
	require.Equal(t, protocol.UUID("B3"), f.reg.Nodes["B"].UUID)
	require.False(t, f.isDown("B"))
}

// setPositions sets the journal end and the commit position that a node reports.
func (f *fixture) setPositions(name string, end, committed protocol.Position) {
	g := &f.nodes[name].Maps[0]
	g.Position, g.Commit = end, committed
}

func TestOutdatedReplica_IsNotPromoted(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.setPositions("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	f.setPositions("B", protocol.Position{Epoch: 1, Seq: 45}, protocol.Position{Epoch: 1, Seq: 30})
	f.advance(200 * ms)
	f.holdProposals = true
	f.crash("B")
	f.crash("A")
	f.advance(200 * ms)
	f.holdProposals = false
	for _, c := range f.proposed {
		if c.AdvanceGeneration != nil {
			_ = f.apply(c)
		}
	}
	require.Equal(t, map[protocol.MapID]protocol.Position{0: {Epoch: 1, Seq: 40}}, f.reg.Committed, "it is stored when a node is down")

	// A new leader has seen none of these reports.
	f.m = New(DefaultConfig(), f.reg, f.now)
	f.m.SetLeader(true, f.now)
	f.restartAs("B", replicaID("B", 2))
	f.setPositions("B", protocol.Position{Epoch: 1, Seq: 39}, protocol.Position{Epoch: 1, Seq: 30})
	f.advance(2 * time.Second)
	require.Equal(t, protocol.Epoch(1), f.reg.Maps[0].Epoch)
	reason := f.m.Prediction(0, f.now).Reason.Error()
	require.Contains(t, reason, "B restarted with a journal that ends at 1.39, but records up to 1.40 were committed")

	f.restartAs("A", replicaID("A", 2))
	f.setPositions("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	f.advance(time.Second)
	require.Equal(t, replicaID("A", 2), f.reg.Maps[0].Primary)
}

func TestOutdatedReplica_CanBeForced(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.setPositions("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	f.advance(200 * ms)
	f.crash("B")
	f.crash("A")
	f.advance(200 * ms)
	f.restartAs("B", replicaID("B", 2))
	f.setPositions("B", protocol.Position{Epoch: 1, Seq: 39}, protocol.Position{Epoch: 1, Seq: 30})
	f.advance(time.Second)
	_, _, err := f.m.ForcedFailover(AdminRequest{To: "B", Reason: "A is lost"}, true, f.now)
	require.NoError(t, err)
	f.runEffects()
	require.Equal(t, replicaID("B", 2), f.reg.Maps[0].Primary)
	f.restartAs("B", replicaID("B", 3)) // before it writes in the new epoch
	f.advance(time.Second)
	require.Equal(t, replicaID("B", 3), f.reg.Maps[0].Primary, "discarded commits do not block promotion")
}

// The monitor finds the old address unresponsive before the moved process reports again.
func TestMove_DeadStandbyIsNotPromotedElsewhere(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["B"] = true
	f.advance(time.Second)
	f.crash("A")
	f.advance(time.Second)
	moved := *f.nodes["B"]
	moved.Incarnation, moved.Address = incarnation(2), "elsewhere:1"
	require.NoError(t, f.m.HandleHeartbeat(moved, f.now))
	f.runEffects()
	for range 13 { // the probe of the old address times out after 100ms
		f.advance(10 * ms)
		require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "B is down")
	}
	require.Empty(t, f.promotions())
}

func TestMove_LastReplicaRequiresOperator(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	require.Contains(t, f.requireMoveRejected("A"), "will add A automatically")
	f.crash("A")
	f.advance(200 * ms)
	require.Contains(t, f.requireMoveRejected("A"), "not sending heartbeats")
	f.restartAs("A", replicaID("A", 2))
	f.nodes["A"].Address = "elsewhere:1"
	f.refusingAddress = "A:1"
	f.advance(2 * time.Second)
	require.Equal(t, protocol.Epoch(1), f.reg.Maps[0].Epoch)
	require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "A runs at elsewhere:1, but its in-sync replica was at A:1. Start A at its old address")
	c, err := f.m.ConfirmMove("A", "ann", f.now)
	require.NoError(t, err)
	require.NoError(t, f.apply(registry.Command{Move: c}))
	f.runEffects()
	require.Equal(t, replicaID("A", 2), f.reg.Maps[0].Primary)
}

// A dead machine's address times out, so only an operator can know that its process is gone.
func TestMove_FromDeadMachineRequiresOperator(t *testing.T) {
	for _, test := range []struct {
		name    string
		cluster []protocol.UUID
		primary protocol.ReplicaIncarnation // expected: the last replica is promoted, a standby is not
	}{{"A", []protocol.UUID{"A"}, replicaID("A", 2)}, {"B", []protocol.UUID{"A", "B"}, replicaID("A", 1)}} {
		t.Run(test.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, test.cluster...).Reg)
			replacement := *f.nodes[test.name]
			replacement.Incarnation, replacement.Address = incarnation(2), "elsewhere:1"
			f.unresponsive[test.name] = true
			f.advance(time.Second)
			f.setInSync("A")
			for range 20 {
				_ = f.m.HandleHeartbeat(replacement, f.now) // checked below
				f.runEffects()
				f.advance(100 * ms)
			}
			require.Equal(t, incarnation(1), f.reg.Nodes[test.name].Incarnation)
			require.Contains(t, protocol.ReasonOf(f.m.HandleHeartbeat(replacement, f.now)).UnsafeStep, "understudy node admit "+test.name)
			if test.name == "A" {
				require.Contains(t, f.m.Prediction(0, f.now).Reason.UnsafeStep, "understudy node admit A")
			}
			c, err := f.m.ConfirmMove(test.name, "ann", f.now)
			require.NoError(t, err)
			require.NoError(t, f.apply(registry.Command{Move: c}))
			f.runEffects()
			require.Equal(t, "elsewhere:1", f.reg.Nodes[test.name].Address)
			require.Equal(t, test.primary, f.reg.Maps[0].Primary)
		})
	}
}

func (f *fixture) requireMoveRejected(name string) string {
	f.t.Helper()
	_, err := f.m.ConfirmMove(name, "ann", f.now)
	require.Error(f.t, err)
	return err.Error()
}

func TestCommitPositions_AreStoredEveryMinute(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.setPositions("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	f.advance(59 * time.Second)
	require.Empty(t, f.reg.Committed)
	f.advance(2 * time.Second)
	require.Equal(t, map[protocol.MapID]protocol.Position{0: {Epoch: 1, Seq: 40}}, f.reg.Committed)
	f.resetEffects()
	f.advance(2 * time.Minute)
	require.Len(t, f.proposed, 2, "only the generation has changed")
}

// withAsyncStandby returns a cluster with the members A, B and C, of which A and B are in sync, and the asynchronous
// standby F.
func withAsyncStandby(t *testing.T) *fixture {
	t.Helper()
	reg := registrytest.Bootstrapped(t, "A", "B").Reg
	f := newReadyFixture(t, reg)
	f.addNode("F")
	f.makeAsync("F")
	require.True(t, f.reg.Maps[0].IsAsync("uF"))
	f.resetEffects()
	return f
}

func (f *fixture) makeAsync(name string) {
	n := f.nodes[name]
	n.Async, n.Priority = true, 0
	f.advance(200 * ms)
}

func TestAsyncStandby_IsNotSpare(t *testing.T) {
	f := withAsyncStandby(t)
	f.crash("C")
	f.advance(replaceAfter + time.Second)
	require.Empty(t, f.m.Spares(0, f.now))
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
}

// The monitor loses the nodes' network but still reaches the asynchronous standby over another one.
func TestAsyncStandby_DoesNotProveMonitorConnectivity(t *testing.T) {
	f := withAsyncStandby(t)
	f.unresponsive["A"], f.unresponsive["B"], f.unresponsive["C"] = true, true, true
	f.advance(2 * time.Second)
	delete(f.unresponsive, "B")
	f.advance(100 * ms)
	delete(f.unresponsive, "A")
	f.advance(time.Second)
	require.Empty(t, f.promotions())
}

func TestAsyncStandby_IsPromotedOnlyByForceThenOnRestart(t *testing.T) {
	f := withAsyncStandby(t)
	for _, name := range []string{"A", "B", "C"} {
		f.crash(name)
	}
	f.advance(2 * time.Second)
	require.Empty(t, f.promotions())
	f.forceFailover(AdminRequest{To: "F", Reason: "fire"}, true)
	f.reportServing("F")
	f.advance(200 * ms)
	require.Equal(t, replicaID("uF", 1), f.reg.Maps[0].Primary)

	f.restartAs("F", replicaID("uF", 2))
	f.advance(200 * ms)
	f.requirePromoted("uF", "primary-restarted")
}

func TestAsyncStandby_IsReplacedAsLastMember(t *testing.T) {
	f := withAsyncStandby(t)
	f.setReplicationFactor(1)
	f.setInSync("A")
	f.advance(time.Second)
	require.Equal(t, []protocol.UUID{"A"}, f.members())
	f.makeAsync("A")
	require.Equal(t, []protocol.UUID{"B"}, f.members())
}

func TestAsyncStandby_IsExcludedFromRebuiltMembers(t *testing.T) {
	f := lostRegistry(t, "A", "B")
	f.nodes["A"].Maps[0].Serving = false
	f.makeAsync("A")
	require.Empty(t, f.mustRebuild(RebuildRequest{Reason: "disk lost"}).Loss)
	require.Equal(t, []protocol.UUID{"B"}, f.members())
}

func TestHeartbeat_RejectsOutOfRangeNumbers(t *testing.T) {
	for name, mutate := range map[string]func(*protocol.MapReport){
		"epoch":    func(g *protocol.MapReport) { g.Epoch = math.MaxUint64 },
		"version":  func(g *protocol.MapReport) { g.Version = math.MaxUint64 - 1 },
		"position": func(g *protocol.MapReport) { g.Position.Epoch = 1 << 60 },
	} {
		t.Run(name, func(t *testing.T) {
			f := lostRegistry(t, "A", "B")
			report := *f.nodes["B"]
			report.Maps = []protocol.MapReport{report.Maps[0]}
			mutate(&report.Maps[0])
			err := f.m.HandleHeartbeat(report, f.now)
			require.Equal(t, problem.BadRequest, problem.CodeOf(err))
			require.ErrorContains(t, err, "out of range")
			c := f.mustRebuild(rebuildA())
			require.Equal(t, protocol.Epoch(3+1+rebuild.EpochBump), c.Maps[0].Epoch, "the rebuild ignores the invalid report")
		})
	}
}

// A replica may have accepted the highest valid number, and a rebuild must still be able to exceed it.
func TestRebuild_ExceedsHighestAcceptedNumber(t *testing.T) {
	f := lostRegistry(t, "A", "B")
	limit := uint64(1<<41 + f.now.UnixMilli())
	require.True(t, protocol.IsPlausible(protocol.Epoch(limit), f.now))
	require.False(t, protocol.IsPlausible(protocol.Epoch(limit+1), f.now))
	require.True(t, protocol.IsPlausible(protocol.Epoch(limit+1+rebuild.EpochBump), f.now.Add(2*time.Second)))
	for _, n := range f.nodes {
		n.Maps[0].Epoch, n.Maps[0].Version = protocol.Epoch(limit), protocol.Version(limit)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(f.m.HandleHeartbeat(*n, f.now)))
	}
	c, err := f.m.Rebuild(rebuildA(), f.now)
	require.NoError(t, err)
	err = f.apply(registry.Command{Rebuild: c})
	require.Equal(t, problem.BadRequest, problem.CodeOf(err))
	require.ErrorContains(t, err, "retry in two seconds")
	f.advance(2 * time.Second)
	require.Greater(t, f.mustRebuild(rebuildA()).Maps[0].Epoch, protocol.Epoch(limit))
	f.pushConfig()
	require.Equal(t, f.reg.Maps[0].Epoch, f.nodes["A"].Maps[0].Epoch)
	require.NoError(t, f.reg.Maps[0].CheckPlausible(f.now))
}

// A rejected report must not revive a registered node that was declared dead.
func TestSetRegistry_KeepsRejectedNodeDead(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	report := protocol.NodeReport{Name: "A", UUID: "A", Incarnation: incarnation(1), Address: "A:1", StrayMonitors: 2}
	c.MustApply(registry.Command{Register: &registry.Register{Node: registry.NewNodeEntry(report), Empty: true}})
	f := newFixture(t, c.Reg)
	f.nodes["A"] = &report
	f.advance(3 * time.Second)
	require.True(t, f.isDown("A"))

	f.m.SetRegistry(f.reg, f.now)
	f.runEffects()
	require.True(t, f.isDown("A"))
	require.Empty(t, f.reg.Maps[0].Members)
}
