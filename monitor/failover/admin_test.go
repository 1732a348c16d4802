package failover

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/status/eventlog"
)

func TestManualFailover_PromotesTarget(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	n := f.requireAccepted(f.m.FailOver(AdminRequest{To: "C", Reason: "A is slow", By: "ann"}, f.now))
	p := f.requirePromoted("C", "operator: A is slow, by ann")
	require.Empty(t, p.Down, "the old primary is alive")
	require.Empty(t, f.quiesces)
	f.swapRoles("A", "C")
	require.Equal(t, registry.KindFailover, f.requireDone(n).Report.Kind)
	require.Equal(t, "operator", f.finished[0].Cause)
}

func TestManualFailover_RejectsInvalidTarget(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.Contains(t, f.requireRejected(problem.WouldLoseData)(f.m.FailOver(AdminRequest{To: "C"}, f.now)), "not in the in-sync set")
	f.requireRejected(problem.StaleVersion)(f.m.FailOver(AdminRequest{To: "A"}, f.now))
	f.requireRejected(problem.NotFound)(f.m.FailOver(AdminRequest{To: "X"}, f.now))
	f.nodes["B"].Disk.Full = true
	f.heartbeat("B")
	require.Contains(t, f.requireRejected(problem.StaleVersion)(f.m.FailOver(AdminRequest{}, f.now)), "B has a full disk")

	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("B", true)))
	require.Contains(t, f.requireRejected(problem.StaleVersion)(f.m.FailOver(AdminRequest{To: "B"}, f.now)),
		"another replica holds every acknowledged write as well")

	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("B", true)))
	require.Contains(t, f.requireRejected(problem.StaleVersion)(f.m.FailOver(AdminRequest{}, f.now)),
		"understudy node maintenance B off", "A is healthy and stays")
	f.unresponsive["A"] = true
	f.advance(time.Second)
	f.requirePromoted("B", "primary-down")
}

// The reason is validated because every monitor, client and hook later reads it.
func TestAdminRequest_RejectsInvalidReason(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	for _, bad := range []string{strings.Repeat("<", protocol.MaxReason+1), "zero\x00"} {
		f.requireRejected(problem.BadRequest)(f.m.Switchover(AdminRequest{Reason: bad}, f.now))
		f.requireRejected(problem.BadRequest)(f.m.FailOver(AdminRequest{Reason: bad}, f.now))
		_, _, err := f.m.ForcedFailover(AdminRequest{To: "B", Reason: bad}, true, f.now)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
		_, err = f.m.Rebuild(RebuildRequest{Reason: bad, Force: true}, f.now)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
	}
	reason := strings.Repeat("<", protocol.MaxReason)
	f.requireAccepted(f.m.FailOver(AdminRequest{Reason: reason}, f.now))
	f.requirePromoted("B", "operator: "+reason)
}

// A replica with a full disk can still serve reads, so it may replace a failed primary but not a healthy one.
func TestManualFailover_AcceptsFullDiskOnlyIfPrimaryFailed(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	s := protocol.DefaultSettings()
	s.Paused = true
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
	f := newReadyFixture(t, c.Reg)
	f.nodes["B"].Disk.Full = true
	f.heartbeat("B")
	require.Contains(t, f.requireRejected(problem.StaleVersion)(f.m.FailOver(AdminRequest{To: "B"}, f.now)), "B has a full disk")
	f.crash("A")
	f.advance(time.Second)
	f.requireAccepted(f.m.FailOver(AdminRequest{}, f.now))
	f.runEffects()
	require.Equal(t, replicaID("B", 1), f.reg.Maps[0].Primary)
}

// The primary fails and recovers while a manual failover is waiting for the registry. The failover must still complete.
func TestManualFailover_SurvivesPrimaryFlap(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.holdProposals = true
	n := f.requireAccepted(f.m.FailOver(AdminRequest{By: "ann"}, f.now))
	f.crash("A")
	f.advance(100 * ms)
	require.True(t, f.isDown("A"))
	delete(f.refusing, "A")
	f.heartbeat("A")
	f.advance(600 * ms)
	f.holdProposals = false
	require.NoError(t, f.apply(f.proposed[len(f.proposed)-1]))
	f.swapRoles("A", "B")
	require.Equal(t, "ann", f.requireDone(n).Report.By)
}

func (f *fixture) forceFailover(o AdminRequest, stopped bool) (uint64, string) {
	f.t.Helper()
	n, loss, err := f.m.ForcedFailover(o, stopped, f.now)
	return f.requireAccepted(n, err), loss
}

func TestForcedFailover_PromotesOutOfSyncReplica(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["C"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 7}
	f.advance(100 * ms)
	f.crash("A")
	f.crash("B")
	f.advance(time.Second)
	f.requireBlocked("A is down", "B is down")
	_, _, err := f.m.ForcedFailover(AdminRequest{To: "C", Reason: "burnt"}, false, f.now)
	require.Equal(t, problem.WouldLoseData, problem.CodeOf(err))
	require.ErrorContains(t, err, "A was last seen 1s ago, and may still be serving clients")
	require.ErrorContains(t, err, "--confirm-stopped")
	n, loss := f.forceFailover(AdminRequest{To: "C", Reason: "burnt", By: "ann"}, true)
	require.Equal(t, "C ends at 1.7, A last reported 1.10, B last reported 1.10: at least 3 records are lost, plus any acknowledged later", loss)
	r := f.reg.Maps[0]
	require.Equal(t, replicaID("C", 1), r.Primary)
	require.Equal(t, []protocol.UUID{"C"}, r.InSync)
	require.Equal(t, protocol.Epoch(2), r.ForcedEpoch)
	require.Contains(t, eventlog.Describe(f.reg.History[len(f.reg.History)-1]).Message, loss)
	f.reportServing("C")
	f.advance(100 * ms)
	require.Equal(t, registry.KindForcedFailover, f.requireDone(n).Report.Kind)
}

func TestForcedFailover_NeedsNoConfirmationAfterDelay(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.crash("A")
	f.advance(59 * time.Second)
	_, _, err := f.m.ForcedFailover(AdminRequest{To: "C", Reason: "burnt"}, false, f.now)
	require.Error(t, err)
	f.advance(1100 * ms)
	f.forceFailover(AdminRequest{To: "C", Reason: "burnt"}, false)
	require.Equal(t, replicaID("C", 1), f.reg.Maps[0].Primary)
}

func TestForcedFailover_RejectsInvalidRequests(t *testing.T) {
	dead := func() *fixture {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
		f.crash("A")
		f.advance(time.Second)
		return f
	}
	paused := func() *fixture { // A has crashed and B is in sync
		c := registrytest.Bootstrapped(t, "A", "B")
		s := protocol.DefaultSettings()
		s.Paused = true
		c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
		f := newReadyFixture(t, c.Reg)
		f.crash("A")
		f.advance(time.Second)
		return f
	}
	for _, c := range []struct {
		name    string
		arrange func() *fixture
		request AdminRequest
		code    problem.Code
		why     string
	}{
		{"without a reason", dead, AdminRequest{To: "C", Reason: " "}, problem.BadRequest, "requires a reason"},
		{"without a name", dead, AdminRequest{Reason: "burnt"}, problem.BadRequest, "requires a target node"},
		{"of an unknown node", dead, AdminRequest{To: "X", Reason: "burnt"}, problem.NotFound, `no node is named "X"`},
		{"to a replica in sync", paused, AdminRequest{To: "B", Reason: "burnt"}, problem.StaleVersion, "a failover to it loses nothing"},
		{"to a replica in sync that is down", dead, AdminRequest{To: "A", Reason: "burnt"}, problem.StaleVersion, "A is down"},
		{
			"with every node down",
			func() *fixture { f := paused(); f.crash("B"); f.crash("C"); f.advance(time.Second); return f },
			AdminRequest{To: "B", Reason: "burnt"},
			problem.StaleVersion, "B is down",
		},
		{
			"to a dead node", func() *fixture { f := dead(); f.crash("C"); f.advance(time.Second); return f },
			AdminRequest{To: "C", Reason: "burnt"},
			problem.StaleVersion, "C is down",
		},
		{
			"to a stopping node",
			func() *fixture { f := dead(); f.nodes["C"].Stopping = true; f.heartbeat("C"); return f },
			AdminRequest{To: "C", Reason: "burnt"},
			problem.StaleVersion, "C is stopping",
		},
		{
			"while the primary is alive",
			func() *fixture { return newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg) },
			AdminRequest{To: "C", Reason: "burnt"},
			problem.WouldLoseData, "a switchover loses nothing",
		},
		{"while an in-sync replica is available", paused, AdminRequest{To: "C", Reason: "burnt"}, problem.WouldLoseData, "B holds every acknowledged write"},
		{
			"by a follower", func() *fixture { f := dead(); f.m.SetLeader(false, f.now); return f },
			AdminRequest{To: "C", Reason: "burnt"},
			problem.NoLeader, "not the leader",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := c.arrange()
			n, loss, err := f.m.ForcedFailover(c.request, true, f.now)
			require.Contains(t, f.requireRejected(c.code)(n, err), c.why)
			require.Empty(t, loss)
			f.runEffects()
			require.Zero(t, f.reg.Maps[0].ForcedEpoch)
		})
	}
}

// The monitor started after the failure and has received heartbeats only from C.
func TestForcedFailover_RequiresConfirmationAfterMonitorRestart(t *testing.T) {
	f := newFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.refusing["A"], f.refusing["B"] = true, true
	f.advance(2 * time.Minute)
	_, _, err := f.m.ForcedFailover(AdminRequest{To: "C", Reason: "burnt"}, false, f.now)
	require.Error(t, err)
	require.ErrorContains(t, err, "A has sent no heartbeat since this monitor started")
	_, loss := f.forceFailover(AdminRequest{To: "C", Reason: "burnt"}, true)
	require.Contains(t, loss, "no report from A, B")
	require.Contains(t, eventlog.Describe(f.reg.History[len(f.reg.History)-1]).Message, "the leader never saw the old primary")
}

// An operator may wipe a node that is in maintenance, so CheckCanStop must report whether its replica is still needed.
func TestCheckCanStop_ReportsWhetherReplicaIsNeeded(t *testing.T) {
	for _, c := range []struct {
		name      string
		nodes     []protocol.UUID
		arrange   func(f *fixture)
		node      string
		why       string
		temporary bool
	}{
		{"the only replica", []protocol.UUID{"A"}, func(*fixture) {}, "A", "A is the only replica with every acknowledged write", false},
		{"the primary, before the switchover", []protocol.UUID{"A", "B"}, func(*fixture) {}, "A", "A is still in sync", true},
		{
			"the primary, whose standby is down",
			[]protocol.UUID{"A", "B"},
			func(f *fixture) { f.crash("B"); f.advance(time.Second) }, "A",
			"no other node can take over: B is down",
			false,
		},
		{"a standby, before it has left", []protocol.UUID{"A", "B"}, func(*fixture) {}, "B", "B is still in sync", true},
		{"a standby whose primary is down", []protocol.UUID{"A", "B"}, func(f *fixture) {
			f.holdProposals = true
			f.crash("A")
			f.advance(200 * ms)
		}, "B", "A cannot serve, and B may have to take over", false},
		{"a standby that has left", []protocol.UUID{"A", "B"}, func(f *fixture) {
			require.NoError(f.t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A")))
		}, "B", "", false},
		{"a standby required by min-replicas", []protocol.UUID{"A", "B"}, func(f *fixture) {
			s := f.reg.Settings
			s.MinReplicas = 2
			require.NoError(f.t, f.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
			require.NoError(f.t, f.apply(registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A")))
		}, "B", "all writes are rejected without it, because min-replicas is 2", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, c.nodes...).Reg)
			c.arrange(f)
			_, err := f.m.CheckCanStop(c.node, f.now)
			require.NoError(t, err, "it is not in maintenance")
			require.NoError(t, f.apply(registrytest.Maintenance(c.node, true)))
			temporary, err := f.m.CheckCanStop(c.node, f.now)
			reason := problem.Text(err)
			require.Equal(t, c.temporary, temporary)
			if c.why == "" {
				require.Empty(t, reason)
			}
			require.Contains(t, reason, c.why)
		})
	}
}
