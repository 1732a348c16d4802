package daemon

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
)

// Garbage collector pacing thresholds, in bytes. By default, Go collects when the heap reaches twice the live heap.
// That default applies to live heaps between minHeap/2 and largeHeap.
const (
	// minHeap is the heap size below which no collection starts. Without it, a busy process with little data would
	// collect 25 times per second. A larger value is no faster, because less of the heap fits in the CPU caches.
	minHeap = 16 << 20
	// largeHeap is the live heap size above which the garbage allowance shrinks, down to half the live heap, so that a
	// large map does not need three times its size. Such a map has few pointers, so the extra collections are cheap.
	largeHeap = 64 << 20
	// runtimeMinHeap is the runtime's minimum heap at GOGC=100. It scales with GOGC.
	runtimeMinHeap = 4 << 20
)

// paceHeap adapts GOGC to the live heap until stop is called. It is a no-op if GOGC is set in the environment.
func paceHeap() (stop func()) {
	if os.Getenv("GOGC") != "" {
		return func() {}
	}
	previous := debug.SetGCPercent(100)
	p := &heapPacer{percent: 100}
	p.adjust()
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.stopped = true
		debug.SetGCPercent(previous)
	}
}

// heapPacer adjusts GOGC after each collection.
type heapPacer struct {
	mu      sync.Mutex // guards the fields below and calls to debug.SetGCPercent
	percent int
	stopped bool
}

// gcSentinel is unreachable from the start, so its cleanup runs after the next collection. The pointer keeps it out of
// the tiny allocator, which frees objects only in batches.
type gcSentinel struct{ _ *byte }

// adjust sets GOGC for the current live heap and schedules itself to run after the next collection.
func (p *heapPacer) adjust() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped {
		return
	}
	if next := heapPercent(liveHeap()); next != p.percent {
		p.percent = next
		debug.SetGCPercent(next)
	}
	runtime.AddCleanup(&gcSentinel{}, (*heapPacer).adjust, p)
}

func liveHeap() uint64 {
	s := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(s)
	if s[0].Value.Kind() != metrics.KindUint64 {
		return minHeap // The metric is unsupported; this value selects the default GOGC.
	}
	return s[0].Value.Uint64()
}

// heapPercent returns the GOGC value for a live heap size.
func heapPercent(live uint64) int {
	switch {
	case live >= largeHeap:
		return max(50, int(100*largeHeap/live))
	case live >= minHeap/2:
		return 100
	}
	// Target a heap of minHeap. The first term keeps the runtime's own minimum from exceeding it.
	return min(100*minHeap/runtimeMinHeap, int(100*(minHeap-live)/max(live, 1)))
}
