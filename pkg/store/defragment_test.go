package store

import (
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// weakEntries returns weak pointers to the entries from key on.
func weakEntries(tree *entries, key string) (all []weak.Pointer[packed]) {
	ascend(tree, key, kv.NoEnd, func(p *packed) bool {
		all = append(all, weak.Make(p))
		return true
	})
	return all
}

// countRetained returns how many of the entries survive a collection while owner is alive.
func countRetained(pointers []weak.Pointer[packed], owner any) (n int) {
	runtime.GC()
	for _, p := range pointers {
		if p.Value() != nil {
			n++
		}
	}
	runtime.KeepAlive(owner)
	return n
}

// dropHistory compacts all changes so far.
func dropHistory(t *testing.T, m *Map) {
	t.Helper()
	write(t, m, put("-", ""))
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Revision()})
}

func finishDefragmenting(t *testing.T, m *Map) {
	t.Helper()
	for steps := 0; m.ReadView().NeedsDefragmenting(); steps++ {
		require.Less(t, steps, 100, "the passes must end")
		m.Defragment()
	}
}

// If this fails, the library has been fixed, and [Map.unshare] can be deleted.
func TestBTree_RetainsReplacedItems(t *testing.T) {
	tree := newEntries()
	set := func(from int) {
		for i := from; i < 2*degree; i++ {
			tree.Set(packedKey(fmt.Sprintf("%040d", i)))
		}
	}

	set(0)
	replaced := weakEntries(tree, fmt.Sprintf("%040d", degree))
	tree = tree.Copy()
	set(degree)
	require.NotZero(t, countRetained(replaced, tree))
}

// The keys are in a cache and have deadlines, so three trees point to each. The upper part of them is overwritten.
func TestMap_FreesOverwrittenEntries(t *testing.T) {
	const keys, kept = 2400, 1152
	key := func(i int) string { return fmt.Sprintf("%skey/%06d", db1, i) }

	for _, isIdle := range []bool{false, true} {
		p := newClockedPair(t)
		p.write(declare(1, 1<<30))
		p.fill(db1+"key/", keys, time.Hour)
		p.primary = reload(t, p.primary)
		p.primary.ReadView()

		replaced := weakEntries(p.primary.tree, key(kept))
		for i := kept; i < keys; i++ {
			p.write(putFor(key(i), time.Hour))
			if !isIdle {
				p.primary.ReadView()
			}
		}
		dropHistory(t, p.primary)

		if isIdle {
			require.Greater(t, countRetained(replaced, p), keys/10)
			p.primary.Defragment()
			require.False(t, p.primary.NeedsDefragmenting())
		}
		require.Zero(t, countRetained(replaced, p), "idle: %t", isIdle)
	}
}

func newRepackedMap(t *testing.T) (m *Map, originals []weak.Pointer[packed]) {
	t.Helper()
	p := newClockedPair(t)
	p.write(declare(1, 1<<30))
	p.fill(db1+"key/", 3000, time.Hour)

	p.primary.ReadView().Repack()
	return p.primary, weakEntries(p.primary.tree, db1)
}

func TestRepack_MovesEntriesWithoutChangingState(t *testing.T) {
	m, originals := newRepackedMap(t)
	dropHistory(t, m)
	before, written := encode(t, m.ReadView()), m.WrittenBytes()

	finishDefragmenting(t, m)
	require.Zero(t, countRetained(originals, m))
	require.Equal(t, before, encode(t, m.ReadView()))
	require.Equal(t, written, m.WrittenBytes())
}

func TestRepack_AdvancesWithWrites(t *testing.T) {
	m, originals := newRepackedMap(t)
	dropHistory(t, m)

	for range 3 {
		write(t, m, put("-", strings.Repeat("x", stepInterval)))
		m.ReadView()
	}
	require.Zero(t, countRetained(originals, m))
}

func TestRepack_SkipsEntriesInHistory(t *testing.T) {
	m, originals := newRepackedMap(t)
	finishDefragmenting(t, m)
	require.Same(t, originals[0].Value(), weakEntries(m.tree, db1)[0].Value())
	runtime.KeepAlive(m)
}

// writerFunc calls a function for each write.
type writerFunc func()

func (f writerFunc) Write(b []byte) (int, error) {
	f()
	return len(b), nil
}

func TestRepack_PausesWhileStateIsInUse(t *testing.T) {
	m, _ := newRepackedMap(t)
	require.NoError(t, m.ReadView().EncodeTo(writerFunc(func() { require.False(t, m.NeedsRepacking()) })))
	require.True(t, m.NeedsRepacking())

	readFirstPage(t, m.ReadView())
	require.False(t, m.NeedsRepacking())
	m.ReadView().OldStates(0)[0].Release()
	require.True(t, m.NeedsRepacking())
}

// A finished read's state stays cached for a while, so a client that keeps listing a range always leaves one.
func TestRepack_ResumesAfterLastPage(t *testing.T) {
	m, originals := newRepackedMap(t)
	dropHistory(t, m)

	listing, err := m.ReadView().Range(&kv.RangeRequest{Key: db1, End: kv.PrefixEnd(db1)})
	require.NoError(t, err)
	require.False(t, m.NeedsRepacking())
	read(t, listing)
	require.True(t, m.NeedsRepacking())

	finishDefragmenting(t, m)
	states := m.ReadView().OldStates(m.Bytes() / 2)
	require.Len(t, states, 1, "the cached state retains the originals")
	states[0].Release()
	require.Zero(t, countRetained(originals, m))
}

func TestOldStates_ReleaseAffectsOneReader(t *testing.T) {
	m := NewMap()
	older := readFirstPage(t, rewrite(t, m))
	require.Empty(t, m.ReadView().OldStates(1), "the current state costs nothing")

	write(t, m, put("k00", strings.Repeat("w", 1<<20)))
	newer := readFirstPage(t, m.ReadView())
	rewrite(t, m)
	dropHistory(t, m)

	v := m.ReadView()
	states := v.OldStates(1)
	require.Len(t, states, 2)
	require.InEpsilon(t, 1<<20, states[0].Bytes, 0.01, "the newer state retains the rest")
	require.InEpsilon(t, 20<<20, states[1].Bytes, 0.01)

	inProgress := v.sources.acquire(older)
	states[0].Release()
	v.sources.put(inProgress, older.Key, older.End)

	_, err := v.Range(older)
	require.Equal(t, problem.Compacted, problem.CodeOf(err))
	_, err = v.Range(newer)
	require.NoError(t, err)
}

func TestDeleteRange_SharesTombstone(t *testing.T) {
	p := newClockedPair(t)
	p.fill("k", 2*partChanges, time.Hour)
	p.write(put("small", "revision"))
	p.write(allKeys(kv.OpDelete))

	for _, m := range []*Map{p.primary, p.standby, reload(t, p.primary)} {
		uses := map[*packed]int{}
		m.history.descend(m.revision-1, func(c change) bool {
			uses[c.after]++
			return true
		})
		require.Len(t, uses, 1)
		require.Len(t, changedAfter(m, m.revision-2), 2*partChanges+2)
	}
}
