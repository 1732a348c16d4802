package replica

import (
	"strings"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
)

// writeOldKey writes the key "old" and compacts it out of the history, so that a repack moves it.
func writeOldKey(t *testing.T, a *member) {
	t.Helper()
	a.write("old", "value")
	a.write("recent", "value")
	compact := &kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: a.state().Revision()}}}
	require.NoError(t, a.send(t.Context(), compact).err)
}

func TestDefragment_FinishesOnIdleMap(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		writeOldKey(t, a)
		f.requireSameState(a, b)

		for _, m := range []*member{a, b} {
			address := func() *byte { return unsafe.StringData(m.appliedValue("old")) }
			original, seq := address(), m.seq()

			m.state().Repack()
			time.Sleep(2 * snapshotCheckInterval)
			moved, state := address(), m.state()
			require.NotSame(t, original, moved)
			require.Equal(t, seq, m.seq())

			time.Sleep(5 * snapshotCheckInterval)
			require.Same(t, state, m.state(), "the pass must stop")

			a.write("next", m.name)
			f.requireSameState(a, b)
			require.Same(t, moved, address(), "writes must continue from the repacked state")
		}
	})
}

// A step that is left to Map.ReadView runs under the core lock, and shows only in the state after that view.
func TestDefragment_StandbyRepacksWithoutCoreLock(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		writeOldKey(t, a)
		f.requireSameState(a, b)
		original := unsafe.StringData(b.appliedValue("old"))

		// The record is large enough to pay for a step, and small enough for lockedApplyBudget.
		b.state().Repack()
		done := a.sendAsync(put("large", strings.Repeat("v", 40<<10)))

		var old *kv.Entry
		require.True(t, b.replica.published.await(t.Context(), time.Second, func(v *store.ReadView) bool {
			old, _ = v.Get("old")
			_, isApplied := v.Get("large")
			return isApplied
		}))
		require.NoError(t, (<-done).err)
		require.NotSame(t, original, unsafe.StringData(old.Value))
	})
}

func TestTransfer_YieldsMemoryOnlyIfOvertaken(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		startSlowTransfer(f, a, b)
		size := estimateSnapshotSize(a.state())
		f.net.CutBoth("a", "b")

		a.fill("fill-0", int(size*3/4))
		require.Empty(t, a.replica.OldStates(0))

		a.fill("fill-0", int(size/2))
		require.Empty(t, a.replica.OldStates(size+1))
		states := a.replica.OldStates(size)
		require.Len(t, states, 1)
		require.True(t, a.state().IsPinned())

		states[0].Release()
		time.Sleep(2 * snapshotCheckInterval)
		require.False(t, a.state().IsPinned(), "the sender must not wait for its stall timeout")
		require.Empty(t, a.replica.OldStates(0))

		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}
