package replica

import (
	"slices"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
)

// This file holds the lease clock's timers. A map can have millions, and heartbeats need the same lock, so no operation
// visits them all: expiry uses an index of deadlines, and a new epoch loads its timers in the background.

// leaseDeadline orders the timers by expiry. at is unsigned, because the maximum TTL is close to the largest duration.
type leaseDeadline struct {
	at uint64
	id kv.LeaseID
}

func (d leaseDeadline) less(other leaseDeadline) bool {
	return d.at < other.at || (d.at == other.at && d.id < other.id)
}

func (t leaseTimer) deadline() uint64 { return uint64(t.startedAt) + uint64(t.lifetime()) }

// leaseLoad tracks the inherited leases that have no timer yet. A request for one of them loads it immediately, so
// loading can only delay an expiry.
type leaseLoad struct {
	source    *store.ReadView
	next      kv.LeaseID          // all lower IDs are loaded
	ended     map[kv.LeaseID]bool // leases that have ended since source, and must not be loaded again
	carryOver bool                // unrenewed leases continue from their checkpoint, instead of restarting
}

// beginLoad discards all timers, and starts loading those of the leases in m.
func (c *leaseClock) beginLoad(m *store.Map, carryOver bool, now time.Time) {
	c.leases = map[kv.LeaseID]leaseTimer{}
	c.deadlines = btree.NewBTreeGOptions(leaseDeadline.less, btree.Options{NoLocks: true})
	c.loading = &leaseLoad{source: m.ReadView(), ended: map[kv.LeaseID]bool{}, carryOver: carryOver}
	c.loadSeq = m.Position().Seq
	c.lastEndSeq = m.Position().Seq

	c.skipTo(now)
	c.continueLoad(now)
}

// continueLoad loads the next leasesPerLock timers. c.loading must not be nil.
func (c *leaseClock) continueLoad(now time.Time) {
	visited := 0
	c.loading.source.LeasesFrom(c.loading.next, func(id kv.LeaseID, l store.LeaseTime) bool {
		c.loadTimer(id, l, now)
		c.loading.next = id
		visited++
		return visited < leasesPerLock
	})

	if visited < leasesPerLock {
		c.loading = nil
	}
}

// loadTimer gives an inherited lease its timer, unless it has one or has ended.
func (c *leaseClock) loadTimer(id kv.LeaseID, l store.LeaseTime, now time.Time) {
	if _, exists := c.leases[id]; exists || c.loading.ended[id] {
		return
	}

	t := c.fullTimer(l, c.loadSeq, now)
	if c.loading.carryOver && l.Started {
		t.startedAt = l.Start
	}
	c.set(id, t)
}

// timer returns a lease's timer, loading it if necessary, and reports whether the lease has one.
func (c *leaseClock) timer(id kv.LeaseID, now time.Time) (leaseTimer, bool) {
	if c.loading != nil {
		if _, inherited := c.loading.source.Lease(id, false); inherited {
			c.loadTimer(id, c.loading.source.LeaseTime(id), now)
		}
	}

	t, ok := c.leases[id]
	return t, ok
}

// set adds or replaces a lease's timer. A later deadline is indexed only when the earlier one is due, because a commit
// restarts all timers of a batch without releasing the core lock.
func (c *leaseClock) set(id kv.LeaseID, t leaseTimer) {
	if old, ok := c.leases[id]; ok && old.indexedAt <= t.deadline() {
		t.indexedAt = old.indexedAt
		c.leases[id] = t
		return
	}
	c.index(id, t)
}

// index adds or replaces a lease's timer, and indexes its current deadline.
func (c *leaseClock) index(id kv.LeaseID, t leaseTimer) {
	if old, ok := c.leases[id]; ok {
		c.deadlines.Delete(leaseDeadline{old.indexedAt, id})
	}
	t.indexedAt = t.deadline()
	c.leases[id] = t
	c.deadlines.Load(leaseDeadline{t.indexedAt, id}) // Load is faster than Set for the latest deadline.
}

// remove deletes the timer of a lease that has ended.
func (c *leaseClock) remove(id kv.LeaseID) {
	if t, ok := c.leases[id]; ok {
		delete(c.leases, id)
		c.deadlines.Delete(leaseDeadline{t.indexedAt, id})
	}
	if c.loading != nil {
		c.loading.ended[id] = true
	}
}

// restartAll restarts all leases in m with their full TTL after a forced failover or a restore.
func (c *leaseClock) restartAll(m *store.Map, now time.Time) { c.beginLoad(m, false, now) }

// rollBack undoes the effect of a rejected batch on the given leases. m is the state before the batch. A lease that the
// batch ended or granted again restarts with its full TTL.
func (c *leaseClock) rollBack(m *store.Map, changed []kv.LeaseID, now time.Time) {
	seq := m.Position().Seq
	c.lastEndSeq = seq

	for _, id := range changed {
		if _, exists := m.Lease(id, false); exists {
			c.set(id, c.fullTimer(m.LeaseTime(id), seq, now))
		} else {
			c.remove(id)
		}
	}
}

// hasDueTimer reports whether a lease may have expired.
func (c *leaseClock) hasDueTimer() bool {
	first, ok := c.deadlines.Min()
	return ok && first.at <= uint64(c.elapsed)
}

// expired visits up to maxExpiredPerBatch due timers. It returns the expired leases without removing them, and indexes
// the others again.
func (c *leaseClock) expired() (ids []kv.LeaseID) {
	var due []kv.LeaseID
	c.deadlines.Scan(func(d leaseDeadline) bool {
		if d.at > uint64(c.elapsed) {
			return false
		}
		due = append(due, d.id)
		return len(due) < maxExpiredPerBatch
	})

	for _, id := range due {
		if t := c.leases[id]; c.isExpired(t) {
			ids = append(ids, id)
		} else {
			c.index(id, t)
		}
	}
	return ids
}

// loadLeases loads more timers, and wakes the writer again until none are left. Only the writer calls it.
func (e *primaryEpoch) loadLeases() {
	if e.leaseClock.loading == nil { // Only the writer changes the pointer.
		return
	}

	core := e.core.lock()
	defer core.unlock()
	e.leaseClock.continueLoad(time.Now())
	e.wake.Notify()
}

// rollBackLeases makes the timers match e.latest after a batch was rejected. Only the writer calls it.
func (e *primaryEpoch) rollBackLeases() {
	if e.leaseClock.loadSeq > e.latest.Position().Seq { // The batch included a restore.
		core := e.core.lock()
		defer core.unlock()
		e.leaseClock.restartAll(e.latest, time.Now())
		return
	}

	inLockedChunks(e, e.changedLeases, func(ids []kv.LeaseID) { e.leaseClock.rollBack(e.latest, ids, time.Now()) })
}

// inLockedChunks calls fn with the core lock held, for up to leasesPerLock items at a time. Only the writer calls it.
func inLockedChunks[T any](e *primaryEpoch, items []T, fn func([]T)) {
	for chunk := range slices.Chunk(items, leasesPerLock) {
		core := e.core.lock()
		fn(chunk)
		if len(chunk) == leasesPerLock {
			e.busySince.setNow() // The writer is making progress.
		}
		core.unlock()
	}
}
