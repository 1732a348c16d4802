package store

import (
	"github.com/cespare/xxhash/v2"
	"github.com/tidwall/btree"
)

// keyed is the stored answer for a client's own key. It is immutable.
type keyed struct {
	key    string
	client uint32 // that chose it, as in [kv.ID]
	answer answer
	time   int64  // the map's time
	next   *keyed // another key with the same hash
}

// keyTable stores the answers for clients' own keys. The zero value is empty.
type keyTable struct {
	// byHash finds keys by their hash. A tree of the keys themselves is several times
	// slower, because each comparison loads the text of another key.
	byHash *btree.Map[uint32, *keyed]
	// bySeq has the answers by the seq of their records, which is also the order of
	// their age.
	bySeq *btree.Map[uint64, *keyed]
	// counts has the number of keys of each client that is known.
	counts *btree.Map[uint32, int]
}

// share returns a copy that can be changed independently.
func (t *keyTable) share() keyTable {
	if t.byHash == nil {
		return keyTable{}
	}
	return keyTable{t.byHash.Copy(), t.bySeq.Copy(), t.counts.Copy()}
}

func (t *keyTable) get(key string) *keyed {
	if t.byHash == nil {
		return nil
	}
	k, _ := t.byHash.Get(hashOf(key))
	for k != nil && k.key != key {
		k = k.next
	}
	return k
}

func hashOf(key string) uint32 { return uint32(xxhash.Sum64String(key)) }

func (t *keyTable) len() int {
	if t.bySeq == nil {
		return 0
	}
	return t.bySeq.Len()
}

// add stores an answer. Its key must be new.
func (t *keyTable) add(k *keyed) {
	if t.byHash == nil {
		t.byHash, t.bySeq, t.counts = btree.NewMap[uint32, *keyed](degree), btree.NewMap[uint64, *keyed](degree), btree.NewMap[uint32, int](degree)
	}
	if same, collides := t.byHash.Set(hashOf(k.key), k); collides {
		linked := *k
		linked.next = same
		k = &linked
		t.byHash.Set(hashOf(k.key), k)
	}
	t.bySeq.Set(uint64(k.answer.seq), k)
	t.count(k.client, 1)
}

// of returns how many keys of a client are stored; 0 for one that is not known.
func (t *keyTable) of(client uint32) int {
	if t.counts == nil {
		return 0
	}
	n, _ := t.counts.Get(client)
	return n
}

func (t *keyTable) count(client uint32, more int) {
	switch n := t.of(client) + more; {
	case client == 0:
	case n == 0:
		t.counts.Delete(client)
	default:
		t.counts.Set(client, n)
	}
}

// oldest returns the oldest answer, or nil.
func (t *keyTable) oldest() *keyed {
	if t.bySeq == nil {
		return nil
	}
	_, k, _ := t.bySeq.Min()
	return k
}

// newest returns the newest answer, or nil.
func (t *keyTable) newest() *keyed {
	if t.bySeq == nil {
		return nil
	}
	_, k, _ := t.bySeq.Max()
	return k
}

// dropsPerRecord bounds how many keys one record can drop. Otherwise the first write
// after a long pause could have to drop a million of them.
const dropsPerRecord = 16

// expire drops expired keys, the oldest first. It returns what their answers have taken.
func (t *keyTable) expire(now int64) (bytes int64) {
	for range dropsPerRecord {
		k := t.oldest()
		if k == nil || !expired(k.time, now) {
			break
		}
		bytes += k.answer.size()
		t.drop(k.key)
		t.bySeq.Delete(uint64(k.answer.seq))
		t.count(k.client, -1)
	}
	return bytes
}

// drop removes a key from the list of its hash. It copies the list, which other tables
// may share.
func (t *keyTable) drop(key string) {
	hash := hashOf(key)
	first, _ := t.byHash.Get(hash)
	if rest := first.without(key); rest != nil {
		t.byHash.Set(hash, rest)
	} else {
		t.byHash.Delete(hash)
	}
}

func (k *keyed) without(key string) *keyed {
	switch {
	case k == nil:
		return nil
	case k.key == key:
		return k.next
	}
	c := *k
	c.next = k.next.without(key)
	return &c
}
