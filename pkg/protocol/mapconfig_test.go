package protocol

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestUpstream_FollowsSortedInSyncSet(t *testing.T) {
	cfg := MapConfig{Primary: ReplicaIncarnation{UUID: "c"}, InSync: []UUID{"e", "c", "a", "d"}, Members: []UUID{"a", "b", "c", "d", "e"}}
	for me, want := range map[UUID]UUID{"a": "c", "d": "a", "e": "d", "b": "c", "x": "c"} {
		require.Equal(t, want, cfg.Upstream(me), "of %s", me)
	}
	cfg.Leaving = []UUID{"d"}
	require.Equal(t, UUID("c"), cfg.Upstream("d"), "a leaving standby receives from the primary")
	require.Equal(t, UUID("a"), cfg.Upstream("e"), "and no standby receives from it")
}

// Following upstreams from any standby must reach the primary without a cycle, and a standby may feed at most one other
// standby.
func TestUpstream_FormsChainToPrimary(t *testing.T) {
	for seed := range uint64(500) {
		rng := rand.New(rand.NewPCG(seed, 1))
		cfg := MapConfig{Primary: ReplicaIncarnation{UUID: UUID(fmt.Sprint(rng.IntN(9)))}}
		for i := range 9 {
			u := UUID(fmt.Sprint(i))
			cfg.Members = append(cfg.Members, u)
			if u == cfg.Primary.UUID || rng.IntN(3) > 0 {
				cfg.InSync = append(cfg.InSync, u)
			}
			if rng.IntN(6) == 0 {
				cfg.Leaving = append(cfg.Leaving, u)
			}
		}
		rng.Shuffle(len(cfg.InSync), func(i, j int) { cfg.InSync[i], cfg.InSync[j] = cfg.InSync[j], cfg.InSync[i] })
		downstreams := map[UUID]int{}
		for _, me := range cfg.Members {
			if me == cfg.Primary.UUID {
				continue
			}
			if up := cfg.Upstream(me); up != cfg.Primary.UUID {
				downstreams[up]++
				require.Equal(t, 1, downstreams[up], "seed %d: %+v", seed, cfg)
			}
			at := me
			for range len(cfg.Members) {
				at = cfg.Upstream(at)
				if at == cfg.Primary.UUID {
					break
				}
			}
			require.Equal(t, cfg.Primary.UUID, at, "seed %d: %+v", seed, cfg)
		}
	}
}

func TestMapConfig_SetMembershipAndClone(t *testing.T) {
	r := MapConfig{InSync: []UUID{"a"}, Members: []UUID{"a", "b"}, Leaving: []UUID{"c"}, Down: []UUID{"d"}}
	require.True(t, r.IsInSync("a") && r.IsMember("b") && r.IsLeaving("c") && r.IsDown("d"))
	require.False(t, r.IsInSync("b") || r.IsMember("c") || r.IsLeaving("d") || r.IsDown("a"))

	c := r.Clone()
	require.Equal(t, r, c)
	c.InSync[0], c.Members[0], c.Leaving[0], c.Down[0] = "x", "x", "x", "x"
	require.True(t, r.IsInSync("a") && r.IsMember("a") && r.IsLeaving("c") && r.IsDown("d"), "a clone shares nothing")
}
