package store

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// The condition never holds after a change. Without one, it holds unless tombstones have been discarded.
func TestUnchangedSince_MatchesModel(t *testing.T) {
	for seed := range uint64(20) {
		r, m := rand.New(rand.NewPCG(seed, 0)), NewMap()
		keepsTombstones := seed%2 == 0
		if keepsTombstones {
			m.LimitTombstoneBytes(MaxTombstoneBytes)
		}
		key := func() string { return fmt.Sprint("k", r.IntN(8)) }

		changedAt := map[string]kv.Revision{}
		for range 150 {
			before := m.Revision()
			switch op := []kv.Op{put(key(), ""), del(key()), del(key())}[r.IntN(3)]; {
			case r.IntN(15) == 0 && m.history.from < before:
				write(t, m, kv.Op{Kind: kv.OpCompact, At: before, Auto: true})
			default:
				if write(t, m, op); m.Revision() > before {
					changedAt[op.Key] = m.Revision()
				}
			}

			var conditions []kv.Cond
			for range 1 + r.IntN(3) {
				first, since := key(), m.Revision()-kv.Revision(r.Uint64N(min(6, uint64(m.Revision()))))
				conditions = append(conditions, kv.UnchangedSince(first, []string{"", first + "z", "k9"}[r.IntN(3)], since))
			}
			want := !slices.ContainsFunc(conditions, func(c kv.Cond) bool {
				for key, at := range changedAt {
					if kv.Covers(c.Key, c.End, key) && uint64(at) > c.Numbers[0] {
						return true
					}
				}
				return false
			})

			out, err := m.ReadView().Read(&kv.Txn{If: conditions})
			require.NoError(t, err)
			if keepsTombstones || !want {
				require.Equal(t, want, out.Succeeded, "seed %d: %+v", seed, conditions)
			}
		}
	}
}

func TestUnchangedSince_FailsBeyondSearchLimit(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", ""), put("b", ""), put("c", ""))
	conditions := []kv.Cond{kv.UnchangedSince("watched", "", kv.Empty)}

	for left, fails := range map[int]bool{4: false, 3: false, 2: true} {
		r := resolver{state: &m.state, meter: new(Meter), searchedChanges: maxSearchedChanges - left}
		require.Equal(t, fails, r.findsDeletion(conditions), "%d changes left", left)
	}
}
