package store

import (
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// This file chooses what leaves a cache. Every deletion is built from the cache's folder or its own keys, never from a
// key named in a value, so a forged entry cannot direct one elsewhere. See "Caches" in pkg/kv/DESIGN.md.

const (
	// cachePercent is how much a map's caches may take of the memory that everything else leaves. Some is therefore
	// always free, and competing maps converge on equal parts without knowing of each other.
	cachePercent = 75
	// evictionSlack is the divisor of a cache's size that is freed in addition, so that few batches need an eviction.
	evictionSlack = 256
)

// EvictionBudget holds the inputs of [Map.Evictions].
type EvictionBudget struct {
	Capacity int64 // size to which the map may grow, or 0 if that is unlimited
	Added    int64 // bytes that the previous batch added, which may always be freed
	Paused   bool  // free no more than Added; otherwise the work of one expiry record is allowed too
}

// Eviction is one transaction that shrinks a cache.
type Eviction struct {
	Database int
	Ops      []kv.Op

	keyOps []int // indexes of the operations that delete a client's key
	work   evictionWork
}

// Keys returns how many clients' keys the transaction evicted, given its outcome. Others have expired first.
func (e *Eviction) Keys(out *kv.Outcome) (n int) {
	for _, i := range e.keyOps {
		n += out.Op(i).Count
	}
	return n
}

// evictionWork measures deletions.
type evictionWork struct {
	entries     int
	recordBytes int
	freedBytes  int64
}

func (w *evictionWork) add(other evictionWork) {
	w.entries += other.entries
	w.recordBytes += other.recordBytes
	w.freedBytes += other.freedBytes
}

// fillsRecord applies the limits of an expiry record, which are far below those of a transaction.
func (w *evictionWork) fillsRecord() bool {
	return w.entries >= MaxExpiredKeys || w.recordBytes >= maxExpiryRecordBytes
}

// Evictions returns the next transactions that shrink the oversized caches. It does not modify the map. They are
// unconditional, so the caller must either execute them before any other write, or discard them.
func (m *Map) Evictions(budget EvictionBudget) []*Eviction {
	plan := evictionPlan{state: &m.state, budget: budget}
	for i := range m.caches {
		c := &m.caches[i]
		if allowed := m.allowedBytes(c, budget.Capacity); c.bytes > allowed {
			plan.shrink(c, c.bytes-allowed+allowed/evictionSlack)
		}
	}
	return plan.evictions
}

// allowedBytes returns the size above which c evicts. If memory is short, caches shrink in proportion to their sizes.
func (s *state) allowedBytes(c *cache, capacity int64) int64 {
	cached := s.CacheBytes()
	others := s.footprint() - cached
	if s.stage != nil && !s.stage.Swapped {
		others += s.stage.footprint() // The swap needs capacity for both contents.
	}

	available := float64(max(0, capacity-others)) * cachePercent / 100
	if capacity == 0 || float64(cached) <= available {
		return c.limit
	}
	return min(c.limit, int64(available*float64(c.bytes)/float64(cached)))
}

// evictionPlan accumulates the result of [Map.Evictions].
type evictionPlan struct {
	*state
	budget    EvictionBudget
	work      evictionWork
	evictions []*Eviction
}

// shrink plans to free the given bytes of c, as far as the budget allows.
func (p *evictionPlan) shrink(c *cache, bytes int64) {
	goal := p.work.freedBytes + bytes

	c.orphans.Scan(func(record *packed) bool {
		if p.isDone(goal) {
			return false
		}
		if scope := record.key()[len(c.folder.OwnerPrefix()):]; !p.isStaging(c, scope) {
			p.add(c, c.folder.DeleteOps(scope))
		}
		return true
	})

	c.keys.Scan(func(entry *packed) bool {
		if p.isDone(goal) {
			return false
		}
		p.evictKey(c, entry)
		return true
	})
}

// isDone reports whether the plan frees goal bytes, or has exhausted its budget.
func (p *evictionPlan) isDone(goal int64) bool {
	isExhausted := p.work.freedBytes >= p.budget.Added && (p.budget.Paused || p.work.fillsRecord())
	return isExhausted || p.work.freedBytes >= goal
}

// evictKey plans to delete a client's key with its pages, unless a commit to it is being staged.
func (p *evictionPlan) evictKey(c *cache, entry *packed) {
	ops := []kv.Op{{Kind: kv.OpDelete, Key: strings.Clone(entry.key())}} // The clone does not pin the value.

	if id := collectionID(entry); id != "" {
		if p.isStaging(c, id) {
			return
		}

		// A copy of a root under another key does not own the pages.
		if record, ok := p.get(c.folder.OwnerKey(id)); ok && record.unpack().Value == entry.key() {
			ops = append(ops, c.folder.DeleteOps(id)...)
		}
	}

	if e := p.add(c, ops); e != nil {
		e.keyOps = append(e.keyOps, len(e.Ops)-len(ops))
	}
}

// isStaging reports whether a guard protects any pages of a scope.
func (s *state) isStaging(c *cache, scope string) (found bool) {
	guards := c.folder.GuardKey(scope)
	s.ascend(guards, kv.PrefixEnd(guards), func(*packed) bool {
		found = true
		return false
	})
	return found
}

// add appends ops to a single transaction, and returns it. If they cover a read-only key, it returns nil instead, because
// the transaction would be rejected and planned again forever.
func (p *evictionPlan) add(c *cache, ops []kv.Op) *Eviction {
	var work evictionWork
	isUpdatable := true
	for i := range ops {
		work.recordBytes += len(ops[i].Key) + len(ops[i].End)
		p.ascend(ops[i].Key, ops[i].End, func(entry *packed) bool {
			work.entries++
			work.freedBytes += entry.footprint()
			isUpdatable = p.profile.Updatable(entry.key())
			return isUpdatable
		})
		if !isUpdatable {
			return nil
		}
	}

	e := p.openEviction(c.database)
	e.Ops = append(e.Ops, ops...)
	e.work.add(work)
	p.work.add(work)
	return e
}

// openEviction returns a transaction of a database that is not full yet.
func (p *evictionPlan) openEviction(database int) *Eviction {
	if n := len(p.evictions); n == 0 || p.evictions[n-1].Database != database || p.evictions[n-1].work.fillsRecord() {
		// The mark is a range, because a profile would reject the deletion of a single key that it does not list.
		mark := kv.Op{Kind: kv.OpDelete, Key: redisformat.EvictionKey, End: kv.After(redisformat.EvictionKey)}
		p.evictions = append(p.evictions, &Eviction{Database: database, Ops: []kv.Op{mark}})
	}
	return p.evictions[len(p.evictions)-1]
}
