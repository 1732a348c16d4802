package replica

import (
	"cmp"
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/quota"
)

// This file keeps the stored answers of all maps together within the memory of each member.
//
// A map stores the answer to each write that has an id, so that a repeated write is applied only once: see
// pkg/store/dedup_budget.go. The answers are counted like the sizes of the maps: see memory.go. The budget is not divided
// among the maps, because one busy map among hundreds would get too little. Any map may use what the others leave. For
// that to be fair, a client's answers in all maps count towards its share, and a map that is not written does not keep
// expired answers.

// expiryInterval is how often a primary drops expired answers, while more than a quarter of the budget is used.
const expiryInterval = time.Minute

// expireDedupTxn is the transaction of a write that only drops expired answers. [primaryEpoch.execute] recognizes it by
// comparing the pointer.
var expireDedupTxn = new(kv.Txn)

// dedupBudget returns the budget for the stored answers at the member that has the least room for them. A node's
// budget applies only where its limit for all maps does: an upgraded cluster may have more answers already.
func (a *memoryAccount) dedupBudget() store.DedupBudget {
	cluster := a.opts.Cluster()
	a.table.mu.Lock()
	defer a.table.mu.Unlock()
	least := store.DedupBudget{Bytes: a.opts.DedupBytes}
	for _, h := range a.hosts {
		share := quota.BudgetsOf(h.limits.Total).Dedup
		if share == 0 || !h.limitsWrites || !h.limits.Enforced(cluster) {
			continue
		}
		b := store.DedupBudget{Bytes: max(share, store.MinDedupBytes), OtherMaps: h.total().Answers - a.used.Answers}
		if b.Remaining() < least.Remaining() {
			least = b
		}
	}
	if least.OtherMaps > 0 {
		least.OtherMapsOf = a.dedupBytesElsewhere
	}
	return least
}

// dedupBytesElsewhere returns what the answers of a client count in the other maps of this node.
func (a *memoryAccount) dedupBytesElsewhere(client uint32) (bytes int64) {
	a.table.mu.Lock()
	defer a.table.mu.Unlock()
	for _, other := range a.table.accounts {
		if view := other.latestView(); other != a && view != nil {
			bytes += view.DedupBytesOf(client)
		}
	}
	return bytes
}

// setEvaluatedView counts the answers of a primary's writes before they are committed. view is nil after its epoch.
func (a *memoryAccount) setEvaluatedView(view *store.ReadView) {
	a.update(func() { a.evaluatedView = view })
}

// latestView returns the state whose answers count, or nil. The caller holds the table's mutex.
func (a *memoryAccount) latestView() *store.ReadView { return cmp.Or(a.evaluatedView, a.publishedView) }

// queueExpiry makes the writer drop the expired answers of the map, if other maps or clients may need their room.
func (p *primary) queueExpiry(core *lockedCore) {
	e := p.current
	if e == nil || !core.Serving() || time.Since(e.expiryQueuedAt) < expiryInterval {
		return
	}
	own, budget := p.published.view.Load().DedupBytes(), p.published.memory.dedupBudget()
	if own == 0 || own+budget.OtherMaps <= budget.Bytes/4 {
		return
	}
	w := newWrite(expireDedupTxn)
	w.ctx = context.Background() // With a context, it ends its batch as a client's write does.
	e.expiryQueuedAt = w.queuedAt
	_ = e.addToQueue(core, w) // If it is refused, the next one follows.
}
