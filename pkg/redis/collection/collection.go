// Package collection implements Redis's lists, hashes, sets, sorted sets and streams on ordinary keys. It performs no I/O.
//
// A collection's root is the value of its key. A small collection is entirely in its root, and a large one spills into the
// pages of a counted B+ tree. Pages never change: a commit adds new ones, deletes those that they replace, and rewrites
// the root, as in LMDB. The root is therefore a commit's only condition, and a cached page is never stale.
//
// Get a collection from [Decode] or [New], use it through [Collection.Open] and a view such as [List], and store it with
// [Collection.Encode]. The stored format is permanent, and is described in DESIGN.md.
// The CLI and the web UI only display values, with [Summarize] and [Reader].
//
// The package may import only pkg/kv, pkg/kv/redisformat and pkg/problem from this project. It is not part of the
// public API.
package collection

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math"
	mathrand "math/rand/v2"

	"understudy.example/pkg/kv"
)

const (
	// MaxElement is the size up to which an element, a member, a field with its value, or a stream's entry fits in a page.
	// Members of plain sets must not exceed it. The others continue in overflow pages.
	MaxElement = kv.MaxValue - 1<<10
	// maxLength limits the elements of a collection.
	maxLength = math.MaxInt32
)

// Type is the type of a key. Its values are stored.
type Type uint8

// The types.
const (
	TypeString Type = iota
	TypeList
	TypeHash
	TypeSet
	TypeSortedSet
	TypeStream
)

// String returns the name that Redis's TYPE reports.
func (t Type) String() string {
	names := [...]string{"string", "list", "hash", "set", "zset", "stream", unknownType}
	return names[min(int(t), len(names)-1)]
}

// ID identifies a collection for as long as it has pages, also through a rename.
type ID uint64

// NewID returns a random ID, which is not 0.
func NewID() ID { return newIDAt("", 0) }

// newIDAt returns a random ID, which is not 0, for the pages of a key that was read at revision.
//
// Randomness alone is not enough, because a virtual machine that resumes from a snapshot repeats its random numbers. The
// map's revision has advanced by then. A create-only condition on the pages would not be enough either, because other
// proxies may still cache deleted pages of the same name.
func newIDAt(key string, revision kv.Revision) ID {
	var random [16]byte
	_, _ = rand.Read(random[:]) // It never returns an error.

	sum := sha256.Sum256(append(binary.BigEndian.AppendUint64(random[:], uint64(revision)), key...))
	return ID(max(1, binary.BigEndian.Uint64(sum[:])))
}

// String returns the ID as it appears in keys.
func (id ID) String() string { return fmt.Sprintf("%016x", uint64(id)) }

// Geometry determines when a tree's nodes are split and spilled. It is not part of the format.
type Geometry struct {
	PageEntries int // at least 4
	PageBytes   int // a single entry may exceed it
	InlineBytes int // up to this size, a collection stays in its root, but see [Geometry.inlineBytes]
}

// inlineBytes returns the size up to which a collection of type t stays in its root.
//
// Every write stores the whole root in the journal. A queue is written twice for each job, but only at its ends, so a list
// or a stream spills its middle as soon as it exceeds a page. Other types stay inline for longer, because a script that
// visits thousands of hashes cannot afford a read for the pages of each.
func (g Geometry) inlineBytes(t Type) int64 {
	if t == TypeList || t == TypeStream {
		return int64(min(g.InlineBytes, g.PageBytes))
	}
	return int64(g.InlineBytes)
}

// fanout returns how many children a node may have in a collection of type t.
//
// A list's root embeds the paths to both ends, so narrower nodes make every push and pop smaller. Smaller leaves would too,
// but they would multiply the pages that a list occupies and that a trim must delete.
func (g Geometry) fanout(t Type) int {
	const listFanout = 32

	if t == TypeList {
		return min(g.PageEntries, listFanout)
	}
	return g.leafEntries(t)
}

// leafEntries returns how many entries a leaf may have in a collection of type t.
//
// A stream's root embeds the paths to both ends too, and BullMQ writes it several times for each job. Its entries are so
// small that narrow leaves matter as much as a narrow fanout. Any narrower, and one commit could no longer delete the pages
// of a million entries. A wider node is valid, and is split when it next grows.
func (g Geometry) leafEntries(t Type) int {
	const streamEntries = 16

	if t == TypeStream {
		return min(g.PageEntries, streamEntries)
	}
	return g.PageEntries
}

var (
	// DefaultGeometry balances the bytes that a write stores against the overhead of each page.
	DefaultGeometry = Geometry{PageEntries: 64, PageBytes: 4 << 10, InlineBytes: 16 << 10}
	// TinyGeometry gives a few elements a deep tree, for tests.
	TinyGeometry = Geometry{PageEntries: 4, PageBytes: 48, InlineBytes: 24}
)

// Source provides the pages and the memory of an open collection. Its methods report errors by panicking, after which the
// open copy must be discarded.
type Source interface {
	// Cached returns a page that [Ref.Matches] ref, if that needs no read, and otherwise nil.
	Cached(ref Ref) *Page
	// Fetch reads and caches the pages, and returns the first. The others are only likely to be needed.
	Fetch(refs []Ref) *Page
	// Charge accounts for memory that stays in use until the collection is encoded.
	Charge(bytes int)
	// BeginOverflow is called before an entry of that size is assembled from its overflow pages.
	BeginOverflow(bytes int)
	// Spend accounts for work, in steps of about a nanosecond.
	Spend(steps int)
}

// Collection is a version of a collection. Only a copy from [Collection.Open] may be read or modified through a view.
type Collection struct {
	id   ID
	kind Type

	main      tree
	index     tree     // of a sorted set, or the consumer groups and counters of a stream
	additions uint64   // to a hash, a set or a stream
	lastID    StreamID // of a stream

	ownerKey    string // the key in its stored owner record, or "" if it was stored without pages
	isModified  bool
	mayOverflow bool // it was stored with redisformat.OverflowVersion or later
}

// New returns an empty collection with a provisional ID. See [Collection.Encode].
func New(t Type) *Collection {
	c := &Collection{id: ID(max(1, mathrand.Uint64())), kind: t} // No page has that ID, so it need not be unique.
	if t == TypeStream {
		c.index.root = newStreamRecords()
	}
	return c
}

// ID returns the collection's ID.
func (c *Collection) ID() ID { return c.id }

// Type returns the collection's type.
func (c *Collection) Type() Type { return c.kind }

// Len returns the number of elements.
func (c *Collection) Len() int { return c.main.root.count }

// Bytes estimates the stored size of the elements.
func (c *Collection) Bytes() int64 { return c.main.root.bytes + c.index.root.bytes }

// HasPages reports whether the collection had pages when it was decoded.
func (c *Collection) HasPages() bool { return c.ownerKey != "" }

// IsModified reports whether an open copy has been modified.
func (c *Collection) IsModified() bool { return c.isModified }

// Open returns a copy of c in constant time. Afterwards c must not be modified, and its earlier copies must not be used.
func (c *Collection) Open(source Source, g Geometry) *Collection {
	opened := &struct { // One allocation holds both.
		Collection
		session
	}{Collection: *c}
	c = &opened.Collection
	c.isModified = false

	opened.session = session{
		id: c.id, shape: c.kind, source: source, geometry: g, token: token(lastToken.Add(1)), isModified: &c.isModified,
	}
	c.main.session = &opened.session
	c.index.session = &opened.session
	if c.kind == TypeStream { // Groups need wide nodes, so that one commit can delete a million deliveries.
		c.index.session = new(opened.session)
		c.index.shape = TypeHash
	}
	return c
}

// trees returns the trees that are stored, unless they are empty.
func (c *Collection) trees() []*tree {
	if c.kind == TypeSortedSet || c.kind == TypeStream {
		return []*tree{&c.main, &c.index}
	}
	return []*tree{&c.main}
}

// Refs returns the pages to which the root refers. [Page.Refs] leads to the rest.
func (c *Collection) Refs() (refs []Ref) {
	for _, t := range c.trees() {
		refs = t.root.appendRefs(refs, c.id)
	}
	return refs
}
