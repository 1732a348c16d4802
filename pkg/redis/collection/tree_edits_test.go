package collection

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// requireValidTrees checks that the nodes in memory have the right summaries, which edits only adjust, and are not too large.
func requireValidTrees(t *testing.T, c *Collection) {
	for _, tree := range c.trees() {
		for links := []link{tree.root}; len(links) > 0; links = links[1:] {
			l := &links[0]
			if l.node == nil {
				continue
			}
			if l.summary != l.node.summarize() || tree.isOversized(l) {
				require.FailNow(t, "invalid node", "%+v: %+v", l.summary, l.node)
			}
			links = append(links, l.node.children...)
		}
	}
}

// distinctNames returns names in a random order, some with a long common prefix.
func distinctNames(random *rand.Rand, count int) (names []string) {
	for _, n := range random.Perm(count) {
		names = append(names, randomName(random)+fmt.Sprint("-", n))
	}
	return names
}

func TestFill_EqualsSingleInsertions(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	for _, g := range []Geometry{TinyGeometry, DefaultGeometry} {
		for _, count := range []int{1, 2, 4, 5, 17, 64, 65, 129, 700} {
			names := distinctNames(random, count)
			members := make([]Member, count)
			for i, name := range names {
				members[i] = Member{name, float64(random.IntN(7)-3) / 2}
			}

			s := newStore(t, g)
			wantSet, wantSorted := Hash{s.open(New(TypeSet))}, SortedSet{s.open(New(TypeSortedSet))}
			for _, m := range members {
				wantSet.Set(m.Name, "")
				wantSorted.Set(m)
			}

			set := Hash{s.open(New(TypeSet))}
			set.Fill(names)
			requireValidTrees(t, set.Collection)
			set = Hash{s.commit(set.Collection)}
			require.Equal(t, slices.Collect(wantSet.Range(wantSet.Whole())), slices.Collect(set.Range(set.Whole())))
			require.Equal(t, wantSet.additions, set.additions)

			s = newStore(t, g)
			z := SortedSet{s.open(New(TypeSortedSet))}
			require.True(t, z.Fill(members))
			requireValidTrees(t, z.Collection)
			z = SortedSet{s.commit(z.Collection)}
			require.Equal(t, slices.Collect(wantSorted.Range(wantSorted.Whole())), slices.Collect(z.Range(z.Whole())))
			require.Equal(t, scanAll(wantSorted.Scan), scanAll(z.Scan))

			for _, m := range members {
				require.True(t, set.Has(m.Name) && z.Delete(m.Name), m.Name)
			}
			require.Zero(t, z.Len())
		}
	}
}

func TestFill_BuildsFullPagesInFewSteps(t *testing.T) {
	const count = 64 * 64
	for length, perLeaf := range map[int]int{8: 64, 85: 41} {
		names := make([]string, count)
		for i := range names {
			names[i] = fmt.Sprintf("%0*d", length, i)
		}

		s := newStore(t, DefaultGeometry)
		set := Hash{s.open(New(TypeSet))}
		set.Fill(names)
		require.Less(t, s.steps/count, 2*nodeSteps, "a search for each member would take more")

		leaves := slices.DeleteFunc(set.Encode(testKey, s.geometry, 1).Pages, func(page string) bool { return page[1] != 0 })
		require.Len(t, leaves, (count+perLeaf-1)/perLeaf)
	}
}

func TestLargeMember_FillsLikeSet(t *testing.T) {
	large := patterned(MaxElement + 1)
	s := newStore(t, DefaultGeometry)
	require.False(t, SortedSet{s.open(New(TypeSortedSet))}.Fill([]Member{{Name: large}, {Name: "a"}, {Name: sortName(large)}}))

	members := []Member{{"a", 0}, {large, 1}, {"b", 2}}
	z := SortedSet{s.open(New(TypeSortedSet))}
	require.True(t, z.Fill(members))
	z = SortedSet{s.commit(z.Collection)}
	require.True(t, slices.Equal(members, slices.Collect(z.Range(z.Whole()))))
	require.True(t, z.Delete(large))
}

// An append splits the last leaf many times.
func TestSplit_KeepsOrigin(t *testing.T) {
	s := newStore(t, DefaultGeometry)
	h := Hash{s.open(New(TypeHash))}
	h.Fill(distinctNames(rand.New(rand.NewPCG(1, 0)), 1000))

	c := s.commit(h.Collection)
	c.main.insert(target{rank: c.Len()}, slices.Repeat([]entry{{key: strings.Repeat("\xff", 9)}}, 200)...)
	change := c.Encode(testKey, s.geometry, 1)

	require.Len(t, change.Dropped, 1)
	require.Greater(t, len(change.Pages), 3)
	for i := range change.Pages {
		require.Equal(t, change.Dropped[0], change.Origins[i])
	}
}
