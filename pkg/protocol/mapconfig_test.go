package protocol

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestUpstream_FollowsSortedInSyncSet(t *testing.T) {
	rec := MapConfig{Primary: ReplicaIncarnation{UUID: "c"}, InSync: []UUID{"e", "c", "a", "d"}, Members: []UUID{"a", "b", "c", "d", "e"}}
	for me, want := range map[UUID]UUID{"a": "c", "d": "a", "e": "d", "b": "c", "x": "c"} {
		require.Equal(t, want, rec.Upstream(me), "of %s", me)
	}
	rec.Leaving = []UUID{"d"}
	require.Equal(t, UUID("c"), rec.Upstream("d"), "a leaving standby receives from the primary")
	require.Equal(t, UUID("a"), rec.Upstream("e"), "and no standby receives from it")
}

// Following upstreams from any standby must reach the primary without a cycle, and a standby may feed at most one other
// standby.
func TestUpstream_FormsChainToPrimary(t *testing.T) {
	for seed := range uint64(500) {
		rng := rand.New(rand.NewPCG(seed, 1))
		rec := MapConfig{Primary: ReplicaIncarnation{UUID: UUID(fmt.Sprint(rng.IntN(9)))}}
		for i := range 9 {
			u := UUID(fmt.Sprint(i))
			rec.Members = append(rec.Members, u)
			if u == rec.Primary.UUID || rng.IntN(3) > 0 {
				rec.InSync = append(rec.InSync, u)
			}
			if rng.IntN(6) == 0 {
				rec.Leaving = append(rec.Leaving, u)
			}
		}
		rng.Shuffle(len(rec.InSync), func(i, j int) { rec.InSync[i], rec.InSync[j] = rec.InSync[j], rec.InSync[i] })
		behind := map[UUID]int{}
		for _, me := range rec.Members {
			if me == rec.Primary.UUID {
				continue
			}
			if up := rec.Upstream(me); up != rec.Primary.UUID {
				behind[up]++
				require.Equal(t, 1, behind[up], "seed %d: %+v", seed, rec)
			}
			at := me
			for range len(rec.Members) {
				at = rec.Upstream(at)
				if at == rec.Primary.UUID {
					break
				}
			}
			require.Equal(t, rec.Primary.UUID, at, "seed %d: %+v", seed, rec)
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
