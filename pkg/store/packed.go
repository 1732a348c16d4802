package store

import (
	"encoding/binary"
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

// text returns what follows the beginning. It shares the memory of the entry.
func (p *packed) text() string {
	return unsafe.String((*byte)(unsafe.Pointer(p)), packedHead+p.size())[packedHead:]
}

// size returns the length of text.
func (p *packed) size() int { return int(binary.LittleEndian.Uint32(p.head[:4])) }

func (p *packed) keySize() int { return int(binary.LittleEndian.Uint16(p.head[4:]) &^ deletion) }

func (p *packed) deleted() bool { return binary.LittleEndian.Uint16(p.head[4:])&deletion != 0 }

func (p *packed) key() string {
	return unsafe.String((*byte)(unsafe.Pointer(p)), packedHead+p.keySize())[packedHead:]
}

// mod returns the revision of the last write.
func (p *packed) mod() kv.Revision {
	return kv.Revision(kv.NewDecoder(p.text()[p.keySize():]).Number())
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

// entries has packed entries in the order of their keys.
type entries = btree.BTreeG[*packed]

// copyOfEntries copies a tree that does not change any more. Its own method Copy would mark the
// original.
func copyOfEntries(tree *entries) *entries {
	shared := *tree
	return shared.Copy()
}

func newEntries() *entries {
	return btree.NewBTreeGOptions(func(a, b *packed) bool { return a.key() < b.key() }, btree.Options{Degree: degree, NoLocks: true})
}
