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

// stamped returns a monitor with a random id. Its nodes store what the registry has.
func stamped(t *testing.T, reg registry.Registry, id string) *fixture {
	t.Helper()
	f := newFixture(t, reg)
	f.restarts(id)
	return f
}

// restarts starts the monitor again, with the present registry.
func (f *fixture) restarts(id string) {
	cfg := DefaultConfig()
	cfg.Generation = id
	f.m = New(cfg, f.reg, f.now)
	f.m.SetLeader(true, f.now)
	f.carryOut()
}

// learns makes a node take the registry's state, as the answer to a heartbeat does.
func (f *fixture) learns(names ...string) {
	for _, name := range names {
		f.nodes[name].Generation = f.reg.Generations.GenerationToStore(f.nodes[name].Generation)
	}
}

func TestALeaderStampsTheRegistry(t *testing.T) {
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	require.Equal(t, protocol.Generation{ID: "m1", Count: 1}, f.reg.Generations.Latest(), "at once")
	f.passes(time.Minute - 10*ms)
	require.Equal(t, protocol.Generation{ID: "m1", Count: 1}, f.reg.Generations.Latest())
	f.passes(20 * ms)
	require.Equal(t, protocol.Generation{ID: "m1", Count: 2}, f.reg.Generations.Latest(), "also if nothing else has happened")
	f.keep = true // the command is lost
	f.passes(time.Minute)
	f.keep = false
	f.passes(time.Second)
	require.Equal(t, protocol.Generation{ID: "m1", Count: 3}, f.reg.Generations.Latest(), "it is proposed again")
	f.restarts("m1b")
	require.Equal(t, protocol.Generation{ID: "m1b", Count: 4}, f.reg.Generations.Latest())

	asyncStandby := New(DefaultConfig(), f.reg, f.now)
	asyncStandby.Tick(f.now.Add(2 * time.Minute))
	for _, e := range asyncStandby.Effects() {
		require.NotEqual(t, EffectPropose, e.Kind)
	}
}

// The only monitor is restored from an old copy. Since then, B was lost and A went on
// alone. A is down, and B returns.
func fromAnOldCopy(t *testing.T) *fixture {
	t.Helper()
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.passes(time.Second)
	copied := f.reg
	f.passes(time.Minute)
	f.learns("A", "B")
	f.reg = copied
	f.rejecting["A"] = true
	f.returns("B", of("B", 2))
	f.restarts("m2")
	f.forget()
	return f
}

func TestAnOldCopyOfTheRegistryPromotesNothing(t *testing.T) {
	f := fromAnOldCopy(t)
	for range 5 { // its own count exceeds that of the lost registry
		f.passes(time.Minute)
		f.learns("B")
	}
	require.Equal(t, "m1", f.nodes["B"].Generation.ID)
	require.Empty(t, f.promotions())
	require.Equal(t, protocol.Epoch(1), f.reg.Maps[0].Epoch)
	require.True(t, f.rules["registry-behind"])
	f.rejectsBecause("B has seen a newer registry")
	f.rejectsBecause("understudy cluster recover")
	_, err := f.m.FailOver(AdminRequest{To: "B", Reason: "r"}, f.now)
	require.Equal(t, problem.RegistryBehind, problem.CodeOf(err))
}

// The same without the minute: to the monitor, this is a power cut of all machines.
func TestAFreshCopyOfTheRegistryIsUsed(t *testing.T) {
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.passes(time.Second)
	f.learns("A", "B")
	f.rejecting["A"] = true
	f.returns("B", of("B", 2))
	f.restarts("m2")
	f.passes(2 * time.Second)
	require.Equal(t, of("B", 2), f.reg.Maps[0].Primary)
}

// An adoption without force needs all nodes. They know the others only from the old copy
// if they have restarted. Afterwards the old stamps do not count.
func TestAnOldCopyIsAdoptedByItsStamps(t *testing.T) {
	f := fromAnOldCopy(t)
	for name, n := range f.nodes {
		n.Knows = knowing(name, "A", "B", "C")
		n.Maps = []protocol.MapReport{{Epoch: 1, Version: f.reg.Maps[0].Version, Position: protocol.Position{Epoch: 1, Seq: 10}}}
	}
	f.passes(2 * time.Second)
	f.rejectsRebuild(RebuildRequest{Reason: "r"}, problem.WouldLoseData, "A, which B knows, has not been heard")
	f.returns("A", of("A", 2))
	f.nodes["A"].Maps[0].Position.Seq = 70
	f.passes(2 * time.Second)
	require.Empty(t, f.promotions())
	f.rejectsRebuild(RebuildRequest{Reason: "r"}, problem.WouldLoseData, "A may know the other nodes only from this old copy of the registry")

	c, err := f.m.Rebuild(RebuildRequest{Reason: "r", Force: true}, f.now)
	require.NoError(t, err)
	require.NoError(t, f.applies(registry.Command{Rebuild: c}))
	require.Equal(t, protocol.UUID("A"), f.reg.Maps[0].Primary.UUID)
	require.True(t, f.reg.Generations.Knows(f.nodes["A"].Generation))
	require.True(t, f.reg.Generations.Knows(protocol.Generation{ID: "m1", Count: 1_000_000}), "of a node that was not heard")
	f.follow()
	f.passes(time.Second)
	f.learns("A", "B")
	require.Equal(t, f.reg.Generations.Latest(), f.nodes["A"].Generation)
	f.rejectsRebuild(RebuildRequest{Reason: "r", Force: true}, problem.StaleVersion, "the registry is up to date")
}

// A primary that serves has not restarted, so it knows all others.
func TestAPrimaryThatServesIsAdoptedWithItsOldCopy(t *testing.T) {
	f := fromAnOldCopy(t)
	delete(f.rejecting, "A")
	for name, n := range f.nodes {
		n.Knows = knowing(name, "A", "B", "C")
		n.Maps = []protocol.MapReport{{Epoch: 1, Version: f.reg.Maps[0].Version, Position: protocol.Position{Epoch: 1, Seq: 70}, Serving: name == "A"}}
	}
	f.passes(2 * time.Second)
	require.True(t, f.rules["registry-behind"])
	require.Empty(t, f.rebuilds(RebuildRequest{Reason: "restored"}).Loss)
}

// A node that joined after the copy was made is refused. Its stamp counts all the same.
func TestAnOldCopyIsShownByARefusedNode(t *testing.T) {
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.passes(time.Second)
	f.learns("A", "B")
	f.nodes["D"] = &protocol.NodeReport{
		Cluster: "c-1", Name: "D", UUID: "D", Incarnation: incarnation(1), Address: "D:1", Generation: protocol.Generation{ID: "m1", Count: 9},
		Maps: []protocol.MapReport{{Epoch: 1, Position: protocol.Position{Epoch: 1, Seq: 70}, Serving: true}},
	}
	f.passes(time.Second)
	f.crashes("A")
	f.passes(2 * time.Second)
	require.Empty(t, f.promotions())
	f.rejectsBecause("D has seen a newer registry")
}

func TestAnImpossibleStampIsRefused(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	n := *f.nodes["A"]
	n.Generation = protocol.Generation{ID: "m1", Count: 1 << 60}
	require.Equal(t, problem.BadRequest, problem.CodeOf(f.m.Heard(n, f.now)))
}

// The newest list counts, wherever it is: a removed user must not come back with an old copy of
// the registry.
func TestTheNewestListOfUsersIsTaken(t *testing.T) {
	f := mapsOf(t, 0, "a", "b")
	require.NoError(t, f.applies(registry.Command{ChangeUser: &registry.ChangeUser{Do: registry.UserSet, Name: "ann", Can: protocol.MayRead, Password: []byte("p")}}))
	f.nodes["a"].Users = &protocol.Users{Version: 1}
	f.live(3 * time.Second)
	require.Len(t, f.reg.Users.List, 1, "it is not newer")

	f.nodes["a"].Users = &protocol.Users{Version: 7, List: []protocol.User{{Name: "bob", Can: protocol.MayRead}}}
	f.nodes["b"].Users = &protocol.Users{Version: 8}
	before := f.reg.LastEventID
	f.live(3 * time.Second)
	require.Equal(t, protocol.Users{Version: 8}, f.reg.Users)
	require.Equal(t, before+1, f.reg.LastEventID, "it is taken once")

	for _, version := range []protocol.Version{3, 8, 1 << 63} { // after the last one, no list could be newer
		next, err := f.reg.Apply(registry.Command{TakeUsers: &protocol.Users{Version: version, List: []protocol.User{{Name: "ann"}}}})
		require.NoError(t, err)
		require.Equal(t, protocol.Users{Version: 8}, next.Users)
	}
}
