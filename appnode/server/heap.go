package server

import (
	"context"
	"runtime/metrics"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

// This file handles the two kinds of memory that the budgets do not bound: more than one old state, and the gaps between
// entries. See "Old states and fragmentation" in PROTOCOL.md.

// These are divisors of the heap's limit.
const (
	// headroomDivisor gives the space that must remain for garbage. With less, the collector runs continuously, and the
	// runtime soon lets the heap exceed its limit.
	headroomDivisor = 16
	// gapsDivisor gives the gaps that start a repack.
	gapsDivisor = 6
	// negligibleDivisor gives an amount that is worth neither failing a reader nor another repack.
	negligibleDivisor = 64
)

const (
	// busyHeapInterval is how often a busy node samples its heap. A callback after each collection would not do, because
	// gaps can be told from reusable space only just before one.
	busyHeapInterval = 20 * time.Millisecond
	// busyAllocationRate, in bytes per second, is the rate from which a node is busy.
	busyAllocationRate = 16 << 20
)

// heapSample holds the runtime's statistics. Sizes are in bytes.
type heapSample struct {
	cycles    int64 // completed collections
	live      int64 // as of the latest collection
	unused    int64 // free space between objects
	allocated int64 // cumulative
	limit     int64
}

func sampleHeap() heapSample {
	samples := []metrics.Sample{
		{Name: "/gc/cycles/total:gc-cycles"},
		{Name: "/gc/heap/live:bytes"},
		{Name: "/memory/classes/heap/unused:bytes"},
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/gc/gomemlimit:bytes"},
	}
	metrics.Read(samples)

	value := func(i int) int64 { return int64(samples[i].Value.Uint64()) }
	return heapSample{cycles: value(0), live: value(1), unused: value(2), allocated: value(3), limit: value(4)}
}

// heapGuard keeps the heap within its limit. Its state is owned by Run.
type heapGuard struct {
	log      zerolog.Logger
	replicas *replicaManager

	releaseFromCycle int64 // first collection that reflects the latest release
	writtenAtRepack  int64
}

// Run checks the heap after each collection until ctx is done. On an idle node, it wakes together with other tasks.
func (g *heapGuard) Run(ctx context.Context) error {
	previous := sampleHeap()
	var busyUntil time.Time
	for {
		interval := peerInterval
		if time.Now().Before(busyUntil) {
			interval = busyHeapInterval
		}
		if wake.Sleep(ctx, wake.Until(interval)) != nil {
			return nil
		}

		heap := sampleHeap()
		replicas := g.replicas.Replicas()
		if heap.cycles != previous.cycles {
			g.check(heap, min(previous.unused, heap.unused), replicas)
		}

		// With a pinned state, a burst of writes could fill the heap within one idle interval.
		isPinned := slices.ContainsFunc(replicas, func(r *replica.Replica) bool { return r.ReadView().IsPinned() })
		if isPinned || float64(heap.allocated-previous.allocated) > busyAllocationRate*interval.Seconds() {
			busyUntil = time.Now().Add(peerInterval)
		}
		previous = heap
	}
}

// check acts on a collection. gaps is the space between objects that allocations had not used by then. After a burst,
// a calm node collects before it has reused all that the burst left free, which can cause one unnecessary repack.
func (g *heapGuard) check(heap heapSample, gaps int64, replicas []*replica.Replica) {
	if excess := g.excess(heap, gaps); excess > 0 {
		var states []store.OldState
		for _, r := range replicas {
			states = append(states, r.OldStates(heap.limit/negligibleDivisor)...)
		}
		g.release(heap, states, excess)
	}

	var written int64
	for _, r := range replicas {
		written += r.ReadView().WrittenBytes()
	}
	if g.needsRepack(heap, gaps, written) {
		g.log.Info().Str("gaps", protocol.FormatSize(gaps)).Msg("repacking entries")
		g.writtenAtRepack = written
		for _, r := range replicas {
			r.ReadView().Repack()
		}
	}
}

// excess returns the bytes that must be freed. It is 0 until the effect of the latest release is known.
func (g *heapGuard) excess(heap heapSample, gaps int64) int64 {
	if heap.cycles < g.releaseFromCycle {
		return 0
	}
	return max(0, heap.live+gaps-(heap.limit-heap.limit/headroomDivisor))
}

// release releases the oldest states, until they add up to excess bytes.
func (g *heapGuard) release(heap heapSample, states []store.OldState, excess int64) {
	slices.SortStableFunc(states, func(a, b store.OldState) int { return a.Since.Compare(b.Since) })

	for _, state := range states {
		if excess <= 0 {
			return
		}

		g.log.Warn().Time("reading_since", state.Since).Str("live", protocol.FormatSize(heap.live)).
			Msg("heap is nearly full, releasing the state of a slow reader")
		state.Release()
		excess -= state.Bytes

		// A collection that is already in progress still counts the state.
		g.releaseFromCycle = heap.cycles + 2
	}
}

// needsRepack reports whether to repack the maps, to which written bytes have been written in total. Gaps that a pass
// could not close must not keep an idle node repacking, so each pass needs new writes. The total falls if a map is deleted.
func (g *heapGuard) needsRepack(heap heapSample, gaps, written int64) bool {
	changed := max(written-g.writtenAtRepack, g.writtenAtRepack-written)
	return gaps > heap.limit/gapsDivisor && changed > heap.limit/negligibleDivisor
}
