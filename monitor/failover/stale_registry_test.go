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
	"understudy.example/pkg/testkit/testsize"
)

func TestStaleRegistry_FlagSurvivesRestarts(t *testing.T) {
	testsize.FullOnly(t)
	f := staleByGeneration(t)
	f.advance(2 * time.Second)
	before := f.reg.Generations
	for i := range 2 * registry.MaxGenerations {
		f.refusing["B"] = i < registry.MaxGenerations+1 // At first no node reveals the staleness.
		f.restartMonitor(fmt.Sprint("start", i))
		f.advance(time.Second)
		f.storeGeneration("B")
		f.requireBlocked("registry is stale", "understudy cluster recover")
	}
	require.Empty(t, f.promotions())
	require.False(t, f.reg.Generations.Contains(f.nodes["B"].Generation))
	f.advance(3 * time.Minute)
	require.NoError(t, f.apply(registry.Command{AdvanceGeneration: &registry.AdvanceGeneration{Generation: "late"}}))
	require.Equal(t, before, f.reg.Generations)
}

// Evicting the oldest generation would raise the count up to which unknown generations are accepted.
func TestStaleRegistry_FlagEvictsNoGeneration(t *testing.T) {
	var reg registry.Registry
	advance := func(c registry.AdvanceGeneration) {
		var err error
		reg, err = reg.Apply(registry.Command{AdvanceGeneration: &c})
		require.NoError(t, err)
	}
	for i := range registry.MaxGenerations {
		advance(registry.AdvanceGeneration{Generation: fmt.Sprint(i)})
	}

	advance(registry.AdvanceGeneration{Generation: "flagging", StaleUntil: 1000})

	require.True(t, reg.Generations.IsStale())
	require.False(t, reg.Generations.Contains(protocol.Generation{ID: "unknown", Count: 1}))
}

// staleByVersion returns a cluster with a stale registry that only A's version revealed. A has since been lost, and the
// monitor has restarted.
func staleByVersion(t *testing.T) *fixture {
	t.Helper()
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.nodes["A"].Maps[0].Version = f.reg.Maps[0].Version + 1
	f.advance(2 * time.Second)
	f.refusing["A"] = true
	f.restartMonitor("m2")
	f.advance(2 * time.Second)
	return f
}

func TestStaleRegistry_FlagOutlivesReportingNode(t *testing.T) {
	f := staleByVersion(t)
	require.Empty(t, f.promotions())
	f.requireBlocked("registry is stale", "understudy cluster recover")
	require.False(t, f.m.Explain(0, f.now).Nodes[1].Promotable)
	_, err := f.m.ValidateChange(*registrytest.Change(f.reg.Maps[0].Version, 1, replicaID("A", 1), "A", "B").ChangeInSync, f.now)
	require.Equal(t, problem.StaleRegistry, problem.CodeOf(err))
	f.m.SetLeader(false, f.now)
	f.requireBlocked("registry is stale", "understudy cluster recover")
}

func TestStaleRegistry_RebuildClearsFlag(t *testing.T) {
	f := staleByVersion(t)
	until := f.reg.Generations.StaleUntil
	f.nodes["B"].Maps[0].Version = f.reg.Maps[0].Version
	f.advance(time.Second)
	f.requireRebuildRejected(RebuildRequest{Reason: "r"}, problem.WouldLoseData, "B may know the other nodes only from this stale registry")
	c, err := f.m.Rebuild(RebuildRequest{Reason: "r", Force: true}, f.now)
	require.NoError(t, err)
	require.NoError(t, f.apply(registry.Command{Rebuild: c}))
	require.NoError(t, f.apply(registry.Command{AdvanceGeneration: &registry.AdvanceGeneration{Generation: "m1", StaleUntil: until}}), "a late command")
	f.pushConfig()
	f.advance(time.Second)
	require.False(t, f.reg.Generations.IsStale())
	require.Equal(t, "m2", f.reg.Generations.Latest().ID)
}

func TestStaleRegistry_RebuildPrecedesStoredFlag(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.advance(time.Second)
	f.holdProposals = true
	f.nodes["A"].Generation = protocol.Generation{ID: "m2", Count: 2}
	f.advance(time.Second)
	require.False(t, f.reg.Generations.IsStale())
	_, err := f.m.Rebuild(RebuildRequest{Reason: "r", Force: true}, f.now)
	require.NoError(t, err)
}

// The leader lags in applying its log, and a node has received newer state from another monitor.
func TestStaleRegistry_NotFlaggedByLaggingLeader(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.advance(time.Second)
	f.resetEffects()
	f.holdProposals = true
	f.nodes["A"].Generation = protocol.Generation{ID: "m2", Count: 2}
	f.advance(5 * time.Second)
	f.holdProposals = false
	delayed := f.proposed
	require.NoError(t, f.apply(registry.Command{AdvanceGeneration: &registry.AdvanceGeneration{Generation: "m2"}}))
	for _, c := range delayed {
		require.NoError(t, f.apply(c))
	}
	f.advance(time.Second)
	require.False(t, f.reg.Generations.IsStale())
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
}

// A data directory was wiped except for its generation. The node would discard the generation on joining, but crashes
// first.
func TestStaleRegistry_NotFlaggedByForeignGeneration(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.addNode("c")
	f.nodes["c"].Cluster, f.nodes["c"].Generation = "", protocol.Generation{ID: "other", Count: 7}
	f.advance(100 * ms)
	f.crash("c")
	f.advance(2 * time.Second)
	require.Contains(t, f.reg.Nodes, "c")
	require.False(t, f.reg.Generations.IsStale())
	require.Equal(t, "B", f.m.Prediction(0, f.now).Candidate)
}

// A follower learns of a new generation up to 500ms after the nodes do.
func TestGeneration_FollowerToleratesLongerLag(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.m.SetLeader(false, f.now)
	f.advance(time.Second)
	f.nodes["A"].Generation = f.reg.Generations.Latest()
	f.nodes["A"].Generation.Count++
	f.heartbeat("A")
	f.advance(990 * ms)
	require.NoError(t, f.m.facts(0, f.now).checkRegistryCurrent())
	f.advance(10 * ms)
	require.ErrorContains(t, f.m.facts(0, f.now).checkRegistryCurrent(), "registry is stale")
}

// The proposal of the flag is lost, and the node that revealed the staleness forgets its version in a restart.
func TestStaleRegistry_BlocksPromotionBeforeFlagCommits(t *testing.T) {
	f := withGeneration(t, registrytest.Bootstrapped(t, "A", "B").Reg, "m1")
	f.advance(time.Second)
	f.resetEffects()
	f.holdProposals = true
	f.nodes["A"].Maps[0].Version = f.reg.Maps[0].Version + 1
	f.advance(800 * ms)
	for _, c := range f.proposed {
		if c.RecordEvent != nil {
			require.NoError(t, f.apply(c))
		}
	}
	f.advance(10 * ms)

	f.resetEffects()
	f.holdProposals = false
	f.nodes["A"].Maps[0].Version = 0
	f.crash("A")
	f.restartAs("A", replicaID("A", 2))
	f.refusing["A"] = false
	f.advance(400 * ms)

	require.Empty(t, f.promotions())
}

func TestStaleRegistry_RejectsDelayedCommands(t *testing.T) {
	f := newUpgradedFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.holdProposals = true
	f.crash("A")
	f.advance(time.Second)
	delayed := f.promotions()[0]

	require.NoError(t, f.apply(registry.Command{AdvanceGeneration: &registry.AdvanceGeneration{Generation: "m1", StaleUntil: 1000}}))

	require.Equal(t, problem.StaleRegistry, problem.CodeOf(f.apply(registry.Command{Promote: &delayed})))
	require.Equal(t, problem.StaleRegistry, problem.CodeOf(f.apply(registry.Command{RaiseLevel: 1})))
}
