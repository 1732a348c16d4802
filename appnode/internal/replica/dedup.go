package replica

import (
	"cmp"
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// This file keeps the combined deduplication caches of all maps within each member's memory budget.
//
// A map caches the response to every write that carries a request ID, so that a retried write is applied only once (see
// pkg/store/dedup_budget.go). Cache usage is accounted in the same way as map sizes (see memory.go). The budget is shared
// rather than partitioned, because a fixed share would starve one busy map among hundreds: any map may use whatever the
// others leave free. Two rules keep this fair. A client's entries in all maps count toward its quota, and a map evicts
// expired entries even if it receives no writes.

// expiryInterval is how often a primary evicts expired cache entries while more than a quarter of the budget is in use.
const expiryInterval = time.Minute

// expireDedupTxn is a sentinel transaction that only evicts expired cache entries. [primaryEpoch.execute] recognizes it
// by pointer identity.
var expireDedupTxn = new(kv.Txn)

// isIdempotencyKey reports whether a client supplied id as an idempotency key. Routers and the Go library set Lowest to
// at least 1, even in a session's first write, whereas [kv.ParseKey] leaves it at 0.
func isIdempotencyKey(id kv.ID) bool { return id.Lowest == 0 }

// dedupUser returns the user on whose behalf a write is made. Members that write for themselves count as root.
func dedupUser(ctx context.Context) string {
	return cmp.Or(access.UserFromContext(ctx), protocol.RootUser)
}

// dedupBudget returns the deduplication cache budget of the most constrained member.
func (a *memoryAccount) dedupBudget() store.DedupBudget {
	a.table.mu.Lock()
	defer a.table.mu.Unlock()

	perMap := store.DedupBudget{Bytes: store.DefaultDedupBytes}
	smallest := store.DedupBudget{Bytes: a.opts.DedupBytes}
	for _, h := range a.hosts {
		if !h.constrainsWrites {
			continue
		}

		share := quota.BudgetsFor(h.limits.Total).Dedup
		b := store.DedupBudget{Bytes: max(share, store.MinDedupBytes), OtherMaps: h.total().Dedup - a.used.Dedup}

		// A large node, or one without a limit on total map size, allows each map at least the default.
		isLarge := h.limits.Total >= quota.LargeMemory || h.limits.Maps == 0
		if isLarge && b.Remaining() <= perMap.Remaining() {
			b = perMap
		}
		if smallest.Bytes == 0 || b.Remaining() < smallest.Remaining() {
			smallest = b
		}
	}

	if smallest.Bytes == 0 {
		return perMap
	}
	if smallest.OtherMaps > 0 {
		smallest.OtherMapsByClient = a.otherMapsDedupBytes
	}
	return smallest
}

// otherMapsDedupBytes returns the cache bytes charged to client in this node's other maps.
func (a *memoryAccount) otherMapsDedupBytes(client uint32) (bytes int64) {
	a.table.mu.Lock()
	defer a.table.mu.Unlock()
	for _, other := range a.table.accounts {
		if view := other.latestView(); other != a && view != nil {
			bytes += view.ClientDedupBytes(client)
		}
	}
	return bytes
}

// setEvaluatedView accounts for the cache entries of a primary's uncommitted writes. view is nil once the epoch has
// ended.
func (a *memoryAccount) setEvaluatedView(view *store.ReadView) {
	a.update(func() { a.evaluatedView = view })
}

// latestView returns the state whose cache is accounted for, or nil. The caller must hold the table's mutex.
func (a *memoryAccount) latestView() *store.ReadView { return cmp.Or(a.evaluatedView, a.publishedView) }

// queueExpiry asks the writer to evict the map's expired cache entries if other maps or clients may need the space.
func (p *primary) queueExpiry(core *lockedCore) {
	e := p.current
	if e == nil || !core.Serving() || time.Since(e.expiryQueuedAt) < expiryInterval {
		return
	}
	usedBytes, budget := p.published.view.Load().DedupBytes(), p.published.memory.dedupBudget()
	if usedBytes == 0 || usedBytes+budget.OtherMaps <= budget.Bytes/4 {
		return
	}
	w := newWrite(expireDedupTxn)
	w.ctx = context.Background() // A write with a context is subject to the batch's work limit, like a client write.
	e.expiryQueuedAt = w.queuedAt
	_ = e.addToQueue(core, w) // If rejected, it is retried after the next interval.
}
