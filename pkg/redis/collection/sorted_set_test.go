package collection

import (
	"crypto/sha256"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv/redisformat"
)

func TestLargeMember_DeterminesVersion(t *testing.T) {
	for size, version := range map[int]byte{MaxElement - 1: 1, MaxElement: 1, MaxElement + 1: 3} {
		s := newStore(t, DefaultGeometry)
		z := SortedSet{s.open(New(TypeSortedSet))}

		// The second commit writes no overflow page.
		members := []Member{{patterned(size), 1}, {"small", 2}}
		for _, m := range members {
			require.True(t, z.Set(m))
			z = SortedSet{s.commit(z.Collection)}
			require.Equal(t, version, s.values[testKey][versionOffset], size)
		}
		require.True(t, slices.Equal(members, slices.Collect(z.Range(z.Whole()))), size)

		z.Remove(Span{To: 1})
		require.LessOrEqual(t, len(s.commit(z.Collection).Refs()), 1)
		require.EqualValues(t, redisformat.Version, s.values[testKey][versionOffset])
	}
}

func TestLargeMember_HasFrozenKey(t *testing.T) {
	name := patterned(MaxElement + 1)
	sum := sha256.Sum256([]byte(name))
	require.Equal(t, bigEndian(signBit)+name[:1024]+string(sum[:]), Member{Name: name}.key())
}

// Small and large members have the same score and the same first KiB.
func TestLargeMember_StaysDistinctInTie(t *testing.T) {
	s := newStore(t, TinyGeometry)
	z := SortedSet{s.open(New(TypeSortedSet))}
	for i := range 4 {
		z.Set(Member{Name: patterned(MaxElement) + strconv.Itoa(i)})
		z.Set(Member{Name: patterned(orderedBytes - 1 + i)})
	}
	z = SortedSet{s.commit(z.Collection)}

	members := slices.Collect(z.Range(z.Whole()))
	require.Len(t, members, 8)
	for rank, m := range members {
		require.Equal(t, rank, z.Rank(m))
		require.Equal(t, rank, z.CountBeforeName(m.Name, false))
		require.Equal(t, rank+1, z.CountBeforeName(m.Name, true))
	}

	var ranks []int
	for cursor := uint64(0); cursor != 0 || ranks == nil; {
		var step []Member
		step, cursor = z.Scan(cursor, 100)
		for i, m := range step {
			require.True(t, i == len(step)-1 || !isLargeName(m.Name), "a large member must end its step")
			ranks = append(ranks, slices.Index(members, m))
		}
	}
	require.ElementsMatch(t, []int{0, 1, 2, 3, 4, 5, 6, 7}, ranks)
}

func TestLargeMember_HasPreview(t *testing.T) {
	s, name := newStore(t, DefaultGeometry), patterned(2<<20)
	p, bytesRead := s.preview(s.filled(TypeSortedSet, 1, name))
	require.Equal(t, Excerpt{Text: name[:maxCellBytes], Size: len(name) + 1, Truncated: true}, p.Rows[0][1])
	require.Less(t, bytesRead, 2*partBytes)
}
