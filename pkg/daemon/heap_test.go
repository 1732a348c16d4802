package daemon

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestHeapPercent_AllowsOnePeriodOfGarbage(t *testing.T) {
	const mib, burst = 1 << 20, 1 << 40
	tests := []struct {
		name string
		heap heapState
		want int
	}{
		{"two seconds", heapState{live: 100 * mib, rate: 5 * mib}, 10},
		{"still two seconds", heapState{live: 100 * mib, scannable: 4 * mib, rate: 5 * mib}, 10},
		{"longer with many pointers", heapState{live: 100 * mib, scannable: 10 * mib, rate: 5 * mib}, 25},

		{"idle: 4 MiB", heapState{live: 40 * mib}, 10},
		{"idle: 6 %", heapState{live: 1000 * mib}, 6},
		{"idle: 4 MiB above a tiny heap", heapState{live: mib}, 125},
		{"before the first collection", heapState{}, 100},

		{"burst: 16 MiB from nothing", heapState{rate: burst}, 400},
		{"burst: 16 MiB from a tiny heap", heapState{live: 3 * mib, rate: burst}, 400},
		{"burst: 16 MiB from a small heap", heapState{live: 6 * mib, rate: burst}, 166},
		{"burst: double from 8 MiB", heapState{live: 8 * mib, rate: burst}, 100},
		{"burst: double up to 64 MiB", heapState{live: 64 * mib, rate: burst}, 100},
		{"burst: 64 MiB", heapState{live: 100 * mib, rate: burst}, 64},
		{"burst: half of a large heap", heapState{live: 128 * mib, rate: burst}, 50},
		{"burst: half of a huge heap", heapState{live: 1 << 40, scannable: 1 << 40, rate: burst}, 50},
	}
	for _, tt := range tests {
		require.Equal(t, tt.want, heapPercent(tt.heap), tt.name)
	}
}

func TestPeakRate_RisesImmediatelyAndHalvesEveryTenSeconds(t *testing.T) {
	start := time.Now()
	r := peakRate{sampledAt: start}
	for _, step := range []struct {
		at          time.Duration
		total, want float64
	}{
		{time.Second, 100, 100},
		{2 * time.Second, 900, 800},
		{12 * time.Second, 1000, 400},
		{32 * time.Second, 1000, 100},
		{42 * time.Second, 1700, 70},
	} {
		r.sample(step.total, start.Add(step.at))
		require.InDelta(t, step.want, r.perSecond, 0.001, step.at)
	}
}

func TestPaceHeap_TracksLiveHeap(t *testing.T) {
	t.Setenv("GOGC", "")
	prev := debug.SetGCPercent(777)
	defer debug.SetGCPercent(prev)

	stop := paceHeap()
	pace := func() int {
		runtime.GC()
		s := []metrics.Sample{{Name: "/gc/gogc:percent"}} // SetGCPercent would race with the pacer
		metrics.Read(s)
		return int(s[0].Value.Uint64())
	}

	// In a burst, a large heap gets its upper bound. Without the rate, it would get the lower one.
	much := make([]byte, 2*largeHeap)
	var garbage []byte
	require.Eventually(t, func() bool {
		garbage = make([]byte, largeHeap)
		return pace() == 50
	}, 30*time.Second, time.Millisecond)
	runtime.KeepAlive(much)
	runtime.KeepAlive(garbage)

	much = nil
	require.Eventually(t, func() bool { return pace() > 50 }, 10*time.Second, time.Millisecond)
	require.Empty(t, much)

	stop()
	require.Equal(t, 777, pace())
}

func TestPaceHeap_RespectsGOGC(t *testing.T) {
	t.Setenv("GOGC", "50")
	prev := debug.SetGCPercent(50)
	defer debug.SetGCPercent(prev)
	defer paceHeap()()
	runtime.GC()
	require.Equal(t, 50, debug.SetGCPercent(50))
}
