package presence

import (
	"iter"
	"strconv"
	"strings"
	"sync/atomic"

	"understudy.example/pkg/kv"
)

// maxProxies limits the proxies that a reader knows of.
const maxProxies = 1024

// ListHeaders returns the read whose entries [Cache.Load] needs.
func ListHeaders() kv.Op {
	return kv.Op{Kind: kv.OpRange, Key: headerPrefix, End: kv.PrefixEnd(headerPrefix), Limit: maxProxies}
}

// Peers holds the records of the other proxies. It is immutable.
type Peers struct {
	byID  map[string]*peer
	meter Meter

	stale   Buckets // see [Peers.WithStale]
	onStale func()
}

// A Meter is called for each record that a search examines, and may panic to end the search. It may be nil.
type Meter func()

// WithMeter returns the same records with a meter, because a search can examine many more than it returns.
func (p *Peers) WithMeter(meter Meter) *Peers {
	metered := *p
	metered.meter = meter
	return &metered
}

// WithStale returns the same records, which call onStale before they count a record in one of the stale buckets.
func (p *Peers) WithStale(stale Buckets, onStale func()) *Peers {
	return &Peers{byID: p.byID, stale: stale, onStale: onStale}
}

// ReadAll returns the records of all proxies, in memory that it shares with the entries. list iterates over the keys with a
// prefix.
func ReadAll(list func(prefix string) iter.Seq[kv.Entry]) *Peers {
	all := &Peers{byID: map[string]*peer{}}
	for e := range list(bucketPrefix) {
		id, suffix, _ := strings.Cut(e.Key[len(bucketPrefix):], "/")
		index, err := strconv.ParseUint(suffix, 10, 8)
		if err != nil || index >= numBuckets {
			continue
		}

		if all.byID[id] == nil {
			if len(all.byID) == maxProxies {
				break
			}
			all.byID[id] = new(peer)
		}
		all.byID[id].buckets[index] = bucket(e.Value)
	}
	return all
}

// peer holds the records of one proxy.
type peer struct {
	lease     kv.LeaseID
	revision  kv.Revision // of its header
	buckets   [numBuckets]bucket
	revisions [numBuckets]kv.Revision // 0 for a missing bucket
	bytes     int64
}

// Count returns how many of r the peers have together.
func (p *Peers) Count(r Record) (total int) {
	if p.stale&bucketsOf(r) != 0 {
		p.onStale()
	}

	for _, proxy := range p.byID {
		for name, count := range proxy.buckets[r.bucket()].records(r.Kind, p.meter) {
			if name == r.Name {
				total += count
			}
		}
	}
	return total
}

// All iterates over the names and counts of one kind, in any order. A name appears once for each proxy that has it.
func (p *Peers) All(kind Kind) iter.Seq2[string, int] {
	return func(yield func(string, int) bool) {
		for _, proxy := range p.byID {
			for _, b := range &proxy.buckets {
				for name, count := range b.records(kind, p.meter) {
					if !yield(name, count) {
						return
					}
				}
			}
		}
	}
}

// Cache keeps the records of the other proxies. It is safe for concurrent use.
type Cache struct {
	self     string
	maxBytes int64
	latest   atomic.Pointer[Peers]
}

// NewCache returns a cache that ignores the records of own. Once it holds maxBytes, it ignores further proxies too.
func NewCache(own *Recorder, maxBytes int64) *Cache {
	c := &Cache{self: own.id, maxBytes: maxBytes}
	c.latest.Store(new(Peers))
	return c
}

// Read executes operations that only read, at no earlier revision than the headers have.
type Read func(...kv.Op) (*kv.TxnResult, error)

// Load returns records that are at least as recent as headers, which are from [ListHeaders]. It calls read once for each
// proxy whose records have changed.
func (c *Cache) Load(headers []*kv.Entry, read Read) (*Peers, error) {
	cached := c.latest.Load()
	loaded := &Peers{byID: map[string]*peer{}}

	var bytes int64
	for _, header := range headers {
		id := strings.TrimPrefix(header.Key, headerPrefix)
		if id == c.self || len(id) != len(c.self) || bytes >= c.maxBytes {
			continue
		}

		// Revisions start again in a re-created map, but the lease is then a new one.
		proxy := cached.byID[id]
		if proxy == nil || proxy.lease != header.Lease {
			proxy = &peer{lease: header.Lease}
		}
		if proxy.revision != header.Mod {
			proxy = new(*proxy)
			proxy.revision = header.Mod
			if err := proxy.refresh(id, read); err != nil {
				return nil, err
			}
		}

		loaded.byID[id] = proxy
		bytes += proxy.bytes
	}

	c.latest.Store(loaded) // If this replaces a later state, the next call only reads it again.
	return loaded, nil
}

// refresh reads the buckets that have changed.
func (p *peer) refresh(id string, read Read) error {
	ops := make([]kv.Op, numBuckets)
	for i, revision := range &p.revisions {
		key := bucketKey(id, i)
		ops[i] = kv.Op{Kind: kv.OpTxn, Txn: &kv.Txn{
			If:   []kv.Cond{hasRevision(key, revision)},
			Else: []kv.Op{{Kind: kv.OpRange, Key: key}},
		}}
	}
	res, err := read(ops...)
	if err != nil {
		return err
	}

	for i := range ops {
		outcome := res.Op(i).Txn
		if outcome.Succeeded {
			continue
		}

		var stored kv.Entry
		if entries := outcome.Op(0).Entries; len(entries) > 0 {
			stored = *entries[0]
		}
		p.bytes += int64(len(stored.Value) - len(p.buckets[i]))
		p.buckets[i] = bucket(strings.Clone(stored.Value)) // The original would keep the whole response in memory.
		p.revisions[i] = stored.Mod
	}
	return nil
}

func hasRevision(key string, revision kv.Revision) kv.Cond {
	return kv.Cond{Key: key, Target: kv.TargetMod, Numbers: []uint64{uint64(revision)}}
}
