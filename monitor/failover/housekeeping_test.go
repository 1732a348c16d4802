package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// withGeneration returns a fixture whose monitor uses id as its generation ID.
func withGeneration(t *testing.T, reg registry.Registry, id string) *fixture {
	t.Helper()
	f := newFixture(t, reg)
	f.restartMonitor(id)
	return f
}

// restartMonitor restarts the monitor with the current registry and the given generation ID.
func (f *fixture) restartMonitor(id string) {
	cfg := DefaultConfig()
	cfg.Generation = id
	f.m = New(cfg, f.reg, f.now)
	f.m.SetLeader(true, f.now)
	f.runEffects()
}

// storeGeneration makes nodes store the registry's generation, as they do on a heartbeat response.
func (f *fixture) storeGeneration(names ...string) {
	for _, name := range names {
		f.nodes[name].Generation = f.reg.Generations.GenerationToStore(f.nodes[name].Generation)
	}
}

func TestGeneration_IsAdvancedByLeader(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	require.Equal(t, protocol.Generation{ID: "m1", Count: 1}, f.reg.Generations.Latest(), "immediately")
	f.advance(time.Minute - 10*ms)
	require.Equal(t, protocol.Generation{ID: "m1", Count: 1}, f.reg.Generations.Latest())
	f.advance(20 * ms)
	require.Equal(t, protocol.Generation{ID: "m1", Count: 2}, f.reg.Generations.Latest(), "even without other changes")
	f.holdProposals = true // the command is lost
	f.advance(time.Minute)
	f.holdProposals = false
	f.advance(time.Second)
	require.Equal(t, protocol.Generation{ID: "m1", Count: 3}, f.reg.Generations.Latest(), "it is proposed again")
	f.restartMonitor("m1b")
	require.Equal(t, protocol.Generation{ID: "m1b", Count: 4}, f.reg.Generations.Latest())

	follower := New(DefaultConfig(), f.reg, f.now)
	follower.Tick(f.now.Add(2 * time.Minute))
	for _, e := range follower.Effects() {
		require.NotEqual(t, EffectPropose, e.Kind)
	}
}

// staleByGeneration returns a cluster whose only monitor was restored from a stale backup. After the backup, B failed
// and A continued alone. Now A is down and B has returned.
func staleByGeneration(t *testing.T) *fixture {
	t.Helper()
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.advance(time.Second)
	copied := f.reg
	f.advance(time.Minute)
	f.storeGeneration("A", "B")
	f.reg = copied
	f.refusing["A"] = true
	f.restartAs("B", replicaID("B", 2))
	f.restartMonitor("m2")
	f.resetEffects()
	return f
}

func TestStaleRegistry_PromotesNothing(t *testing.T) {
	f := staleByGeneration(t)
	for range 5 { // its count overtakes the lost registry's
		f.advance(time.Minute)
		f.storeGeneration("B")
	}
	require.Equal(t, "m1", f.nodes["B"].Generation.ID)
	require.Empty(t, f.promotions())
	require.Equal(t, protocol.Epoch(1), f.reg.Maps[0].Epoch)
	require.True(t, f.rules["stale-registry"])
	f.requireBlocked("B has seen a newer registry")
	f.requireBlocked("understudy cluster recover")
	_, err := f.m.FailOver(AdminRequest{To: "B", Reason: "r"}, f.now)
	require.Equal(t, problem.StaleRegistry, problem.CodeOf(err))
}

// If the generation has not advanced since the backup, a restore looks like a cluster-wide power loss.
func TestGeneration_FreshBackupIsUsable(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.advance(time.Second)
	f.storeGeneration("A", "B")
	f.refusing["A"] = true
	f.restartAs("B", replicaID("B", 2))
	f.restartMonitor("m2")
	f.advance(2 * time.Second)
	require.Equal(t, replicaID("B", 2), f.reg.Maps[0].Primary)
}

// An unforced rebuild needs all nodes, but restarted nodes know their peers only from the stale registry. After the
// rebuild, earlier generations no longer signal staleness.
func TestStaleRegistry_IsRebuiltOnUnknownGeneration(t *testing.T) {
	f := staleByGeneration(t)
	for name, n := range f.nodes {
		n.KnownPeers = knownPeers(name, "A", "B", "C")
		n.Maps = []protocol.MapReport{{Epoch: 1, Version: f.reg.Maps[0].Version, Position: protocol.Position{Epoch: 1, Seq: 10}}}
	}
	f.advance(2 * time.Second)
	f.requireRebuildRejected(RebuildRequest{Reason: "r"}, problem.WouldLoseData, "A is known to B but has sent no heartbeat")
	f.restartAs("A", replicaID("A", 2))
	f.nodes["A"].Maps[0].Position.Seq = 70
	f.advance(2 * time.Second)
	require.Empty(t, f.promotions())
	f.requireRebuildRejected(RebuildRequest{Reason: "r"}, problem.WouldLoseData, "A may know the other nodes only from this stale registry")

	c, err := f.m.Rebuild(RebuildRequest{Reason: "r", Force: true}, f.now)
	require.NoError(t, err)
	require.NoError(t, f.apply(registry.Command{Rebuild: c}))
	require.Equal(t, protocol.UUID("A"), f.reg.Maps[0].Primary.UUID)
	require.True(t, f.reg.Generations.Contains(f.nodes["A"].Generation))
	require.True(t, f.reg.Generations.Contains(protocol.Generation{ID: "m1", Count: 1_000_000}), "the generation of an offline node")
	f.pushConfig()
	f.advance(time.Second)
	f.storeGeneration("A", "B")
	require.Equal(t, f.reg.Generations.Latest(), f.nodes["A"].Generation)
	f.requireRebuildRejected(RebuildRequest{Reason: "r", Force: true}, problem.StaleVersion, "the registry is up to date")
}

// A serving primary has not restarted, so it still knows all of its peers.
func TestStaleRegistry_RebuildAcceptsServingPrimary(t *testing.T) {
	f := staleByGeneration(t)
	delete(f.refusing, "A")
	for name, n := range f.nodes {
		n.KnownPeers = knownPeers(name, "A", "B", "C")
		n.Maps = []protocol.MapReport{{Epoch: 1, Version: f.reg.Maps[0].Version, Position: protocol.Position{Epoch: 1, Seq: 70}, Serving: name == "A"}}
	}
	f.advance(2 * time.Second)
	require.True(t, f.rules["stale-registry"])
	require.Empty(t, f.mustRebuild(RebuildRequest{Reason: "restored"}).Loss)
}

// A node that joined after the backup is rejected, but its generation still counts.
func TestStaleRegistry_IsDetectedByRejectedNode(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.advance(time.Second)
	f.storeGeneration("A", "B")
	f.nodes["D"] = &protocol.NodeReport{
		Cluster: "c-1", Name: "D", UUID: "D", Incarnation: incarnation(1), Address: "D:1", Generation: protocol.Generation{ID: "m1", Count: 9},
		Maps: []protocol.MapReport{{Epoch: 1, Position: protocol.Position{Epoch: 1, Seq: 70}, Serving: true}},
	}
	f.advance(time.Second)
	f.crash("A")
	f.advance(2 * time.Second)
	require.Empty(t, f.promotions())
	f.requireBlocked("D has seen a newer registry")
}

func TestGeneration_RejectsOutOfRangeCount(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	n := *f.nodes["A"]
	n.Generation = protocol.Generation{ID: "m1", Count: 1 << 60}
	require.Equal(t, problem.BadRequest, problem.CodeOf(f.m.HandleHeartbeat(n, f.now)))
}

// The latest user list wins wherever it is stored, so that a stale registry cannot resurrect a removed user.
func TestUsers_ImportsLatestList(t *testing.T) {
	f := newMultiMapFixture(t, 0, "a", "b")
	require.NoError(t,
		f.apply(registry.Command{
			ChangeUser: &registry.ChangeUser{
				Op: registry.UserAdd, Name: "ann", Grant: protocol.NamedGrant{Permission: protocol.PermRead, Map: protocol.AllMaps}, Password: []byte("p"),
			},
		}))
	f.nodes["a"].Users = &protocol.Users{Version: 1}
	f.runCluster(3 * time.Second)
	require.Len(t, f.reg.Users.List, 1, "it is not newer")

	f.nodes["a"].Users = &protocol.Users{Version: 7, List: []protocol.User{{Name: "bob"}}}
	f.nodes["b"].Users = &protocol.Users{Version: 8}
	before := f.reg.LastEventID
	f.runCluster(3 * time.Second)
	require.Equal(t, protocol.Users{Version: 8}, f.reg.Users)
	require.Equal(t, before+1, f.reg.LastEventID, "the list is applied once")

	for _, version := range []protocol.Version{3, 8, 1 << 63} { // the last would block all later updates
		next, err := f.reg.Apply(registry.Command{ImportUsers: &protocol.Users{Version: version, List: []protocol.User{{Name: "ann"}}}})
		require.NoError(t, err)
		require.Equal(t, protocol.Users{Version: 8}, next.Users)
	}
}
