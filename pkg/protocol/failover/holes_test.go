package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// The same, as the monitor sees it.
func TestHoleMonitorSetByName(t *testing.T) {
	c := registrytest.Born(t, "A", "B")
	c.Does(registrytest.RegisterAs("B", "B2", 1))
	d := at(t, c.Reg)
	d.crashes("A")
	d.passes(time.Second)
	require.Empty(t, d.promotions())
	require.Contains(t, d.m.Prospect(0, d.now).Reason, "B (a replaced data directory)")
}

// The same, as the monitor sees it.
func TestHoleMonitorEpochWithoutBoot(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.returns("A", of("A", 2))
	d.passes(200 * ms)
	require.Equal(t, protocol.Epoch(2), d.reg.Maps[0].Epoch, "another epoch is the way on")
}

// The only monitor loses its disk. Without a check, the first node that it hears would
// become the primary of epoch 1, even if it lacks writes. Or every command would have a
// lower epoch than the nodes have accepted.
func TestHoleLostRegistry(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-2", Settings: protocol.DefaultSettings()}})
	d := deskOf(t, c.Reg)
	for _, cluster := range []string{"", "c-1", "c-2"} {
		err := d.m.Heard(protocol.NodeReport{
			Cluster: cluster, Name: "C", UUID: "C", Boot: boot(9), Address: "C:1",
			Maps: []protocol.MapReport{{Epoch: 5, Position: protocol.Position{Epoch: 4, Seq: 7}}},
		}, d.now)
		require.Error(t, err)
	}
	d.passes(3 * time.Second)
	for _, c := range d.proposed {
		require.NotNil(t, c.Hold, "nothing but a note that there is data")
	}

	// Restored from an old copy: the registry knows the nodes, but has a lower epoch.
	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["B"].Maps[0].Epoch = 3
	d.crashes("A")
	d.passes(time.Second)
	require.Empty(t, d.promotions())
	require.Contains(t, d.m.Prospect(0, d.now).Reason, "B knows epoch 3")
}

// The monitor hears B, and not A. It decides on the configuration that it knows.
func TestHoleMonitorDecidesOnAVersion(t *testing.T) {
	c := registrytest.Born(t, "A", "B")
	d := at(t, c.Reg)
	d.keep = true
	d.silent["A"] = true // only the monitor does not hear it
	d.passes(600 * ms)
	order := d.promotion()
	require.Equal(t, protocol.UUID("B"), order.Primary.UUID)
	require.Equal(t, c.Version(), order.Version)
}
