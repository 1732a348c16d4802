package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/store"
)

func TestHeapGuard_ReleasesOnlyOldestStates(t *testing.T) {
	for gaps, want := range map[int64][]int64{99: nil, 100: nil, 101: {1}, 150: {1}, 151: {1, 2}, 900: {1, 2, 3}} {
		var released []int64
		var states []store.OldState
		for _, start := range []int64{3, 1, 2} {
			states = append(states, store.OldState{Since: time.Unix(start, 0), Bytes: 50, Release: func() { released = append(released, start) }})
		}

		var g heapGuard
		heap := heapSample{live: 1400, limit: 1600}
		g.release(heap, states, g.excess(heap, gaps))
		require.Equal(t, want, released, "gaps of %d", gaps)
	}
}

func TestHeapGuard_AwaitsEffectOfRelease(t *testing.T) {
	var g heapGuard
	heap := heapSample{cycles: 7, live: 1600, limit: 1600}
	g.release(heap, []store.OldState{{Release: func() {}}}, 1)

	heap.cycles++
	require.Zero(t, g.excess(heap, 0))
	heap.cycles++
	require.EqualValues(t, 100, g.excess(heap, 0))
}

func TestHeapGuard_RepacksOnlyAfterWrites(t *testing.T) {
	g := heapGuard{writtenAtRepack: 1000}
	heap := heapSample{limit: 6000}

	require.False(t, g.needsRepack(heap, 1000, 2000))
	require.True(t, g.needsRepack(heap, 1001, 2000))
	require.False(t, g.needsRepack(heap, 1001, 1000), "the node is idle")
	require.True(t, g.needsRepack(heap, 1001, 0), "a map was deleted")
}

// sampleHeap panics if the runtime no longer has one of its metrics.
func TestSampleHeap_ReadsRuntimeMetrics(t *testing.T) {
	require.Positive(t, sampleHeap().allocated)
}
