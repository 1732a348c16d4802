package rounds

import (
	"context"
	"maps"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
)

const (
	// maxPrefixKeys is the most keys that a wide program reads for one miss.
	maxPrefixKeys = 4096
	// minRangeKeys is the least number of neighbors that are deleted as a range.
	minRangeKeys = 3
	// maxRanges limits the ranges that a commit deletes, because each uses some of the work that the primary allows for it.
	// A range counts once more for each rangeKeyBytes of its key.
	maxRanges     = 16 << 10
	rangeKeyBytes = 256
	// indexEntryBytes is the memory of an [indexEntry], without its key and value.
	indexEntryBytes = 56
)

// prefixIndex is the part of the snapshot that a wide program has read, and the keys that it has deleted there.
//
// It is a trie. A miss reads the key's shortest prefix that has at most [maxPrefixKeys] keys, because a program that uses
// one job's key soon uses its neighbors. Values are read only once one is needed, and dropped with their key's deletion.
// When the memory is used up, further keys and values are read singly.
type prefixIndex struct {
	root   prefixNode
	leaves []*prefixNode

	expiries    map[string]keyExpiry // see [execution.prefetchedExpiry]
	expiryReads int                  // how often the program has needed another

	limit                int64 // of the sum of the next two
	keyBytes, valueBytes int64
	hasOverflowed        bool // the program has needed a key for which there was no space
}

// prefixNode is a prefix that has been read completely, or else has children, one for each following byte.
type prefixNode struct {
	prefix   string
	children map[byte]*prefixNode // nil for a leaf
	entries  []indexEntry         // sorted
}

// indexEntry is a key that exists in the snapshot.
type indexEntry struct {
	key, value string
	revision   kv.Revision
	hasValue   bool
	expires    bool
	isDeleted  bool
}

func newPrefixIndex(limit int64) *prefixIndex {
	return &prefixIndex{root: prefixNode{children: map[byte]*prefixNode{}}, limit: limit, expiries: map[string]keyExpiry{}}
}

// Keys get a quarter of the memory, so that values, which are only a cache, cannot displace them.
func (p *prefixIndex) hasSpaceForKeys() bool   { return p.keyBytes < p.limit/4 }
func (p *prefixIndex) hasSpaceForValues() bool { return p.valueBytes < p.limit-p.limit/4 }

// deepest returns the longest prefix of key that has a node.
func (p *prefixIndex) deepest(key string) *prefixNode {
	n := &p.root
	for len(n.prefix) < len(key) {
		child := n.children[key[len(n.prefix)]]
		if child == nil {
			break
		}
		n = child
	}
	return n
}

// covers reports whether key is in a leaf.
func (p *prefixIndex) covers(key string) bool { return p.deepest(key).children == nil }

// load returns the leaf that covers key, and reads it if necessary. It returns nil if the key must be read singly, or if
// x has failed.
func (p *prefixIndex) load(x *execution, db executor.Database, key string, withValues bool) *prefixNode {
	n := p.deepest(key)
	for n.children != nil {
		if n.prefix == key || !p.hasSpaceForKeys() || x.Err() != nil {
			return nil
		}

		child := &prefixNode{prefix: strings.Clone(key[:len(n.prefix)+1])}
		coversInternalKeys := len(child.prefix) < len(db.KeyPrefix()) ||
			strings.HasPrefix(redisformat.ReservedPrefix, child.prefix)
		if coversInternalKeys || !p.readLeaf(x, child, withValues) {
			child.children = map[byte]*prefixNode{}
		}
		n.children[key[len(n.prefix)]] = child
		n = child
	}
	return n
}

// readLeaf reads the keys of a new node. It returns false if there are too many, or if x has failed.
func (p *prefixIndex) readLeaf(x *execution, n *prefixNode, withValues bool) (ok bool) {
	for start := n.prefix; ; start = kv.After(n.entries[len(n.entries)-1].key) {
		withValues = withValues && p.hasSpaceForValues()
		page := x.readSnapshotPage(start, kv.PrefixEnd(n.prefix), withValues)
		if page == nil || page.Count > maxPrefixKeys {
			return false
		}

		n.entries = slices.Grow(n.entries, page.Count)
		for _, e := range page.Entries {
			entry := indexEntry{key: strings.Clone(e.Key), revision: e.Mod, expires: e.Lease == kv.DeadlineLease}
			if withValues {
				p.setValue(&entry, e.Value)
			}
			n.entries = append(n.entries, entry)
			p.keyBytes += int64(indexEntryBytes + len(e.Key))
		}

		if !page.More {
			p.leaves = append(p.leaves, n)
			return true
		}
	}
}

func compareEntry(e indexEntry, key string) int { return strings.Compare(e.key, key) }

// find returns the entry of a key, or nil.
func (n *prefixNode) find(key string) *indexEntry {
	i, found := slices.BinarySearchFunc(n.entries, key, compareEntry)
	if !found {
		return nil
	}
	return &n.entries[i]
}

// valueOf returns the value of an entry. If it must read it, it also caches those that follow on the same page.
func (p *prefixIndex) valueOf(x *execution, n *prefixNode, entry *indexEntry) string {
	if entry.hasValue {
		return entry.value
	}

	end := ""
	if p.hasSpaceForValues() {
		end = kv.PrefixEnd(n.prefix)
	}
	page := x.readSnapshotPage(entry.key, end, true)
	if page == nil {
		return ""
	}

	for _, e := range page.Entries {
		if other := n.find(e.Key); end != "" && !other.hasValue && !other.isDeleted {
			p.setValue(other, e.Value)
		}
	}
	return strings.Clone(page.Entries[0].Value)
}

func (p *prefixIndex) setValue(entry *indexEntry, value string) {
	entry.value = strings.Clone(value) // The original would pin its page.
	entry.hasValue = true
	p.valueBytes += int64(len(value))
}

func (p *prefixIndex) setDeleted(entry *indexEntry, isDeleted bool) {
	entry.isDeleted = isDeleted
	if isDeleted {
		p.valueBytes -= int64(len(entry.value))
		entry.value = ""
		entry.hasValue = false
	}
}

// isDeleted reports whether the program has deleted a key that has no item.
func (p *prefixIndex) isDeleted(key string) bool {
	entry := p.deepest(key).find(key)
	return entry != nil && entry.isDeleted
}

// keyExpiry is a key's deadline, and the TTL in milliseconds that it had when that was read.
type keyExpiry struct {
	ttl      int64
	deadline kv.Instant
}

// prefetchedExpiry returns the expiry of a key in a wide program's index, and reports whether it could. The history has no
// deadlines, so a script that checks the TTL of every listed key would hold the lock for a round trip each. Once it has
// asked for a few, each read therefore includes the keys that follow.
func (x *execution) prefetchedExpiry(key string) (_ keyExpiry, ok bool) {
	p := x.round.index
	if p == nil {
		return keyExpiry{}, false
	}
	if known, ok := p.expiries[key]; ok {
		return known, true
	}

	p.expiryReads++
	if p.expiryReads > readsBeforeTrial && p.hasSpaceForKeys() && x.prefetched < x.Limits.Bytes {
		x.readExpiries(p.expiringFrom(key))
	}
	known, ok := p.expiries[key]
	return known, ok
}

// expiringFrom returns the reads for the next keys of a leaf whose expiry is unknown, beginning with key.
func (p *prefixIndex) expiringFrom(key string) (reads []keyRead) {
	entries := p.deepest(key).entries
	first, _ := slices.BinarySearchFunc(entries, key, compareEntry)
	for _, e := range entries[first:min(len(entries), first+prefetchKeys)] {
		if _, isKnown := p.expiries[e.key]; e.expires && !e.isDeleted && !isKnown {
			reads = append(reads, keyRead{key: e.key})
		}
	}
	return reads
}

// readExpiries adds to the index. As in [execution.prefetch], a rejection only ends the prefetching.
func (x *execution) readExpiries(reads []keyRead) {
	if len(reads) == 0 { // The index does not cover the key.
		return
	}

	p, s := x.round.index, &x.round.snapshot
	x.readLate(func() error {
		res, err := s.read(reads)
		if err != nil {
			x.prefetched = x.Limits.Bytes
			return s.err
		}

		x.prefetched += res.Size()
		for i, r := range reads {
			expiry := res.Op(i).Expiry
			p.expiries[r.key] = keyExpiry{max(1, expiry.Remaining().Milliseconds()), expiry.Deadline}
			p.keyBytes += indexEntryBytes
		}
		return nil
	})
}

// readSnapshotPage reads the first page of a range at the snapshot's revision. It returns nil if that fails x.
func (x *execution) readSnapshotPage(key, end string, withValues bool) (page *kv.RangeResult) {
	r := x.round
	request := &kv.RangeRequest{Map: r.mapID, Key: key, End: end, At: r.Revision, KeysOnly: !withValues}
	x.readLate(func() error {
		return r.snapshot.useCluster(func(ctx context.Context) (err error) {
			page, err = r.env.Range(ctx, request)
			return err
		})
	})

	if page != nil {
		page.Close()
	}
	return page
}

// addIndex makes t validate the prefixes that a wide program has read, and apply its deletions there.
func (r *round) addIndex(t *kv.Txn) {
	itemKeys := slices.Sorted(maps.Keys(r.Items))
	var runs [][]indexEntry
	for _, leaf := range r.index.leaves {
		t.If = append(t.If, r.snapshot.isUnwritten(leaf.prefix, kv.PrefixEnd(leaf.prefix)))

		for rest := leaf.entries; len(rest) > 0; {
			run := deletedRun(rest, itemKeys)
			if len(run) > 0 {
				runs = append(runs, run)
			}
			rest = rest[max(1, len(run)):]
		}
	}

	// The longest runs gain the most from being ranges.
	slices.SortStableFunc(runs, func(a, b []indexEntry) int { return len(b) - len(a) })
	ranges := 0
	for _, run := range runs {
		ranges += 1 + len(run[0].key)/rangeKeyBytes
		if len(run) >= minRangeKeys && ranges <= maxRanges {
			t.Then = append(t.Then, kv.Op{Kind: kv.OpDelete, Key: run[0].key, End: kv.After(run[len(run)-1].key)})
			continue
		}

		for _, e := range run {
			t.Then = append(t.Then, kv.Op{Kind: kv.OpDelete, Key: e.key})
		}
	}
}

// deletedRun returns the first entries, as long as they are deleted and have none of the sorted itemKeys between them. The
// program may have created such a key, which a range must not cover.
func deletedRun(entries []indexEntry, itemKeys []string) []indexEntry {
	next, _ := slices.BinarySearch(itemKeys, entries[0].key)
	for i, e := range entries {
		if !e.isDeleted || (next < len(itemKeys) && itemKeys[next] <= e.key) {
			return entries[:i]
		}
	}
	return entries
}
