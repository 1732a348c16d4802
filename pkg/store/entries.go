package store

import (
	"encoding/binary"
	"sort"
	"unsafe"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
)

// packed is an entry in memory: one immutable allocation without pointers. A small entry therefore takes little more
// than its key and value, and the garbage collector need not scan it.
//
// The struct declares only the head. The rest follows it in the same allocation, so a packed must be used by pointer
// and never copied. The layout is:
//
//	4 bytes    the length of everything after the head
//	2 bytes    the length of the key; the highest bit marks a deletion
//	bytes      the key
//	uvarints   Mod, Mod - Create, Version, Lease
//	bytes      the value
type packed struct{ head [packedHead]byte }

const (
	packedHead   = 6       // the bytes of the two lengths
	tombstoneBit = 1 << 15 // the bit in the key's length that marks a deletion
)

// pack copies an entry into a new allocation.
func pack(e *kv.Entry) *packed {
	var numbers [4 * binary.MaxVarintLen64]byte
	n := appendNumbers(numbers[:0], uint64(e.Mod), uint64(e.Mod-e.Create), e.Version, uint64(e.Lease))
	size := len(e.Key) + len(n) + len(e.Value)
	b := make([]byte, packedHead, packedHead+size)
	binary.LittleEndian.PutUint32(b, uint32(size))
	binary.LittleEndian.PutUint16(b[4:], uint16(len(e.Key)))
	if e.Deleted() {
		b[5] |= tombstoneBit >> 8
	}
	b = append(append(append(b, e.Key...), n...), e.Value...)
	return (*packed)(unsafe.Pointer(unsafe.SliceData(b)))
}

// packedKey returns an entry that has only a key, for searching a tree. It must not be unpacked.
func packedKey(key string) *packed {
	b := make([]byte, packedHead+len(key))
	binary.LittleEndian.PutUint32(b, uint32(len(key)))
	binary.LittleEndian.PutUint16(b[4:], uint16(len(key)))
	copy(b[packedHead:], key)
	return (*packed)(unsafe.Pointer(unsafe.SliceData(b)))
}

// unpack returns the entry. Its key and value share the memory of p.
func (p *packed) unpack() kv.Entry {
	text, n := p.text(), p.keySize()
	d := kv.NewDecoder(text[n:])
	mod := kv.Revision(d.Number())
	return kv.Entry{
		Key:     text[:n],
		Mod:     mod,
		Create:  mod - kv.Revision(d.Number()),
		Version: d.Number(),
		Lease:   kv.LeaseID(d.Number()),
		Value:   d.Rest(),
	}
}

// entry is like unpack, but returns a pointer. It returns nil if p is nil.
func (p *packed) entry() *kv.Entry {
	if p == nil {
		return nil
	}
	return new(p.unpack())
}

func (p *packed) key() string {
	return unsafe.String((*byte)(unsafe.Pointer(p)), packedHead+p.keySize())[packedHead:]
}

// mod returns the revision of the last write.
func (p *packed) mod() kv.Revision {
	return kv.Revision(kv.NewDecoder(p.text()[p.keySize():]).Number())
}

func (p *packed) deleted() bool { return binary.LittleEndian.Uint16(p.head[4:])&tombstoneBit != 0 }

// text returns everything after the head. It shares the memory of p.
func (p *packed) text() string {
	return unsafe.String((*byte)(unsafe.Pointer(p)), packedHead+p.size())[packedHead:]
}

// size returns the length of text.
func (p *packed) size() int { return int(binary.LittleEndian.Uint32(p.head[:4])) }

func (p *packed) keySize() int { return int(binary.LittleEndian.Uint16(p.head[4:]) &^ tombstoneBit) }

// entryOverhead is the memory of an entry besides its key and value, in bytes. The
// measured value is 26 to 30, with 200,000 entries.
const entryOverhead = 32

func entrySize(key, value int) int64 { return int64(key + value + entryOverhead) }

func sizeOf(e *kv.Entry) int64 { return entrySize(len(e.Key), len(e.Value)) }

// entries is a copy-on-write B-tree of entries, in the order of their keys.
type entries = btree.BTreeG[*packed]

// degree is the degree of all B-trees. The first change after a view was taken copies one node on each level, so the
// nodes are smaller than would be best for lookups.
const degree = 24

// nodeSize is about the size of a leaf, in bytes. It estimates what a change must copy if a view shares the leaf.
const nodeSize = 2 * degree * 8

func newEntries() *entries {
	less := func(a, b *packed) bool { return a.key() < b.key() }
	return btree.NewBTreeGOptions(less, btree.Options{Degree: degree, NoLocks: true})
}

// ascend calls fn with the entries of a range in order, until fn returns false. Everywhere in this package, key and
// end mean the same as in [kv.RangeRequest]: an empty end selects key alone, and [kv.NoEnd] all keys from key on.
func ascend(tree *entries, key, end string, fn func(*packed) bool) {
	if end == "" {
		if p, ok := tree.Get(packedKey(key)); ok {
			fn(p)
		}
		return
	}
	tree.Ascend(packedKey(key), func(p *packed) bool {
		return (end == kv.NoEnd || p.key() < end) && fn(p)
	})
}

// count returns the number of keys in a range.
func count(tree *entries, key, end string) int {
	switch end {
	case "":
		if _, ok := tree.Get(packedKey(key)); ok {
			return 1
		}
		return 0
	case kv.NoEnd:
		return tree.Len() - rank(tree, key)
	}
	return rank(tree, end) - rank(tree, key)
}

// rank returns how many keys are before key.
func rank(tree *entries, key string) int {
	return sort.Search(tree.Len(), func(i int) bool {
		p, _ := tree.GetAt(i)
		return p.key() >= key
	})
}
