package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/testkit/testsize"
)

// restartWithJournal restarts a node with an unverified journal that ends at end.
func (f *fixture) restartWithJournal(name string, end protocol.Position) {
	f.restartAs(name, replicaID(f.nodes[name].UUID, 99))
	f.nodes[name].Maps = []protocol.MapReport{{Epoch: f.reg.Maps[0].Epoch, Position: end, Unverified: true}}
}

func TestUnverified_IsComparedBeforePromotion(t *testing.T) {
	testsize.FullOnly(t)
	seq := func(f *fixture, n protocol.Seq) protocol.Position {
		return protocol.Position{Epoch: f.reg.Maps[0].Epoch, Seq: n}
	}
	allDown := func(t *testing.T) *fixture {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
		for name := range f.nodes {
			f.refusing[name] = true
		}
		f.advance(2 * time.Minute)
		f.resetEffects()
		return f
	}
	t.Run("the longer journal returns later", func(t *testing.T) {
		f := allDown(t)
		f.restartWithJournal("B", seq(f, 9))
		f.advance(50 * time.Second)
		require.Empty(t, f.promotions())
		prediction := f.m.Prediction(0, f.now)
		require.Equal(t, "comparison-pending", prediction.Rule)
		require.Contains(t, prediction.Reason.Error(), "waits up to 11s more for A")
		require.Contains(t, prediction.Loss, "understudy failover --map default: that loses acknowledged writes if the disk of B")
		require.Len(t, f.logged("failover blocked"), 1)
		f.restartWithJournal("A", seq(f, 10))
		f.advance(time.Second)
		require.Equal(t, f.nodes["A"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("a disk from before the map's creation is compared too", func(t *testing.T) {
		f := allDown(t)
		f.restartWithJournal("B", protocol.Position{})
		f.nodes["B"].Maps = nil
		f.advance(time.Second)
		require.Empty(t, f.promotions())
		f.restartWithJournal("A", seq(f, 10))
		f.advance(time.Second)
		require.Equal(t, f.nodes["A"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("a report from before the monitor's pause is no comparison", func(t *testing.T) {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
		f.unresponsive["B"] = true
		f.suspend(time.Minute)
		f.restartWithJournal("A", seq(f, 15))
		f.advance(time.Second)
		require.Empty(t, f.promotions())
		f.restartWithJournal("B", seq(f, 20))
		f.advance(time.Second)
		require.Equal(t, f.nodes["B"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("a pause of the monitor does not use up the wait", func(t *testing.T) {
		f := allDown(t)
		f.restartWithJournal("B", seq(f, 9))
		f.advance(time.Second)
		f.suspend(time.Minute)
		f.advance(time.Second)
		require.Empty(t, f.promotions())
		f.advance(time.Minute)
		require.Equal(t, f.nodes["B"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("the other never returns", func(t *testing.T) {
		f := allDown(t)
		f.restartWithJournal("B", seq(f, 9))
		f.advance(61 * time.Second)
		require.Equal(t, f.nodes["B"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("the only in-sync replica does not wait", func(t *testing.T) {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
		f.restartWithJournal("A", seq(f, 10))
		f.advance(200 * ms)
		require.Equal(t, f.nodes["A"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("the other journal is reported as corrupt", func(t *testing.T) {
		f := allDown(t)
		f.restartWithJournal("B", seq(f, 10))
		f.restartWithJournal("A", protocol.Position{})
		f.corrupt("A")
		f.advance(time.Second)
		require.Equal(t, f.nodes["B"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("the status predicts the wait", func(t *testing.T) {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
		f.restartWithJournal("B", seq(f, 10))
		f.advance(time.Second)
		require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "more for A")
		f.nodes["B"].Maps = []protocol.MapReport{{Epoch: f.reg.Maps[0].Epoch, Position: seq(f, 10)}}
		f.advance(100 * ms)
		require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
	})
	t.Run("a running standby ranks above a restarted one", func(t *testing.T) {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
		f.restartWithJournal("B", seq(f, 12))
		f.advance(time.Second)
		f.crash("A")
		f.advance(100 * ms)
		require.Equal(t, f.nodes["C"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("an operator ends the wait", func(t *testing.T) {
		f := allDown(t)
		f.restartWithJournal("B", seq(f, 9))
		f.advance(time.Second)
		f.requireAccepted(f.m.FailOver(AdminRequest{}, f.now))
		require.Equal(t, f.nodes["B"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("a longer journal with priority 0 does not block forever", func(t *testing.T) {
		f := allDown(t)
		f.nodes["B"].Priority = 0
		f.restartWithJournal("A", seq(f, 10))
		f.restartWithJournal("B", seq(f, 11))
		f.advance(50 * time.Second)
		require.Empty(t, f.promotions())
		f.advance(11 * time.Second)
		require.Equal(t, f.nodes["A"].UUID, f.promotion().Primary.UUID)
	})
	t.Run("a known commit blocks without a time limit", func(t *testing.T) {
		f := allDown(t)
		f.nodes["B"].Priority = 0
		f.restartWithJournal("A", seq(f, 10))
		f.advance(time.Second)
		f.restartWithJournal("B", seq(f, 11))
		f.nodes["B"].Maps[0].Commit = seq(f, 11)
		f.advance(2 * time.Minute)
		require.Empty(t, f.promotions())
	})
	t.Run("an uncommitted tail does not beat a running standby", func(t *testing.T) {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
		f.restartWithJournal("A", seq(f, 12))
		f.advance(200 * ms)
		require.NotEqual(t, f.nodes["A"].UUID, f.promotion().Primary.UUID)
	})
}
