package store

import (
	"slices"
	"strings"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// This file indexes caches, which are the Redis databases with a declared limit. The index depends only on the current
// entries, so it appears in neither records nor snapshots. Package redisformat defines the keys.

// cache is the index of one declared database.
type cache struct {
	database int
	folder   redisformat.Folder
	limit    int64
	bytes    int64
	ttlBytes int64    // the part of bytes that deadlines take
	keys     *entries // clients' keys, least recently written first
	orphans  *entries // owner records whose root or guard is gone
}

// caches is sorted by database.
type caches []cache

// copyWith returns a copy whose trees come from copyTree.
func (cs caches) copyWith(copyTree func(*entries) *entries) caches {
	cs = slices.Clone(cs)
	for i := range cs {
		cs[i].keys = copyTree(cs[i].keys)
		cs[i].orphans = copyTree(cs[i].orphans)
	}
	return cs
}

// CacheUsage describes a cache.
type CacheUsage struct {
	Database int
	Limit    int64 // in bytes, as declared
	Bytes    int64 // including pages and deadlines
	Keys     int   // excluding internal keys
}

// Caches returns the map's caches, sorted by database.
func (s *state) Caches() (all []CacheUsage) {
	for _, c := range s.caches {
		all = append(all, CacheUsage{Database: c.database, Limit: c.limit, Bytes: c.bytes, Keys: c.keys.Len()})
	}
	return all
}

// CacheBytes returns the part of [state.Footprint] that is in caches.
func (s *state) CacheBytes() (bytes int64) {
	for i := range s.caches {
		bytes += s.caches[i].bytes
	}
	return bytes
}

// CacheEntryBytes returns the part of [state.Bytes] that is in caches. Unlike [state.CacheBytes], it excludes deadlines.
func (s *state) CacheEntryBytes() (bytes int64) {
	for i := range s.caches {
		bytes += s.caches[i].bytes - s.caches[i].ttlBytes
	}
	return bytes
}

// InternalKeys returns the number of keys that the Redis layer hides from its clients.
func (s *state) InternalKeys() int {
	countPrefix := func(prefix string) int { return count(s.tree, prefix, kv.PrefixEnd(prefix)) }

	internal := countPrefix(redisformat.ReservedPrefix)
	for database := 1; database < redisformat.NumDatabases && internal > 0; database++ {
		internal -= countPrefix(redisformat.DatabaseFolder(database).KeyPrefix())
	}
	return internal
}

// mayDeclareCache reports whether a change to key requires [content.declareCaches].
func mayDeclareCache(key string) bool { return strings.HasPrefix(key, redisformat.CachePrefix) }

// declareCaches makes the indexes match the declarations. Only a new cache requires a scan. meter may be nil. If it
// aborts, the content must be discarded.
func (c *content) declareCaches(meter *Meter) {
	var declared caches
	for database := 1; database < redisformat.NumDatabases; database++ {
		p, exists := c.tree.Get(packedKey(redisformat.CacheKey(database)))
		if !exists {
			continue
		}
		_, limit, ok := redisformat.ParseCache(p.key(), p.unpack().Value)
		if !ok {
			continue
		}

		index := c.cacheIndex(database, meter)
		index.limit = limit
		declared = append(declared, index)
	}
	c.caches = declared
}

// cacheIndex returns the existing index of a database, or builds one.
func (c *content) cacheIndex(database int, meter *Meter) cache {
	for _, index := range c.caches {
		if index.database == database {
			return index
		}
	}

	index := cache{
		database: database,
		folder:   redisformat.DatabaseFolder(database),
		keys:     btree.NewBTreeGOptions(writtenBefore, btree.Options{Degree: degree, NoLocks: true}),
		orphans:  newEntries(),
	}
	ascend(c.tree, string(index.folder), kv.PrefixEnd(string(index.folder)), func(p *packed) bool {
		index.replace(c.tree, p.key(), nil, p)
		return meter.Pace(changeSteps) // A writer that reports no progress is replaced.
	})
	return index
}

func writtenBefore(a, b *packed) bool {
	if x, y := a.mod(), b.mod(); x != y {
		return x < y
	}
	return a.key() < b.key()
}

// reindex updates the indexes after the tree's entry before was replaced with after. One of them may be nil.
func (c *content) reindex(key string, before, after *packed) {
	c.deadlines.replace(before, after)

	for i := range c.caches {
		if strings.HasPrefix(key, string(c.caches[i].folder)) {
			c.caches[i].replace(c.tree, key, before, after)
		}
	}
}

// replace implements [content.reindex] for a key in the cache's folder.
func (c *cache) replace(tree *entries, key string, before, after *packed) {
	c.bytes += after.footprint() - before.footprint()
	c.ttlBytes += after.ttlBytes() - before.ttlBytes()

	switch name := key[len(c.folder):]; {
	case strings.HasPrefix(name, redisformat.KeyFolder):
		if before != nil {
			c.keys.Delete(before)
		}
		if after != nil {
			c.keys.Set(after)
		}

		if from, to := collectionID(before), collectionID(after); from != to {
			c.updateOrphan(tree, from)
			c.updateOrphan(tree, to)
		}
	case strings.HasPrefix(name, redisformat.OwnerFolder):
		c.updateOrphan(tree, name[len(redisformat.OwnerFolder):])
	case strings.HasPrefix(name, redisformat.GuardFolder):
		c.updateOrphan(tree, name[len(redisformat.GuardFolder):])
	}
}

// updateOrphan records whether the pages of a scope have lost their owner. It ignores a malformed scope, which could be a
// prefix of other collections' pages.
func (c *cache) updateOrphan(tree *entries, scope string) {
	if !redisformat.IsScope(scope) {
		return
	}

	key := packedKey(c.folder.OwnerKey(scope))
	if record, exists := tree.Get(key); exists && c.isOrphan(tree, scope, record.unpack().Value) {
		c.orphans.Set(record)
	} else {
		c.orphans.Delete(key)
	}
}

// isOrphan reports whether ownerKey no longer owns a scope. It returns false for a kind of owner that proxies do not
// write, because [cache.replace] would not notice its changes. The proxies' sweep handles those.
func (c *cache) isOrphan(tree *entries, scope, ownerKey string) bool {
	id, _, isBatch := strings.Cut(scope, "/")
	isRoot := !isBatch && strings.HasPrefix(ownerKey, c.folder.KeyPrefix()) && len(ownerKey) <= kv.MaxKey
	if !isRoot && ownerKey != c.folder.GuardKey(scope) {
		return false
	}

	owner, _ := tree.Get(packedKey(ownerKey))
	return collectionID(owner) != id
}

// collectionID returns the ID in a root or a guard as it appears in keys. It returns "" for nil and for other entries.
func collectionID(p *packed) string {
	if p == nil {
		return ""
	}
	return redisformat.CollectionID(p.unpack().Value)
}

// footprint returns the bytes of an entry and its deadline, or 0 if p is nil.
func (p *packed) footprint() int64 {
	if p == nil {
		return 0
	}

	e := p.unpack()
	return EntryBytes(&e) + p.ttlBytes()
}

// ttlBytes returns the bytes of an entry's deadline, or 0 if it has none or p is nil.
func (p *packed) ttlBytes() int64 {
	if p == nil || !p.hasDeadline() {
		return 0
	}
	return deadlineCost
}
