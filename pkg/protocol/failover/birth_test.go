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

func unborn(t *testing.T, names ...string) *desk {
	t.Helper()
	c := &registrytest.Cluster{T: t}
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	d := deskOf(t, c.Reg)
	d.passes(time.Second)
	for _, n := range names {
		d.joins(n)
	}
	return d
}

func (d *desk) joins(n string) {
	d.nodes[n] = &protocol.NodeReport{Name: n, UUID: protocol.UUID("u" + n), Boot: boot(1), Address: n + ":1", Priority: 50}
}

func TestBirthAtOnceWhenAllWantedCopiesAreThere(t *testing.T) {
	d := unborn(t, "b", "a", "c")
	d.passes(110 * ms)
	require.Equal(t, []protocol.UUID{"ua", "ub"}, d.reg.Maps[0].Members)
	require.Equal(t, of("ua", 1), d.reg.Maps[0].Primary)
	require.Equal(t, []protocol.UUID{"ua"}, d.reg.Maps[0].InSync)
}

func TestBirthWithTheLowestNameOfTheFirstSecond(t *testing.T) {
	d := unborn(t, "b")
	d.refusesBecause("no primary yet")
	d.passes(time.Second)
	require.Zero(t, d.reg.Maps[0].Version)
	d.passes(110 * ms)
	require.Equal(t, of("ub", 1), d.reg.Maps[0].Primary)
	d.joins("a")
	d.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"ub", "ua"}, d.reg.Maps[0].Members, "members-wanted")
	require.Equal(t, of("ub", 1), d.reg.Maps[0].Primary)
}

// The monitor restarts after the first node was registered, before the map has members.
// The wait for more nodes then begins again.
func TestBirthWaitBeginsAnewWithTheMonitor(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	c.Does(registrytest.Register("B", 1))
	d := deskOf(t, c.Reg)
	d.nodes["B"].Maps = nil
	d.passes(900 * ms)
	require.Empty(t, d.proposed)
	d.passes(300 * ms)
	require.Equal(t, of("B", 1), d.reg.Maps[0].Primary)
}

func TestFirstPrimaryIsNotACorruptOne(t *testing.T) {
	d := unborn(t, "a", "b")
	d.damages("a")
	d.passes(110 * ms)
	require.Equal(t, of("ub", 1), d.reg.Maps[0].Primary)
}

// Three monitors that were started without -peers have three registries. Each would
// form a cluster of the same nodes.
func TestANodeOfMoreMonitorsThanThereAreIsNotTakenIn(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	d := deskOf(t, c.Reg)
	d.nodes["A"] = &protocol.NodeReport{Name: "A", UUID: "A", Boot: boot(1), Address: "A:1", StrayMonitors: 2}
	d.passes(3 * time.Second)
	require.Empty(t, d.proposed)
	err := d.m.Heard(*d.nodes["A"], d.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	heard := d.m.Witnesses(d.now)
	require.Len(t, heard, 1)
	require.Contains(t, heard[0].Why, "start all monitors with the same -peers")
	d.nodes["A"].StrayMonitors = 0
	d.passes(3 * time.Second)
	require.Equal(t, protocol.UUID("A"), d.reg.Maps[0].Primary.UUID)
	require.Empty(t, d.m.Witnesses(d.now)[0].Why)

	// A registry in use accepts such a node: it cannot form a second cluster.
	d.nodes["B"] = &protocol.NodeReport{Name: "B", UUID: "B", Boot: boot(1), Address: "B:1", StrayMonitors: 1}
	d.passes(time.Second)
	require.Contains(t, d.reg.Nodes, "B")
}
