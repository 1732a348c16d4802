package daemon

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestHeapPercent(t *testing.T) {
	for live, want := range map[uint64]int{
		0: 400, 1: 400, 1 << 20: 400, 3 << 20: 400, 4 << 20: 300, 6 << 20: 166, 8 << 20: 100, 32 << 20: 100, 64 << 20: 100,
		100 << 20: 64, 128 << 20: 50, 1 << 40: 50,
	} {
		require.Equal(t, want, heapPercent(live), "live heap of %d bytes", live)
	}
}

// GOGC tracks the live heap as it grows and shrinks.
func TestPaceHeap_TracksLiveHeap(t *testing.T) {
	t.Setenv("GOGC", "")
	prev := debug.SetGCPercent(77)
	defer debug.SetGCPercent(prev)
	stop := paceHeap()
	pace := func() int {
		runtime.GC()
		s := []metrics.Sample{{Name: "/gc/gogc:percent"}} // SetGCPercent would race with the pacer
		metrics.Read(s)
		return int(s[0].Value.Uint64())
	}
	small := heapPercent(liveHeap())
	require.Greater(t, small, 100, "the test itself holds %d bytes", liveHeap())
	require.Eventually(t, func() bool { return pace() > 100 }, 10*time.Second, time.Millisecond)
	much := make([]byte, 2*largeHeap)
	require.Eventually(t, func() bool { return pace() == 50 }, 10*time.Second, time.Millisecond)
	runtime.KeepAlive(much)
	much = nil
	require.Eventually(t, func() bool { return pace() > 100 }, 10*time.Second, time.Millisecond)
	require.Empty(t, much)
	stop()
	require.Equal(t, 77, pace())
}

func TestPaceHeap_RespectsGOGC(t *testing.T) {
	t.Setenv("GOGC", "50")
	prev := debug.SetGCPercent(50)
	defer debug.SetGCPercent(prev)
	defer paceHeap()()
	runtime.GC()
	require.Equal(t, 50, debug.SetGCPercent(50))
}
