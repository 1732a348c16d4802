package replica

import (
	"math"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file decides when a primary reports that its map is full. The map's size alone cannot tell, because a large write
// is rejected well below the limit. Nor does a successful write prove a recovery: while keys expire from a full map, a
// few writes succeed and most fail. Nor does freed memory, because a proxy discards the pages of each large write that is
// rejected.

const (
	// A series of rejections is reported afterward for as long as it has lasted, within these bounds. One oversized
	// write thus does not outlast the delay of an alert, whereas an application that keeps failing does.
	minRejectionReport = 15 * time.Second
	maxRejectionReport = time.Minute
)

// memoryLimit is a limit on a map's growth.
type memoryLimit struct {
	node  protocol.UUID // the member whose budget it is; empty for the map's own limit
	bytes int64
	free  int64 // may be negative
}

// tightestLimit returns the limit that leaves the map the fewest free bytes.
func (a *memoryAccount) tightestLimit() memoryLimit {
	a.table.mu.Lock()
	defer a.table.mu.Unlock()

	tightest := memoryLimit{free: math.MaxInt64}
	maxBytes, _ := a.ownLimit()
	if view := a.latestView(); view != nil && maxBytes > 0 {
		tightest = memoryLimit{bytes: maxBytes, free: maxBytes - view.Bytes()}
	}

	for _, h := range a.hosts {
		total := h.total()
		free := h.limits.Maps - total.Maps - total.surcharge(h.limits) - total.sub(a.used).deletedBytes(h.limits)
		if h.constrainsWrites && h.limits.Maps > 0 && free < tightest.free {
			tightest = memoryLimit{node: h.uuid, bytes: h.limits.Maps, free: free}
		}
	}
	return tightest
}

// memoryRejections is an immutable summary of a series of writes that were rejected for lack of memory.
type memoryRejections struct {
	first, last time.Time
	report      protocol.MemoryFull
}

// isMemoryRejection reports whether w was rejected for lack of memory. A restore does not count, because it can be too
// large for a map that has ample capacity for its applications.
func isMemoryRejection(w *write, eval *store.Evaluation) bool {
	if eval.Err == nil || eval.Duplicate || problem.CodeOf(eval.Err) != problem.OutOfMemory {
		return false
	}
	return len(w.txn.Then) == 0 || w.txn.Then[0].Kind != kv.OpRestore
}

// recordMemoryRejection starts or extends a series of rejections. Only the writer may call it.
func (e *primaryEpoch) recordMemoryRejection(now time.Time) {
	r := &memoryRejections{first: now, last: now}
	if previous := e.memoryRejections.Load(); previous != nil && now.Sub(previous.last) <= maxRejectionReport {
		r.first = previous.first
	}

	limit := e.published.memory.tightestLimit()
	r.report.Limit = limit.bytes
	if limit.node != "" {
		r.report.Node = e.opts.NodeName(limit.node)
	}
	e.memoryRejections.Store(r)
}

// memoryFull returns the limit that is rejecting writes, or the zero value. It is safe for concurrent use.
func (e *primaryEpoch) memoryFull(now time.Time) protocol.MemoryFull {
	r := e.memoryRejections.Load()
	if r == nil || now.Sub(r.last) > min(max(r.last.Sub(r.first), minRejectionReport), maxRejectionReport) {
		return protocol.MemoryFull{}
	}
	if limit := e.published.memory.tightestLimit().bytes; limit == 0 || limit > r.report.Limit { // It has been raised.
		return protocol.MemoryFull{}
	}
	return r.report
}
