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
func stamped(t *testing.T, reg registry.Registry, id string) *desk {
	t.Helper()
	d := deskOf(t, reg)
	d.restarts(id)
	return d
}

// restarts starts the monitor again, with the present registry.
func (d *desk) restarts(id string) {
	cfg := DefaultConfig()
	cfg.Stamp = id
	d.m = New(cfg, d.reg, d.now)
	d.m.Lead(true, d.now)
	d.carryOut()
}

// learns makes a node take the registry's state, as the answer to a heartbeat does.
func (d *desk) learns(names ...string) {
	for _, name := range names {
		d.nodes[name].Stamp = d.reg.Stamps.After(d.nodes[name].Stamp)
	}
}

func TestALeaderStampsTheRegistry(t *testing.T) {
	d := stamped(t, registrytest.Born(t, "A", "B").Reg, "m1")
	require.Equal(t, protocol.Stamp{ID: "m1", Count: 1}, d.reg.Stamps.Newest(), "at once")
	d.passes(time.Minute - 10*ms)
	require.Equal(t, protocol.Stamp{ID: "m1", Count: 1}, d.reg.Stamps.Newest())
	d.passes(20 * ms)
	require.Equal(t, protocol.Stamp{ID: "m1", Count: 2}, d.reg.Stamps.Newest(), "also if nothing else has happened")
	d.keep = true // the command is lost
	d.passes(time.Minute)
	d.keep = false
	d.passes(time.Second)
	require.Equal(t, protocol.Stamp{ID: "m1", Count: 3}, d.reg.Stamps.Newest(), "it is proposed again")
	d.restarts("m1b")
	require.Equal(t, protocol.Stamp{ID: "m1b", Count: 4}, d.reg.Stamps.Newest())

	follower := New(DefaultConfig(), d.reg, d.now)
	follower.Tick(d.now.Add(2 * time.Minute))
	for _, e := range follower.Effects() {
		require.NotEqual(t, EffectPropose, e.Kind)
	}
}

// The only monitor is restored from an old copy. Since then, B was lost and A went on
// alone. A is down, and B returns.
func fromAnOldCopy(t *testing.T) *desk {
	t.Helper()
	d := stamped(t, registrytest.Born(t, "A", "B").Reg, "m1")
	d.passes(time.Second)
	copied := d.reg
	d.passes(time.Minute)
	d.learns("A", "B")
	d.reg = copied
	d.refusing["A"] = true
	d.returns("B", of("B", 2))
	d.restarts("m2")
	d.forget()
	return d
}

func TestAnOldCopyOfTheRegistryPromotesNothing(t *testing.T) {
	d := fromAnOldCopy(t)
	for range 5 { // its own count exceeds that of the lost registry
		d.passes(time.Minute)
		d.learns("B")
	}
	require.Equal(t, "m1", d.nodes["B"].Stamp.ID)
	require.Empty(t, d.promotions())
	require.Equal(t, protocol.Epoch(1), d.reg.Maps[0].Epoch)
	require.True(t, d.rules["registry-behind"])
	d.refusesBecause("B has followed a newer registry")
	d.refusesBecause("client -adopt-all")
	_, err := d.m.FailOver(Order{To: "B", Reason: "r"}, d.now)
	require.Equal(t, problem.RegistryBehind, problem.CodeOf(err))
}

// The same without the minute: to the monitor, this is a power cut of all machines.
func TestAFreshCopyOfTheRegistryIsUsed(t *testing.T) {
	d := stamped(t, registrytest.Born(t, "A", "B").Reg, "m1")
	d.passes(time.Second)
	d.learns("A", "B")
	d.refusing["A"] = true
	d.returns("B", of("B", 2))
	d.restarts("m2")
	d.passes(2 * time.Second)
	require.Equal(t, of("B", 2), d.reg.Maps[0].Primary)
}

// An adoption without force needs all nodes. They know the others only from the old copy
// if they have restarted. Afterwards the old stamps do not count.
func TestAnOldCopyIsAdoptedByItsStamps(t *testing.T) {
	d := fromAnOldCopy(t)
	for name, n := range d.nodes {
		n.Knows = knowing(name, "A", "B", "C")
		n.Maps = []protocol.MapReport{{Epoch: 1, Version: d.reg.Maps[0].Version, Position: protocol.Position{Epoch: 1, Seq: 10}}}
	}
	d.passes(2 * time.Second)
	d.refusesAdoption(AdoptOrder{Reason: "r"}, problem.WouldLoseData, "A, which B knows, has not been heard")
	d.returns("A", of("A", 2))
	d.nodes["A"].Maps[0].Position.Seq = 70
	d.passes(2 * time.Second)
	require.Empty(t, d.promotions())
	d.refusesAdoption(AdoptOrder{Reason: "r"}, problem.WouldLoseData, "A may know the other nodes only from this old copy of the registry")

	c, err := d.m.Adoption(AdoptOrder{Reason: "r", Force: true}, d.now)
	require.NoError(t, err)
	require.NoError(t, d.applies(registry.Command{Adopt: c}))
	require.Equal(t, protocol.UUID("A"), d.reg.Maps[0].Primary.UUID)
	require.True(t, d.reg.Stamps.Knows(d.nodes["A"].Stamp))
	require.True(t, d.reg.Stamps.Knows(protocol.Stamp{ID: "m1", Count: 1_000_000}), "of a node that was not heard")
	d.follow()
	d.passes(time.Second)
	d.learns("A", "B")
	require.Equal(t, d.reg.Stamps.Newest(), d.nodes["A"].Stamp)
	d.refusesAdoption(AdoptOrder{Reason: "r", Force: true}, problem.StaleVersion, "the registry is well")
}

// A primary that serves has not restarted, so it knows all others.
func TestAPrimaryThatServesIsAdoptedWithItsOldCopy(t *testing.T) {
	d := fromAnOldCopy(t)
	delete(d.refusing, "A")
	for name, n := range d.nodes {
		n.Knows = knowing(name, "A", "B", "C")
		n.Maps = []protocol.MapReport{{Epoch: 1, Version: d.reg.Maps[0].Version, Position: protocol.Position{Epoch: 1, Seq: 70}, Serving: name == "A"}}
	}
	d.passes(2 * time.Second)
	require.True(t, d.rules["registry-behind"])
	require.Empty(t, d.adopts(AdoptOrder{Reason: "restored"}).Loss)
}

// A node that joined after the copy was made is refused. Its stamp counts all the same.
func TestAnOldCopyIsShownByARefusedNode(t *testing.T) {
	d := stamped(t, registrytest.Born(t, "A", "B").Reg, "m1")
	d.passes(time.Second)
	d.learns("A", "B")
	d.nodes["D"] = &protocol.NodeReport{
		Cluster: "c-1", Name: "D", UUID: "D", Boot: boot(1), Address: "D:1", Stamp: protocol.Stamp{ID: "m1", Count: 9},
		Maps: []protocol.MapReport{{Epoch: 1, Position: protocol.Position{Epoch: 1, Seq: 70}, Serving: true}},
	}
	d.passes(time.Second)
	d.crashes("A")
	d.passes(2 * time.Second)
	require.Empty(t, d.promotions())
	d.refusesBecause("D has followed a newer registry")
}

func TestAnImpossibleStampIsRefused(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	n := *d.nodes["A"]
	n.Stamp = protocol.Stamp{ID: "m1", Count: 1 << 60}
	require.Equal(t, problem.BadRequest, problem.CodeOf(d.m.Heard(n, d.now)))
}

// The newest list counts, wherever it is: a removed user must not come back with an old copy of
// the registry.
func TestTheNewestListOfUsersIsTaken(t *testing.T) {
	d := mapsOf(t, 0, "a", "b")
	require.NoError(t, d.applies(registry.Command{ChangeUser: &registry.ChangeUser{Do: registry.UserSet, Name: "ann", Can: protocol.MayRead, Password: []byte("p")}}))
	d.nodes["a"].Users = &protocol.Users{Version: 1}
	d.live(3 * time.Second)
	require.Len(t, d.reg.Users.List, 1, "it is not newer")

	d.nodes["a"].Users = &protocol.Users{Version: 7, List: []protocol.User{{Name: "bob", Can: protocol.MayRead}}}
	d.nodes["b"].Users = &protocol.Users{Version: 8}
	before := d.reg.NextID
	d.live(3 * time.Second)
	require.Equal(t, protocol.Users{Version: 8}, d.reg.Users)
	require.Equal(t, before+1, d.reg.NextID, "it is taken once")

	for _, version := range []protocol.Version{3, 8, 1 << 63} { // after the last one, no list could be newer
		next, err := d.reg.Apply(registry.Command{TakeUsers: &protocol.Users{Version: version, List: []protocol.User{{Name: "ann"}}}})
		require.NoError(t, err)
		require.Equal(t, protocol.Users{Version: 8}, next.Users)
	}
}
