package readcache

import (
	"hash/maphash"
	"math"
	"strings"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"understudy.example/pkg/kv"
)

const (
	// entryOverhead is the memory of an entry and its index, without the key and the value.
	entryOverhead = 320
	// minEntries limits an entry to this fraction of the cache, so that one value cannot displace all others.
	minEntries = 16
	// eagerEntries is the number of entries below which a key is kept on its first read.
	eagerEntries = 4096
	// The doorkeeper is cleared after doorkeeperKeys keys, so it wrongly admits at most one key in 16.
	doorkeeperKeys = 1 << 16
	doorkeeperBits = 16 * doorkeeperKeys
)

// entry is the immutable result of reading one key.
type entry struct {
	seq      kv.Seq // of the state that was read
	revision kv.Revision
	value    []*kv.Entry // empty if the key is missing
	deadline kv.Instant
	bytes    int64
}

// entries is an LRU cache that is limited in bytes. It is safe for concurrent use.
type entries struct {
	maxBytes int64
	seed     maphash.Seed

	mu    sync.Mutex // guards the fields below
	lru   *simplelru.LRU[string, *entry]
	bytes int64
	// doorkeeper is a Bloom filter of the keys that were read, as in TinyLFU. Storing every key would make reads that never
	// repeat pay for allocation and garbage collection, and let them displace the useful entries.
	doorkeeper [doorkeeperBits / 64]uint64
	bitsSet    int
}

func newEntries(maxBytes int64) *entries {
	s := &entries{maxBytes: maxBytes, seed: maphash.MakeSeed()}
	s.lru, _ = simplelru.NewLRU(math.MaxInt, func(_ string, e *entry) { s.bytes -= e.bytes }) // The size is valid.
	return s
}

// appendAll appends an entry for each read. It returns nil if one is missing, or if a node might reject that much data.
func (s *entries) appendAll(found []*entry, reads []kv.Op) []*entry {
	s.mu.Lock()
	defer s.mu.Unlock()

	var bytes int64
	for i := range reads {
		e, ok := s.lru.Get(reads[i].Key)
		if !ok || bytes+e.bytes > kv.MaxRead {
			return nil
		}
		found = append(found, e)
		bytes += e.bytes
	}
	return found
}

// addAll offers the results of reads to the cache.
func (s *entries) addAll(reads []kv.Op, res *kv.TxnResult) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for i := range reads {
		key := reads[i].Key
		if old, ok := s.lru.Peek(key); ok {
			s.replace(key, old, res.Header, res.Op(i))
		} else if s.admit(key) {
			s.replace(key, new(entry), res.Header, res.Op(i))
		}
	}
}

// admit records a read of a key that has no entry, and reports whether it should get one.
func (s *entries) admit(key string) bool {
	if s.lru.Len() < eagerEntries && s.bytes < s.maxBytes/2 {
		return true
	}

	hash := maphash.String(s.seed, key) % doorkeeperBits
	word, bit := &s.doorkeeper[hash/64], uint64(1)<<(hash%64)
	if *word&bit != 0 {
		return true
	}

	if s.bitsSet == doorkeeperKeys {
		clear(s.doorkeeper[:])
		s.bitsSet = 0
	}
	*word |= bit
	s.bitsSet++
	return false
}

// replace stores a result in place of old. It copies the strings, which would pin a whole request or response.
func (s *entries) replace(key string, old *entry, header kv.Header, result kv.OpResult) {
	s.lru.Remove(key)

	e := &entry{seq: header.Seq, revision: header.Revision, deadline: result.Expiry.Deadline}
	length := len(key)
	if len(result.Entries) > 0 {
		length += len(result.Entries[0].Value)
	}
	e.bytes = entryOverhead + int64(length+length/4) // The allocator rounds sizes up by as much as a quarter.
	if e.bytes > s.maxBytes/minEntries {
		return
	}

	switch {
	case len(result.Entries) == 0:
		key = strings.Clone(key)
	case len(old.value) > 0 && *old.value[0] == *result.Entries[0]: // Often only the read lease had expired.
		key = old.value[0].Key
		e.value = old.value
	default:
		key = strings.Clone(key)
		value := *result.Entries[0]
		value.Key = key
		value.Value = strings.Clone(value.Value)
		e.value = []*kv.Entry{&value}
	}

	s.lru.Add(key, e)
	s.bytes += e.bytes
	for s.bytes > s.maxBytes {
		s.lru.RemoveOldest()
	}
}
