package replica

import (
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

func TestDefragment_FinishesOnIdleMap(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("old", "value")
		a.write("recent", "value")
		compact := &kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: a.state().Revision()}}}
		require.NoError(t, a.send(t.Context(), compact).err)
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
