package registry_test

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// Each monitor cuts the log into batches of its own. All must get the same registry.
func TestABatchEqualsItsCommandsOneByOne(t *testing.T) {
	for seed := range uint64(6) {
		g := &generator{rng: rand.New(rand.NewPCG(seed, 1))}
		found := &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}
		reg, _ := registry.Registry{}.Apply(registry.Command{At: wall, Found: found})
		for range 20 {
			reg.History = slices.Grow(reg.History, 100) // an append without a copy would use this room
			room := reg.History[len(reg.History):cap(reg.History)]
			before, single := toJSON(t, reg), reg
			var commands []registry.Command
			var want []any
			for range 1 + g.rng.IntN(20) {
				c := g.next(single)
				if g.rng.IntN(8) == 0 {
					// It changes the default map, and is then refused.
					c = registry.Command{EndRestore: &registry.EndRestore{Maps: []protocol.MapID{protocol.DefaultMap, 7}}}
				}
				next, err := single.Apply(c)
				single, commands, want = next, append(commands, c), append(want, err)
			}
			batch, refusals := reg.ApplyAll(commands...)
			for i, err := range refusals {
				require.Equal(t, want[i], err)
			}
			require.Equal(t, single, batch)
			require.Equal(t, before, toJSON(t, reg), "the older registry has changed")
			require.Zero(t, room[0], "the older registry's history was written to")
			reg = batch
		}
	}
}

// Primaries repeat their proposals while the monitor is busy. A copy of all maps for each kept it busy.
func TestRefusedCommandsShareOneCopyOfTheMaps(t *testing.T) {
	const count = 100
	reg := registry.Registry{Cluster: "c-1", Maps: map[protocol.MapID]protocol.MapConfig{}}
	for id := range protocol.MapID(count) {
		reg.Maps[id] = protocol.MapConfig{Map: id, Version: 2}
	}
	stale := slices.Repeat([]registry.Command{{At: wall, ChangeInSync: &protocol.ChangeInSync{Version: 1}}}, count)
	allocations := testing.AllocsPerRun(1, func() {
		_, refusals := reg.ApplyAll(stale...)
		require.Error(t, refusals[count-1])
	})
	require.Less(t, allocations, float64(count*count/2))
}
