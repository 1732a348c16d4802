package store

import (
	"encoding/binary"
	"sort"
	"unsafe"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
)

// packed is an entry in memory: one immutable object without pointers. So a small entry takes
// little more than its texts, and the garbage collector need not look into it.
//
// This is its beginning: the length of all that follows in 4 bytes, and that of the key in 2, of which
// the highest bit marks a deletion. Then come the key, the numbers, and the value.
type packed struct{ head [packedHead]byte }

const (
	packedHead = 6
	deletion   = 1 << 15
)

func pack(e *kv.Entry) *packed {
	var numbers [4 * binary.MaxVarintLen64]byte
	n := appendNumbers(numbers[:0], uint64(e.Mod), uint64(e.Mod-e.Create), e.Version, uint64(e.Lease))
	size := len(e.Key) + len(n) + len(e.Value)
	b := make([]byte, packedHead, packedHead+size)
	binary.LittleEndian.PutUint32(b, uint32(size))
	binary.LittleEndian.PutUint16(b[4:], uint16(len(e.Key)))
	if e.Deleted() {
		b[5] |= deletion >> 8
	}
	b = append(append(append(b, e.Key...), n...), e.Value...)
	return (*packed)(unsafe.Pointer(unsafe.SliceData(b)))
}

// packedKey returns what finds the entry of a key.
func packedKey(key string) *packed {
	b := make([]byte, packedHead+len(key))
	binary.LittleEndian.PutUint32(b, uint32(len(key)))
	binary.LittleEndian.PutUint16(b[4:], uint16(len(key)))
	copy(b[packedHead:], key)
	return (*packed)(unsafe.Pointer(unsafe.SliceData(b)))
}

// unpack returns the entry. Its texts share the memory of p.
func (p *packed) unpack() kv.Entry {
	text, n := p.text(), p.keySize()
	d := kv.NewDecoder(text[n:])
	mod := kv.Revision(d.Number())
	return kv.Entry{Key: text[:n], Mod: mod, Create: mod - kv.Revision(d.Number()), Version: d.Number(), Lease: kv.LeaseID(d.Number()), Value: d.Rest()}
}

// entry returns the entry; nil if there is none.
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

func (p *packed) deleted() bool { return binary.LittleEndian.Uint16(p.head[4:])&deletion != 0 }

// text returns what follows the beginning. It shares the memory of the entry.
func (p *packed) text() string {
	return unsafe.String((*byte)(unsafe.Pointer(p)), packedHead+p.size())[packedHead:]
}

// size returns the length of text.
func (p *packed) size() int { return int(binary.LittleEndian.Uint32(p.head[:4])) }

func (p *packed) keySize() int { return int(binary.LittleEndian.Uint16(p.head[4:]) &^ deletion) }

// entryOverhead is the memory of an entry besides its key and value, in bytes. The
// measured value is 26 to 30, with 200,000 entries.
const entryOverhead = 32

func entrySize(key, value int) int64 { return int64(key + value + entryOverhead) }

func sizeOf(e *kv.Entry) int64 { return entrySize(len(e.Key), len(e.Value)) }

// entries has packed entries in the order of their keys.
type entries = btree.BTreeG[*packed]

// degree of the B-tree. The first change after a view copies one node on each level. So
// the nodes are smaller than would be best for lookups.
const degree = 24

// nodeSize is about the size of a leaf, in bytes. A change copies one that a view has.
const nodeSize = 2 * degree * 8

func newEntries() *entries {
	return btree.NewBTreeGOptions(func(a, b *packed) bool { return a.key() < b.key() }, btree.Options{Degree: degree, NoLocks: true})
}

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
