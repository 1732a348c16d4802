package replica

import (
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/wire"
)

// cacheCheckInterval is how soon an idle cache yields memory to other maps.
const cacheCheckInterval = 50 * time.Millisecond

// evictions returns the writes that shrink the map's caches. They must be evaluated next, because another write
// could rewrite or rename the chosen keys. Only the writer calls it.
func (e *primaryEpoch) evictions() (writes []*write) {
	if e.latest.CacheBytes() == 0 {
		return nil
	}

	budget := store.EvictionBudget{
		Capacity: e.published.memory.sizeLimit(e.latest.SurchargedKeys()),
		Added:    e.lastBatchGrowth,
		Paused:   e.uncommittedExpiryBytes.Load() >= maxUncommittedExpiryBytes,
	}
	for _, eviction := range e.latest.Evictions(budget) {
		w := newWrite(&kv.Txn{Map: e.opts.Map, Then: eviction.Ops})
		w.internal = true
		w.eviction = eviction
		writes = append(writes, w)
	}
	return writes
}

// evictionCounts holds the number of keys evicted from each database. It is safe for concurrent use.
type evictionCounts [redisformat.NumDatabases]atomic.Uint64

// add counts the evictions of a committed batch.
func (c *evictionCounts) add(b *batch) {
	if b.evictionBytes == 0 {
		return
	}

	for i := range b.writes {
		if eviction := b.writes[i].request.eviction; eviction != nil {
			c[eviction.Database].Add(uint64(eviction.Keys(&b.writes[i].outcome)))
		}
	}
}

func (c *evictionCounts) total() (n uint64) {
	for i := range c {
		n += c[i].Load()
	}
	return n
}

// Caches returns the status of the map's caches, sorted by database.
func (r *Replica) Caches() (all []wire.CacheStatus) {
	for _, c := range r.published.view.Load().Caches() {
		all = append(all, wire.CacheStatus{
			Database: c.Database,
			Limit:    c.Limit,
			Bytes:    c.Bytes,
			Keys:     c.Keys,
			Evicted:  r.primary.evicted[c.Database].Load(),
		})
	}
	return all
}
