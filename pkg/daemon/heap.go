package daemon

import (
	"math"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"time"
)

// This file paces the garbage collector. By default, Go lets the garbage grow to the size of the live heap. We instead allow
// a process as much garbage as it allocates in one period, within bounds. More would save next to no CPU time, and for a
// small application, it would be much of the process's memory.
//
// For example, a node with a live heap of 100 MiB, of which 10 MiB contain pointers, has a period of 5 s. If it allocates
// 2 MiB a second, it gets 10 MiB. In a burst of 100 MiB a second, it gets the upper bound, which is 64 MiB.
const (
	// A period lasts minPeriod, or a second for each scannedPerSecond bytes that a collection must scan if that is longer.
	// Collections thus take a small share of a core, however many pointers the heap has.
	minPeriod        = 2 * time.Second
	scannedPerSecond = 2 << 20
	// rateHalfLife is how fast a burst of allocations is forgotten.
	rateHalfLife = 10 * time.Second

	// The lower bounds leave space for the start of a burst, until two or three collections have measured its rate.
	minGarbage        = 4 << 20
	minGarbagePercent = 6

	// The upper bound is the live heap, with two exceptions. A small heap may grow to busyHeap, or a busy process with little
	// data would collect 25 times per second. A larger value is no faster, because less of it fits in the CPU caches.
	busyHeap = 16 << 20
	// Above largeHeap, the bound stays there until that is half the live heap, so that a large map does not need three times
	// its size. Such a map has few pointers, so the extra collections are cheap.
	largeHeap = 64 << 20

	// runtimeMinHeap is the runtime's minimum heap at GOGC=100. It scales with GOGC.
	runtimeMinHeap = 4 << 20
)

// heapState holds the inputs of [heapPercent], in bytes.
type heapState struct {
	live      float64
	scannable float64 // objects that contain pointers, including those allocated since the latest collection
	rate      float64 // the recent peak of allocations per second
}

// heapPercent returns the value of GOGC that allows the right amount of garbage.
func heapPercent(h heapState) int {
	live := max(h.live, 1)
	period := max(minPeriod.Seconds(), h.scannable/scannedPerSecond)
	upper := max(busyHeap-live, min(live, largeHeap), live/2)
	garbage := min(max(h.rate*period, minGarbage), upper)

	// A small heap would get more than that from the runtime's own minimum.
	percent := min(100*garbage/live, 100*(live+garbage)/runtimeMinHeap)
	return max(int(percent), minGarbagePercent)
}

// peakRate tracks the recent peak of a counter's increase per second.
type peakRate struct {
	perSecond float64
	total     float64
	sampledAt time.Time
}

func (r *peakRate) sample(total float64, now time.Time) {
	elapsed := max(now.Sub(r.sampledAt), time.Millisecond).Seconds()
	decayed := r.perSecond * math.Exp2(-elapsed/rateHalfLife.Seconds())

	r.perSecond = max((total-r.total)/elapsed, decayed)
	r.total = total
	r.sampledAt = now
}

// paceHeap adapts GOGC after each collection until stop is called. It is a no-op if GOGC is set in the environment.
func paceHeap() (stop func()) {
	if os.Getenv("GOGC") != "" {
		return func() {}
	}

	previous := debug.SetGCPercent(100)
	p := &heapPacer{percent: 100, allocations: peakRate{total: readBytes(allocatedMetric), sampledAt: time.Now()}}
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
	mu          sync.Mutex // guards the fields below and calls to debug.SetGCPercent
	percent     int
	allocations peakRate
	stopped     bool
}

// gcSentinel is unreachable from the start, so its cleanup runs after the next collection. The pointer keeps it out of
// the tiny allocator, which frees objects only in batches.
type gcSentinel struct{ _ *byte }

// adjust sets GOGC for the current heap and schedules itself to run after the next collection.
func (p *heapPacer) adjust() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped {
		return
	}

	p.allocations.sample(readBytes(allocatedMetric), time.Now())
	state := heapState{live: readBytes(liveMetric), scannable: readBytes(scannableMetric), rate: p.allocations.perSecond}
	if next := heapPercent(state); next != p.percent {
		p.percent = next
		debug.SetGCPercent(next)
	}
	runtime.AddCleanup(&gcSentinel{}, (*heapPacer).adjust, p)
}

// These metrics of the runtime exist since Go 1.21, and a test checks that they still do.
const (
	allocatedMetric = "/gc/heap/allocs:bytes"
	liveMetric      = "/gc/heap/live:bytes"
	scannableMetric = "/gc/scan/heap:bytes"
)

func readBytes(metric string) float64 {
	samples := []metrics.Sample{{Name: metric}}
	metrics.Read(samples)
	return float64(samples[0].Value.Uint64())
}
