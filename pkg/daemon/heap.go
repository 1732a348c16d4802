package daemon

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
)

// These sizes, in bytes, pace the garbage collector. By default Go collects when the heap has grown to twice the live
// heap. That default stays for live heaps between minHeap/2 and largeHeap.
const (
	// minHeap is the heap size below which no collection starts. Without it, a process with little data and much
	// traffic would collect 25 times a second. A larger value is no faster, because the processor's caches hold less
	// of a larger heap.
	minHeap = 16 << 20
	// largeHeap is the live heap above which less garbage is allowed, down to half of the live heap. A large map
	// should not need three times its size. It has few pointers, so the additional collections cost little.
	largeHeap = 64 << 20
	// runtimeMinHeap is the runtime's own minimum with GOGC=100. The runtime scales it with GOGC.
	runtimeMinHeap = 4 << 20
)

// paceHeap adapts GOGC to the live heap until stop is called. It does nothing if the environment sets GOGC.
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
	mu      sync.Mutex // guards the fields below, and the calls of debug.SetGCPercent
	percent int
	stopped bool
}

// gcSentinel is an object that is garbage from the start, so its cleanup runs after the next collection. The pointer
// keeps it out of the allocator for tiny objects, which frees several objects only together.
type gcSentinel struct{ _ *byte }

// adjust sets GOGC for the present live heap, and arranges to be called again after the next collection.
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
		return minHeap // The runtime has no such metric. This value selects the default GOGC.
	}
	return s[0].Value.Uint64()
}

// heapPercent returns the GOGC value for the size of the live heap.
func heapPercent(live uint64) int {
	switch {
	case live >= largeHeap:
		return max(50, int(100*largeHeap/live))
	case live >= minHeap/2:
		return 100
	}
	// Aim at a heap of minHeap. The first term keeps the runtime's own minimum from growing beyond that.
	return min(100*minHeap/runtimeMinHeap, int(100*(minHeap-live)/max(live, 1)))
}
