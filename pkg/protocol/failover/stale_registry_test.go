package failover

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestAnOldCopyStaysOldThroughRestarts(t *testing.T) {
	f := fromAnOldCopy(t)
	f.passes(2 * time.Second)
	before := f.reg.Generations.Latest().Count
	for i := range 2 * registry.MaxGenerations {
		f.rejecting["B"] = i < registry.MaxGenerations+1 // At first no node shows it.
		f.restarts(fmt.Sprint("start", i))
		f.passes(time.Second)
		f.learns("B")
		f.rejectsBecause("registry is stale", "understudy cluster recover")
	}
	require.Empty(t, f.promotions())
	require.False(t, f.reg.Generations.Knows(f.nodes["B"].Generation))
	f.passes(3 * time.Minute)
	require.Equal(t, before+3, f.reg.Generations.Latest().Count, "the minutes are still counted")
}

// markedByVersion returns an old copy that only A's version has shown. Since then A is lost, and the monitor has
// restarted.
func markedByVersion(t *testing.T) *fixture {
	t.Helper()
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.nodes["A"].Maps[0].Version = f.reg.Maps[0].Version + 1
	f.passes(2 * time.Second)
	f.rejecting["A"] = true
	f.restarts("m2")
	f.passes(2 * time.Second)
	return f
}

func TestAnOldCopyStaysOldWithoutTheNodeThatShowedIt(t *testing.T) {
	f := markedByVersion(t)
	require.Empty(t, f.promotions())
	f.rejectsBecause("registry is stale", "understudy cluster recover")
	require.False(t, f.m.Explain(0, f.now).Nodes[1].Promotable)
	_, err := f.m.ReviewChange(*registrytest.Change(f.reg.Maps[0].Version, 1, of("A", 1), "A", "B").ChangeInSync, f.now)
	require.Equal(t, problem.RegistryBehind, problem.CodeOf(err))
	f.m.SetLeader(false, f.now)
	f.rejectsBecause("registry is stale", "understudy cluster recover")
}

func TestAnAdoptionEndsTheMarkOfAnOldCopy(t *testing.T) {
	f := markedByVersion(t)
	mark := f.reg.Generations.StaleFlag()
	f.nodes["B"].Maps[0].Version = f.reg.Maps[0].Version
	f.passes(time.Second)
	f.rejectsRebuild(RebuildRequest{Reason: "r"}, problem.WouldLoseData, "B may know the other nodes only from this old copy")
	c, err := f.m.Rebuild(RebuildRequest{Reason: "r", Force: true}, f.now)
	require.NoError(t, err)
	require.NoError(t, f.applies(registry.Command{Rebuild: c}))
	require.NoError(t, f.applies(registry.Command{Observe: &registry.Observe{Generation: mark}}), "a late command")
	f.follow()
	f.passes(time.Second)
	require.Empty(t, f.reg.Generations.StaleFlag())
	require.Equal(t, "m2", f.reg.Generations.Latest().ID)
}

func TestAnOldCopyCanBeAdoptedBeforeItsMarkIsStored(t *testing.T) {
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.passes(time.Second)
	f.keep = true
	f.nodes["A"].Generation = protocol.Generation{ID: "m2", Count: 2}
	f.passes(time.Second)
	require.Empty(t, f.reg.Generations.StaleFlag())
	_, err := f.m.Rebuild(RebuildRequest{Reason: "r", Force: true}, f.now)
	require.NoError(t, err)
}

// The leader applies its log late, and a node has the newer state from another monitor.
func TestALateLeaderIsNoOldCopy(t *testing.T) {
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.passes(time.Second)
	f.forget()
	f.keep = true
	f.nodes["A"].Generation = protocol.Generation{ID: "m2", Count: 2}
	f.passes(5 * time.Second)
	f.keep = false
	late := f.proposed
	require.NoError(t, f.applies(registry.Command{Observe: &registry.Observe{Generation: "m2"}}))
	for _, c := range late {
		require.NoError(t, f.applies(c))
	}
	f.passes(time.Second)
	require.Empty(t, f.reg.Generations.StaleFlag())
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
}

// A data directory was emptied, except for its stamp. The node drops that stamp when it joins, but it ends before.
func TestAStampOfAnotherClusterShowsNoOldCopy(t *testing.T) {
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.joins("c")
	f.nodes["c"].Cluster, f.nodes["c"].Generation = "", protocol.Generation{ID: "other", Count: 7}
	f.passes(100 * ms)
	f.crashes("c")
	f.passes(2 * time.Second)
	require.Contains(t, f.reg.Nodes, "c")
	require.Empty(t, f.reg.Generations.StaleFlag())
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
}

// It learns of a stamp up to half a second after the nodes.
func TestAMonitorThatDoesNotLeadWaitsLongerForAStamp(t *testing.T) {
	f := stamped(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.m.SetLeader(false, f.now)
	f.passes(time.Second)
	f.nodes["A"].Generation = f.reg.Generations.Latest()
	f.nodes["A"].Generation.Count++
	f.beats("A")
	f.passes(990 * ms)
	require.NoError(t, f.m.facts(0, f.now).checkRegistryCurrent())
	f.passes(10 * ms)
	require.ErrorContains(t, f.m.facts(0, f.now).checkRegistryCurrent(), "registry is stale")
}
