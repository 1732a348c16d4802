package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// stops makes a node report that it is stopping.
func (d *desk) stops(name string) {
	d.t.Helper()
	d.nodes[name].Stopping = true
	d.beats(name)
}

func TestStoppingPrimaryHandsOver(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.stops("A")
	require.Equal(t, protocol.UUID("B"), d.seals[0].To)
	d.answersSeal("")
	d.promotes("B", "primary-stopping: A is stopping")
	d.switches("A", "B")
	require.Equal(t, registry.KindSwitchover, d.finished[0].Kind)
	require.Equal(t, "A is stopping", d.finished[0].Reason)
	d.passes(100 * ms)
	require.Equal(t, []protocol.UUID{"A"}, d.reg.Maps[0].Leaving, "then it leaves the set")
}

func TestStoppingStandbyLeaves(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.stops("B")
	require.Equal(t, []protocol.UUID{"B"}, d.reg.Maps[0].Leaving)
	require.Empty(t, d.seals)
	d.passes(time.Second)
	require.Len(t, d.proposed, 1, "it is asked once")
	d.stops("C")
	require.Equal(t, []protocol.UUID{"B", "C"}, d.reg.Maps[0].Leaving)
}

func TestStoppingTogether(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.stops("B")
	d.stops("A")
	d.passes(100 * ms)
	require.Empty(t, d.seals, "B is about to go as well")
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "A is stopping, and no standby can take over: B is stopping")
	require.Len(t, d.told("switchover waits"), 1)
	d.passes(time.Second)
	require.Len(t, d.told("switchover waits"), 1, "the same reason is logged once")
	d.crashes("A")
	d.passes(100 * ms)
	d.promotes("B", "primary-down")
}

func TestPrimaryWithoutStandbysStops(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	d.stops("A")
	d.passes(time.Second)
	require.Empty(t, d.seals)
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "only A holds every acknowledged write")
}

func TestStoppingNodeIsNotTakenIn(t *testing.T) {
	c := registrytest.Born(t, "A")
	c.Does(wants(c.Reg, 2))
	c.Does(registrytest.Members(c.Version(), "A"))
	d := at(t, c.Reg)
	require.Len(t, d.reg.Maps[0].Members, 2, "B is taken in")
	c = registrytest.Born(t, "A")
	c.Does(wants(c.Reg, 2))
	c.Does(registrytest.Members(c.Version(), "A"))
	d = deskOf(t, c.Reg)
	d.nodes["B"].Stopping = true
	d.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C"}, d.reg.Maps[0].Members)
}

func TestPrimaryInMaintenanceHandsOver(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("A", true)))
	d.carryOut()
	d.answersSeal("")
	p := d.promotes("B", "primary-maintenance: A is in maintenance")
	require.Empty(t, p.Down)
	require.Equal(t, []protocol.UUID{"A"}, d.reg.Maps[0].HeldOut)
	require.Equal(t, []protocol.UUID{"A"}, d.reg.Maps[0].Leaving, "the new primary removes it")
}

func TestPrimaryInMaintenanceWaitsForAStandby(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("A", true)))
	d.carryOut()
	d.passes(time.Second)
	require.Empty(t, d.seals)
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "A is in maintenance, and no standby can take over")
	require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A", "B")))
	d.carryOut()
	require.Equal(t, protocol.UUID("B"), d.seals[0].To, "as soon as there is one")
}

// The reason why a failover had to wait must disappear when the primary returns.
func TestAWaitingSwitchoverHasItsOwnReason(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A")))
	d.crashes("A")
	d.passes(time.Second)
	d.refusesBecause("A is down")
	require.NoError(t, d.applies(registrytest.Maintenance("A", true)))
	delete(d.refusing, "A")
	d.passes(time.Second)
	p := d.m.Prospect(0, d.now)
	require.Equal(t, "switchover-wanted", p.Rule)
	require.Equal(t, "no other replica is in sync: only A holds every acknowledged write", p.Reason)
}

func TestPrimaryThatIsNoMemberHandsOver(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Members(d.reg.Maps[0].Version, "B", "C")))
	d.carryOut()
	d.answersSeal("")
	d.promotes("B", "primary-leaving: A is not a member any more")
}

// B is in maintenance when A fails. As the only candidate, B is promoted. It hands over
// as soon as another replica is in sync.
func TestMaintenanceWhileThePrimaryDies(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("B", true)))
	d.crashes("A")
	d.passes(100 * ms)
	require.Equal(t, []protocol.UUID{"A"}, d.promotes("B", "primary-down").Down)
	d.serves("B")
	d.passes(100 * ms)
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "B is in maintenance, and no standby can take over")
	require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 2, of("B", 1), "B", "C")))
	d.carryOut()
	d.forget()
	d.passes(10 * ms)
	require.Empty(t, d.promotions())
	require.Equal(t, "switchover to C, sealing", d.m.Prospect(0, d.now).Planned)
}

// The other replica in sync is up, but cannot be promoted. The command must say so, or
// the registry would always refuse the one in maintenance.
func TestMaintenanceWhileTheOtherCannot(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("B", true)))
	d.nodes["C"].Disk.Full = true
	d.passes(100 * ms)
	d.crashes("A")
	d.passes(100 * ms)
	p := d.promotes("B", "primary-down")
	require.Equal(t, []protocol.UUID{"C"}, p.Unfit)
	require.Equal(t, of("B", 1), d.reg.Maps[0].Primary)
}
