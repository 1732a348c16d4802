package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// An in-sync standby is replaced by an empty directory under the same name. The monitor must not promote it.
func TestRegression_ReplacedDirectoryIsNotPromoted(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.RegisterAs("B", "B2", 1))
	f := newReadyFixture(t, c.Reg)
	f.crash("A")
	f.advance(time.Second)
	require.Empty(t, f.promotions())
	require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "B (a replaced data directory)")
}

// A restarted primary must get a new epoch instead of resuming its old one.
func TestRegression_RestartedPrimaryGetsNewEpoch(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.restartAs("A", replicaID("A", 2))
	f.advance(200 * ms)
	require.Equal(t, protocol.Epoch(2), f.reg.Maps[0].Epoch, "a restart requires a new epoch")
}

// The only monitor loses its disk. Without a check, the first node to report would become the primary of epoch 1 even
// if it lacks writes, or every command would carry a lower epoch than the nodes have accepted.
func TestRegression_LostRegistryPromotesNothing(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-2", Settings: protocol.DefaultSettings()}})
	f := newFixture(t, c.Reg)
	for _, cluster := range []string{"", "c-1", "c-2"} {
		err := f.m.HandleHeartbeat(protocol.NodeReport{
			Cluster: cluster, Name: "C", UUID: "C", Incarnation: incarnation(9), Address: "C:1",
			Maps: []protocol.MapReport{{Epoch: 5, Position: protocol.Position{Epoch: 4, Seq: 7}}},
		}, f.now)
		require.Error(t, err)
	}
	f.advance(3 * time.Second)
	for _, c := range f.proposed {
		require.NotNil(t, c.HoldBootstrap, "only the existence of data may be recorded")
	}

	// A registry restored from a stale backup knows the nodes but has a lower epoch.
	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["B"].Maps[0].Epoch = 3
	f.crash("A")
	f.advance(time.Second)
	require.Empty(t, f.promotions())
	require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "B reports epoch 3")
}

// The monitor can reach B but not A. Its promotion must carry the version that it was based on.
func TestRegression_PromotionCarriesVersion(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	f := newReadyFixture(t, c.Reg)
	f.holdProposals = true
	f.unresponsive["A"] = true // only from the monitor's perspective
	f.advance(600 * ms)
	promotion := f.promotion()
	require.Equal(t, protocol.UUID("B"), promotion.Primary.UUID)
	require.Equal(t, c.Version(), promotion.Version)
}
