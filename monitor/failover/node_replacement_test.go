package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// replaceDelay shortens the one-minute ForcedFailoverDelay.
const replaceDelay = 5 * time.Second

// withReplaceDelay returns a cluster of A, B and C with the given in-sync set, using replaceDelay.
func withReplaceDelay(t *testing.T, inSync ...protocol.UUID) *fixture {
	t.Helper()
	f := newReadyFixture(t, registrytest.Bootstrapped(t, inSync...).Reg)
	f.m.cfg.ForcedFailoverDelay = replaceDelay
	return f
}

// runReplacement advances time by d while an empty directory sends heartbeats under name and responds at address. It
// returns the last heartbeat's error.
func (f *fixture) runReplacement(name, address string, d time.Duration) (err error) {
	f.t.Helper()
	f.secondProcess = &protocol.NodeReport{Name: name, UUID: protocol.UUID(name + "2"), Incarnation: incarnation(1), Address: address, Priority: 50}
	for range d / (100 * ms) {
		f.advance(100 * ms)
		err = f.m.HandleHeartbeat(*f.secondProcess, f.now)
		f.runEffects()
	}
	return err
}

// admit admits a node's replacement, as an operator does after confirming that the old process is stopped.
func (f *fixture) admit(name string) {
	f.t.Helper()
	c, err := f.m.AdmitReplacement(name, f.now)
	require.NoError(f.t, err)
	require.NoError(f.t, f.apply(registry.Command{Register: c}))
	f.runEffects()
}

// restartEmpty crashes a node, restarts it with a new directory, and admits it.
func (f *fixture) restartEmpty(name string, as protocol.ReplicaIncarnation) {
	f.t.Helper()
	f.crash(name)
	f.advance(100 * ms)
	f.restartAs(name, as)
	f.heartbeat(name)
	f.admit(name)
}

// replaceDirectory registers a new directory for a node without waiting for a failover.
func (f *fixture) replaceDirectory(name string, as protocol.ReplicaIncarnation) {
	f.t.Helper()
	f.restartAs(name, as)
	require.NoError(f.t, f.apply(registry.Command{Register: f.m.nodes[name].registration(*f.nodes[name])}))
	f.runEffects()
}

func (f *fixture) requireDirectory(name string, u protocol.UUID) {
	f.t.Helper()
	require.Equal(f.t, u, f.reg.Nodes[name].UUID)
}

func TestReplacement_NeverDisplacesLastReplicaAutomatically(t *testing.T) {
	for _, address := range []string{"A:1", "elsewhere:1"} {
		f := withReplaceDelay(t, "A")
		f.crash("A")
		require.Contains(t, protocol.ReasonOf(f.runReplacement("A", address, 2*replaceDelay)).UnsafeStep, "understudy node admit A --confirm-stopped")
		f.requireDirectory("A", "A")
		require.Len(t, f.logged("node rejected"), 1)
		require.Empty(t, f.logged("unexpected process responded to probe"))
		f.admit("A")
		f.requireDirectory("A", "A2")
		require.Equal(t, []protocol.UUID{"A"}, f.reg.Maps[0].InSync)
	}
}

// The two processes send heartbeats alternately, faster than a probe completes.
func TestReplacement_DoesNotBlockIncumbentRestart(t *testing.T) {
	f := withReplaceDelay(t, "A")
	f.crash("A")
	require.Error(t, f.runReplacement("A", "elsewhere:1", time.Second))
	f.restartAs("A", replicaID("A", 2))
	require.NoError(t, f.m.HandleHeartbeat(*f.nodes["A"], f.now))
	require.ErrorContains(t, f.m.HandleHeartbeat(*f.secondProcess, f.now), "another process named A is running")
	_, err := f.m.AdmitReplacement("A", f.now)
	require.ErrorContains(t, err, "is not down")
	f.runEffects()
	require.Equal(t, replicaID("A", 2), f.reg.Maps[0].Primary)
}

func TestReplacement_WaitDependsOnFault(t *testing.T) {
	freeze := func(f *fixture) { f.unresponsive["B"] = true }
	crash := func(f *fixture) { f.crash("B") }
	for name, c := range map[string]struct {
		fault    func(f *fixture)
		address  string
		wantWait bool
	}{
		"wiped":                    {crash, "B:1", false},
		"crashed":                  {crash, "elsewhere:1", true},
		"frozen":                   {freeze, "elsewhere:1", true},
		"frozen, with one address": {freeze, "B:1", true},
		"frozen after a reconnection": {func(f *fixture) {
			f.m.HandleConnClosed("B", incarnation(1), f.now)
			f.heartbeat("B")
			freeze(f)
		}, "B:1", true},
		"frozen after a firewall has closed its connection": {func(f *fixture) {
			f.probeOnly["B"] = true
			f.m.HandleConnClosed("B", incarnation(1), f.now)
			f.advance(time.Second)
			require.NoError(f.t, f.m.HandleProbeResponse(*f.nodes["B"], f.m.NextProbeID(), f.now))
			freeze(f)
		}, "B:1", true},
		"frozen, and the connection times out": {func(f *fixture) {
			freeze(f)
			f.advance(time.Second)
			f.m.HandleConnClosed("B", incarnation(1), f.now)
		}, "B:1", true},
		"the monitor restarts": {func(f *fixture) {
			crash(f)
			f.advance(replaceDelay)
			f.m = New(f.m.cfg, f.reg, f.now)
			f.m.SetLeader(true, f.now)
		}, "B:1", true},
		"the old directory reports a new incarnation": {func(f *fixture) {
			freeze(f)
			f.advance(replaceDelay)
			restarted := *f.nodes["B"]
			restarted.Incarnation = incarnation(2)
			require.NoError(f.t, f.m.HandleHeartbeat(restarted, f.now))
		}, "elsewhere:1", true},
		"removed": {func(f *fixture) {
			require.NoError(f.t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
			freeze(f)
		}, "elsewhere:1", false},
	} {
		t.Run(name, func(t *testing.T) {
			f := withReplaceDelay(t, "A")
			c.fault(f)
			if c.wantWait {
				wait := replaceDelay - 100*ms
				if name == "frozen, and the connection times out" {
					wait -= time.Second // already elapsed during the fault
				}
				require.ErrorContains(t, f.runReplacement("B", c.address, wait), "has been unresponsive for 5 s")
				f.requireDirectory("B", "B")
				require.NoError(t, f.runReplacement("B", c.address, 100*ms))
			} else {
				require.NoError(t, f.runReplacement("B", c.address, time.Second))
			}
			f.requireDirectory("B", "B2")
		})
	}
}

func TestReplacement_WaitsWhileIncumbentIsSuspect(t *testing.T) {
	f := withReplaceDelay(t, "A")
	f.m.HandleConnClosed("B", incarnation(1), f.now)
	require.Error(t, f.m.HandleHeartbeat(protocol.NodeReport{Name: "B", UUID: "B2", Incarnation: incarnation(1), Address: "B:1"}, f.now))
}

func TestReplacement_WaitExcludesMonitorSuspension(t *testing.T) {
	f := withReplaceDelay(t, "A")
	f.unresponsive["B"] = true
	require.Error(t, f.runReplacement("B", "elsewhere:1", time.Second))
	f.now = f.now.Add(time.Hour)
	f.m.DetectPause(f.now)
	require.Error(t, f.runReplacement("B", "elsewhere:1", time.Second))
}

func TestReplacement_AbortsIfIncumbentReturnsDuringProbe(t *testing.T) {
	f := withReplaceDelay(t, "A")
	f.unresponsive["B"] = true
	require.Error(t, f.runReplacement("B", "elsewhere:1", replaceDelay-100*ms))
	f.advance(100 * ms)
	require.NoError(t, f.m.HandleHeartbeat(*f.secondProcess, f.now))
	require.NoError(t, f.m.HandleHeartbeat(*f.nodes["B"], f.now))
	f.runEffects()
	f.requireDirectory("B", "B")
}

func TestReplacement_InSyncDirectoryReturnsImmediately(t *testing.T) {
	f := withReplaceDelay(t, "A")
	old := *f.nodes["A"]
	old.Incarnation, old.Maps[0].Serving = incarnation(2), false
	f.crash("A")
	require.Error(t, f.runReplacement("A", "elsewhere:1", time.Second))
	f.admit("A")
	f.nodes["A"] = f.secondProcess
	delete(f.refusing, "A")
	require.ErrorContains(t, f.m.HandleHeartbeat(old, f.now), "another process named A is running")
	_, _, err := f.m.ForcedFailover(AdminRequest{To: "A", Reason: "lost"}, true, f.now)
	require.ErrorContains(t, err, "the unregistered A at A:1 is running")

	f.secondProcess = &old
	f.crash("A")
	f.advance(100 * ms)
	require.NoError(t, f.m.HandleHeartbeat(old, f.now))
	f.runEffects()
	require.Equal(t, replicaID("A", 2), f.reg.Maps[0].Primary)
}

func TestReplacement_IsAdmittedByAdminRequests(t *testing.T) {
	f := withReplaceDelay(t, "A")
	f.nodes["B"].Maps, f.nodes["C"].Maps = nil, nil
	f.crash("A")
	_, err := f.m.AdmitReplacement("A", f.now)
	require.ErrorContains(t, err, "start the new node first")
	require.Error(t, f.runReplacement("A", "elsewhere:1", replaceDelay+time.Second))
	admitted := func(commands []*registry.Register, err error) int {
		require.NoError(t, err)
		return len(commands)
	}
	_, err = f.m.AdmitForForcedFailover(AdminRequest{To: "A", Reason: "lost"}, false, f.now)
	require.ErrorContains(t, err, "add --confirm-stopped")
	_, err = f.m.AdmitForForcedFailover(AdminRequest{To: "A"}, true, f.now)
	require.ErrorContains(t, err, "requires a reason")
	require.Equal(t, 0, admitted(f.m.AdmitForForcedFailover(AdminRequest{To: "B", Reason: "lost"}, false, f.now)))
	require.Equal(t, 1, admitted(f.m.AdmitForForcedFailover(AdminRequest{To: "B", Reason: "lost"}, true, f.now)))
	require.Equal(t, 1, admitted(f.m.AdmitForForcedFailover(AdminRequest{To: "A", Reason: "lost"}, true, f.now)))
	require.Equal(t, 0, admitted(f.m.AdmitForRestore([]protocol.MapID{0, 0}, AdminRequest{Reason: "lost"}, false, f.now)))
	require.Equal(t, 1, admitted(f.m.AdmitForRestore([]protocol.MapID{0, 0}, AdminRequest{Reason: "lost"}, true, f.now)))

	require.Error(t, f.m.HandleHeartbeat(protocol.NodeReport{Name: "A", UUID: "A3", Incarnation: incarnation(1), Address: "third:1"}, f.now))
	_, err = f.m.AdmitReplacement("A", f.now)
	require.ErrorContains(t, err, "two processes named A")
}

// The operator's confirmation covers one map. B is merely frozen, and the empty B is a second machine with the same
// name.
func TestReplacement_ForcedFailoverAdmitsOnlyDiscardedNodes(t *testing.T) {
	t.Run("it is not in sync", func(t *testing.T) {
		f := withReplaceDelay(t, "A")
		f.crash("A")
		f.unresponsive["B"] = true
		require.Error(t, f.runReplacement("B", "elsewhere:1", time.Second))
		for _, to := range []string{"B", "C"} {
			commands, _ := f.m.AdmitForForcedFailover(AdminRequest{To: to, Reason: "lost"}, true, f.now)
			require.Empty(t, commands)
		}
	})
	t.Run("it is the primary of another map", func(t *testing.T) {
		f := withReplaceDelay(t, "A", "B")
		require.NoError(t, f.apply(registry.Command{CreateMap: &registry.CreateMap{
			Map: 7, Name: "orders", Nodes: []protocol.ReplicaIncarnation{replicaID("B", 1)},
		}}))
		f.nodes["C"].Maps = nil
		f.unresponsive["B"] = true
		f.advance(time.Second)
		f.crash("A")
		require.Error(t, f.runReplacement("B", "elsewhere:1", time.Second))
		requireAdmitted := func(want int) func([]*registry.Register, error) {
			return func(commands []*registry.Register, err error) {
				t.Helper()
				require.NoError(t, err)
				require.Len(t, commands, want)
			}
		}
		requireAdmitted(0)(f.m.AdmitForForcedFailover(AdminRequest{To: "C", Reason: "lost"}, true, f.now))
		requireAdmitted(0)(f.m.AdmitForRestore([]protocol.MapID{0}, AdminRequest{Reason: "lost"}, true, f.now))
		requireAdmitted(1)(f.m.AdmitForForcedFailover(AdminRequest{To: "B", Reason: "lost"}, true, f.now))
		requireAdmitted(1)(f.m.AdmitForRestore([]protocol.MapID{0, 7}, AdminRequest{Reason: "lost"}, true, f.now))

		require.NoError(t, f.apply(registry.Command{CreateMap: &registry.CreateMap{
			Map: 8, Name: "users", Nodes: []protocol.ReplicaIncarnation{replicaID("B", 1)},
		}}))
		requireAdmitted(1)(f.m.AdmitForForcedFailover(AdminRequest{Map: 7, To: "C", Reason: "lost"}, true, f.now))
	})
}

// While failover is paused, a lost primary stays in the in-sync set along with its standby.
func TestReplacement_WaitsForFailover(t *testing.T) {
	f := withReplaceDelay(t, "A", "B")
	f.reg.Settings.Paused = true
	f.m.SetRegistry(f.reg, f.now)
	f.crash("A")
	err := f.runReplacement("A", "A:1", time.Second)
	require.ErrorContains(t, err, "understudy failover --map default")
	require.NotContains(t, err.Error(), "last in-sync replica")
	_, err = f.m.FailOver(AdminRequest{}, f.now)
	require.NoError(t, err)
	f.runEffects()
	f.reconcileInSync(f.reg.Maps[0])
	require.NoError(t, f.runReplacement("A", "A:1", time.Second))
	f.requireDirectory("A", "A2")
}
