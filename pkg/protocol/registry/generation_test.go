package registry_test

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// withGenerations returns l advanced by one generation per ID.
func withGenerations(l registry.Generations, ids ...string) registry.Generations {
	g := registry.Registry{Generations: l}
	for _, id := range ids {
		g, _ = g.Apply(registry.Command{AdvanceGeneration: &registry.AdvanceGeneration{Generation: id}})
	}
	return g.Generations
}

func TestGenerations_ContainOwnHistory(t *testing.T) {
	old := withGenerations(registry.Generations{}, "a", "a", "b", "a", "a")
	require.Equal(t, []protocol.Generation{{ID: "a", Count: 2}, {ID: "b", Count: 3}, {ID: "a", Count: 5}}, old.List)
	for _, s := range []protocol.Generation{{}, {ID: "a", Count: 1}, {ID: "a", Count: 2}, {ID: "b", Count: 3}, {ID: "a", Count: 4}, {ID: "a", Count: 5}} {
		require.True(t, old.Contains(s), s)
	}
	for _, s := range []protocol.Generation{
		{ID: "b", Count: 1},
		{ID: "b", Count: 2},
		{ID: "a", Count: 3},
		{ID: "b", Count: 4},
		{ID: "a", Count: 6},
		{ID: "c", Count: 6},
		{ID: "c", Count: 5},
	} {
		require.False(t, old.Contains(s), s)
	}
	// The registry advanced after the backup was taken. The restored registry has a new ID, and its count overtakes the
	// lost one's.
	lost, restored := withGenerations(old, "a"), withGenerations(old, "c", "c", "c")
	require.False(t, restored.Contains(lost.Latest()))
	require.Equal(t, lost.Latest(), restored.GenerationToStore(lost.Latest()), "a node retains an unknown generation")
	require.Equal(t, restored.Latest(), restored.GenerationToStore(old.Latest()))
	require.Equal(t, restored.Latest(), old.GenerationToStore(restored.Latest()), "a lagging monitor is ignored")
}

// When the list overflows, the oldest entry is dropped. A node that stored a generation from that entry is still
// accepted.
func TestGenerations_AreBounded(t *testing.T) {
	var l registry.Generations
	for i := range registry.MaxGenerations {
		l = withGenerations(l, fmt.Sprint(i))
	}
	require.Len(t, l.List, registry.MaxGenerations)
	require.Zero(t, l.AcceptedUpTo)
	require.False(t, l.Contains(protocol.Generation{ID: "x", Count: 1}))
	before := l
	l = withGenerations(l, "next")
	require.Len(t, l.List, registry.MaxGenerations)
	require.True(t, l.Contains(protocol.Generation{ID: "0", Count: 1}))
	require.True(t, l.Contains(protocol.Generation{ID: "1", Count: 2}))
	require.False(t, l.Contains(protocol.Generation{ID: "x", Count: 2}))
	require.Equal(t, protocol.Generation{ID: "0", Count: 1}, before.List[0], "the earlier value must not be modified")
	require.Equal(t, before.Latest().Count, uint64(registry.MaxGenerations))
}

// A partitioned primary does not know that it was deposed. A stale registry must not let it continue alone.
func TestStaleRegistry_RejectsInSyncChange(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registry.Command{AdvanceGeneration: &registry.AdvanceGeneration{Generation: "m1"}})
	removeStandby := registrytest.Change(c.Version(), 1, replicaID("A", 1), "A")
	removeStandby.ChangeInSync.Generation = protocol.Generation{ID: "m1", Count: 2}
	c.RequireRejected(problem.StaleRegistry, removeStandby)
	removeStandby.ChangeInSync.Generation.Count = 1
	c.MustApply(removeStandby)
}

// A node receives registry states late, out of order and from any monitor, and may miss most of them. That must never
// make the registry look stale.
func TestGenerations_TolerateDelayedStates(t *testing.T) {
	for seed := range uint64(50) {
		rng := rand.New(rand.NewPCG(seed, 0))
		states, nodes := []registry.Generations{{}}, make([]protocol.Generation, 5)
		for range 500 {
			now := states[len(states)-1]
			if rng.IntN(100) == 0 {
				now = registry.Generations{AcceptedUpTo: now.Latest().Count + 1<<24} // a rebuild
			} else {
				now = withGenerations(now, fmt.Sprint(rng.IntN(1+3*int(seed)))) // up to 150 monitor starts
			}
			states = append(states, now)
			i := rng.IntN(len(nodes))
			nodes[i] = states[len(states)-1-rng.IntN(min(len(states), 100))].GenerationToStore(nodes[i])
			for _, s := range nodes {
				require.True(t, now.Contains(s), "seed %d: %v in %v", seed, s, now)
			}
		}
	}
}
