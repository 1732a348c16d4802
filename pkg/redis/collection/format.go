package collection

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// This file implements DESIGN.md.

const (
	marker        = redisformat.Marker
	formatVersion = redisformat.Version

	idOffset       = redisformat.IDOffset
	versionOffset  = redisformat.VersionOffset
	typeOffset     = redisformat.TypeOffset
	checksumOffset = redisformat.ChecksumOffset
	headerBytes    = redisformat.HeaderBytes

	// These limits bound the memory of a decoded value.
	maxHeight        = 40
	maxNodeLength    = 256
	maxEmbeddedBytes = 64 << 10 // the sizes of all nodes in a root
)

// ErrVersion reports a value that a later release has written.
var ErrVersion = errors.New("unknown version of the collection format")

func rootPrefix(id ID) string { return marker + bigEndian(uint64(id)) }

func appendHeader(b []byte, id ID, t Type) []byte {
	return append(binary.BigEndian.AppendUint64(append(b, marker...), uint64(id)), formatVersion, byte(t), 0, 0, 0, 0)
}

func seal(key string, root []byte) string {
	binary.BigEndian.PutUint32(root[checksumOffset:], redisformat.Checksum(key, root))
	return string(root)
}

// EncodeString returns the value that stores a Redis string. That is text itself, unless it would pass for a root.
func EncodeString(key, text string) string {
	if !redisformat.IsRoot(key, text) {
		return text
	}
	return seal(key, append(appendHeader(nil, 0, TypeString), text...))
}

// WithID returns a valid root with another ID. The pages keep their names and their contents.
func WithID(key, root string, id ID) string {
	return seal(key, []byte(rootPrefix(id)+root[versionOffset:]))
}

// TypeOf returns the type of a key's value without decoding it. That of an unknown version may be invalid.
func TypeOf(key, value string) Type {
	if !redisformat.IsRoot(key, value) {
		return TypeString
	}
	return Type(value[typeOffset])
}

// Value is a decoded value.
type Value struct {
	Collection *Collection // nil for a string, unless that is stored in overflow pages
	Text       string
}

// Type returns the value's type.
func (v Value) Type() Type {
	if v.Collection == nil {
		return TypeString
	}
	return v.Collection.kind
}

// Decode decodes the value of a key, which may be untrusted. Anything that lacks a root's marker and checksum is a string.
// The error wraps [ErrVersion] or [kv.ErrMalformed].
func Decode(key, value string) (Value, error) {
	switch {
	case !redisformat.IsRoot(key, value):
		return Value{Text: value}, nil
	case !redisformat.HasKnownVersion(value) || Type(value[typeOffset]) > TypeStream:
		return Value{}, fmt.Errorf("%w: upgrade this program", ErrVersion)
	case Type(value[typeOffset]) == TypeString && value[versionOffset] == formatVersion:
		return Value{Text: value[headerBytes:]}, nil
	}

	c := &Collection{id: ID(readUint64(value[idOffset:])), kind: Type(value[typeOffset])}
	c.mayOverflow = value[versionOffset] >= redisformat.OverflowVersion

	d := &decoder{Decoder: kv.NewDecoder(value[headerBytes:]), budget: maxEmbeddedBytes}
	length := d.number(maxLength)
	for _, counter := range c.counters() {
		*counter = d.Uvarint()
	}

	if length == 0 && c.kind != TypeStream {
		d.Fail("empty %v", c.kind)
	}
	c.main.root = d.tree(length)

	// The extended version changes the layout only of a stream's root.
	switch {
	case c.kind == TypeSortedSet:
		c.index.root = d.tree(length)
	case c.kind == TypeStream && value[versionOffset] == redisformat.ExtendedVersion:
		c.index.root = d.link(d.number(maxHeight))
		c.additions = d.Uvarint()
	}
	if c.kind == TypeString && !c.main.root.overflows() {
		d.Fail("string without overflow pages")
	}

	if err := d.End(); err != nil {
		return Value{}, err
	}
	if d.hasPages {
		c.ownerKey = key
	}
	return Value{Collection: c}, nil
}

// counters returns the fields that a root stores after the length.
func (c *Collection) counters() []*uint64 {
	switch c.kind {
	case TypeHash, TypeSet:
		return []*uint64{&c.additions}
	case TypeStream:
		return []*uint64{&c.lastID.Milliseconds, &c.lastID.Sequence}
	case TypeString, TypeList, TypeSortedSet:
	}
	return nil
}

// Ref identifies a page, and describes what it must contain.
type Ref struct {
	ID   ID
	Name PageName
	summary
}

// Matches reports whether p has the height and the totals that r expects. Otherwise the collection is corrupt.
func (r Ref) Matches(p *Page) bool { return p.summary == r.summary }

// LeafBytes returns the size of the entries in the page itself, which is 0 unless it is a leaf.
func (r Ref) LeafBytes() int64 {
	if r.height > 0 {
		return 0
	}
	return r.bytes
}

// Page is a decoded page. It is immutable.
type Page struct {
	summary
	node  *node
	value string
}

// Value returns the page as it is stored.
func (p *Page) Value() string { return p.value }

// DecodePage decodes the value of a page, which may be untrusted. It keeps value alive.
func DecodePage(value string) (*Page, error) {
	d := &decoder{Decoder: kv.NewDecoder(value)}
	if d.Byte() != formatVersion {
		return nil, ErrVersion
	}

	n := d.node(d.number(maxHeight))
	if err := d.End(); err != nil {
		return nil, err
	}
	return &Page{summary: n.summarize(), node: n, value: value}, nil
}

// Memory estimates the page's size in bytes, including its value.
func (p *Page) Memory() int {
	return 128 + p.sizeOf(p.node) + 40*len(p.node.entries) + 64*len(p.node.children)
}

// Ref returns the only reference with the given ID and name that matches p.
func (p *Page) Ref(id ID, name PageName) Ref { return Ref{ID: id, Name: name, summary: p.summary} }

// Refs returns the pages to which p refers, if it belongs to the given collection.
func (p *Page) Refs(id ID) []Ref { return (&link{node: p.node}).appendRefs(nil, id) }

type decoder struct {
	*kv.Decoder
	budget   int // bytes for embedded nodes
	hasPages bool
}

func (d *decoder) number(limit int) int {
	n := d.Uvarint()
	if n > uint64(limit) {
		d.Fail("%d exceeds %d", n, limit)
		return 0
	}
	return int(n)
}

// tree decodes a tree that must have length entries. An empty one is not stored.
func (d *decoder) tree(length int) (root link) {
	if length > 0 {
		root = d.link(d.number(maxHeight))
	}
	if root.count != length {
		d.Fail("%d entries instead of %d", root.count, length)
	}
	return root
}

func (d *decoder) link(height int) (l link) {
	l.count = d.number(maxLength)
	if l.count > 0 {
		l.height = height
		l.bytes = int64(min(d.Uvarint(), maxLength*kv.MaxValue))
		l.page = PageName{Batch: ID(readUint64(d.Bytes(8))), Index: uint32(d.number(math.MaxInt32))}
		d.hasPages = true
		if l.overflows() && (l.count > 1 || l.bytes > maxEntryBytes) {
			d.Fail("leaf with %d entries of %d bytes", l.count, l.bytes)
		}
		return l
	}

	l.node = d.node(height)
	l.summary = l.node.summarize()
	d.budget -= l.sizeOf(l.node)
	if d.budget < 0 {
		d.Fail("too many embedded nodes")
	}
	return l
}

func (d *decoder) node(height int) *node {
	length := d.number(maxNodeLength)
	if length == 0 {
		d.Fail("empty node")
	}

	if height == 0 {
		entries := make([]entry, length)
		for i := range entries {
			entries[i] = entry{key: d.Text(), value: d.Text()}
		}
		return &node{entries: entries}
	}

	children := make([]link, length)
	var count int64
	for i := 0; i < length && d.Err() == nil; i++ {
		separator := d.Text()
		children[i] = d.link(height - 1)
		children[i].separator = separator
		count += int64(children[i].count)
	}

	if count > maxLength {
		d.Fail("%d entries", count)
	}
	return &node{children: children}
}

// Change holds the writes that store a collection. Their commit must be conditional on the root that was decoded.
type Change struct {
	Root    string
	Scope   Scope            // of the new pages
	Pages   []string         // their values, by [PageName.Index]
	Origins map[int]PageName // likewise, the stored pages from which some of them were copied
	Dropped []PageName
	Ops     []kv.Op // delete the dropped pages, and maintain the owner record

	HasOverflow bool // some of Pages are overflow pages
}

// Name returns the name of a new page.
func (c *Change) Name(index int) PageName {
	return PageName{Batch: c.Scope.Batch, Index: uint32(index)}
}

// Encode returns the change that stores c under key, which the caller has read at revision of the map. Only a stream may
// be empty. A collection that gets its first pages is stored with a new ID.
func (c *Collection) Encode(key string, g Geometry, revision kv.Revision) *Change {
	e := &encoder{
		Change:       &Change{Scope: Scope{Folder: pageFolder(key), ID: c.id}},
		newID:        func() ID { return newIDAt(key, revision) },
		isSmall:      c.Bytes() <= g.inlineBytes(c.kind),
		maxNodeBytes: 2 * g.PageBytes,
		budget:       maxEmbeddedBytes,
	}

	buffer := getBuffer()
	root := binary.AppendUvarint(appendHeader(*buffer, c.id, c.kind), uint64(c.Len()))
	for _, counter := range c.counters() {
		root = binary.AppendUvarint(root, *counter)
	}
	for _, t := range c.trees() {
		e.Dropped = append(e.Dropped, t.dropped...)
		if t.root.count == 0 {
			continue
		}

		// Queues change at their ends, so most of their commits then write only the root.
		var embedded edges
		if t == &c.main && c.kind != TypeHash && c.kind != TypeSet {
			embedded = bothEdges
		}
		root = e.appendLink(binary.AppendUvarint(root, uint64(t.root.height)), &t.root, true, embedded)
	}

	if c.hasRecords() {
		root = binary.AppendUvarint(root, c.additions)
	}

	root[versionOffset] = c.version(e.HasOverflow)
	if e.hasPages && !c.HasPages() {
		e.Scope.ID = e.newID()
		copy(root, rootPrefix(e.Scope.ID))
	}
	e.Root = seal(key, root)
	putBuffer(buffer, root)

	whole := Scope{Folder: e.Scope.Folder, ID: e.Scope.ID}
	if c.HasPages() && !e.hasPages {
		e.Ops = whole.DeleteOps()
		return e.Change
	}
	if e.hasPages && c.ownerKey != key {
		e.Ops = append(e.Ops, kv.Op{Kind: kv.OpPut, Key: whole.OwnerKey(), Value: key})
	}
	for _, name := range e.Dropped {
		e.Ops = append(e.Ops, kv.Op{Kind: kv.OpDelete, Key: whole.PageKey(name)})
	}
	return e.Change
}

// version returns the lowest version that c's root can have.
func (c *Collection) version(addsOverflow bool) byte {
	// Only a read of all pages could tell whether a large collection still has an overflowing entry.
	mayOverflow := addsOverflow || (c.mayOverflow && c.Bytes() > maxLeafBytes)

	switch {
	case c.hasRecords():
		return redisformat.ExtendedVersion
	case mayOverflow && c.kind == TypeSortedSet: // The key of a large member is not its name.
		return redisformat.ExtendedVersion
	case mayOverflow:
		return redisformat.OverflowVersion
	}
	return formatVersion
}

// buffers holds the space in which roots and pages are encoded, before they are copied into strings.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

func getBuffer() *[]byte { return buffers.Get().(*[]byte) }

// putBuffer returns a buffer to the pool, with the slice that it has grown into.
func putBuffer(buffer *[]byte, grown []byte) {
	if cap(grown) <= 2*maxEmbeddedBytes {
		*buffer = grown[:0]
		buffers.Put(buffer)
	}
}

type encoder struct {
	*Change
	newID        func() ID
	isSmall      bool // all nodes that are in memory should be embedded
	maxNodeBytes int  // of any other embedded node
	budget       int
	hasPages     bool
}

// nextName returns the name of the next page. Most changes add none, and so need no batch.
func (e *encoder) nextName() PageName {
	if e.Scope.Batch == 0 {
		e.Scope.Batch = e.newID()
		e.Origins = map[int]PageName{}
	}
	return e.Name(len(e.Pages))
}

// addPage adds a page for n, after those of its children, and returns its name.
func (e *encoder) addPage(n *node, height int) PageName {
	buffer := getBuffer()
	page := append(slices.Grow(*buffer, n.size()+entryOverhead), formatVersion, byte(height))
	page = e.appendNode(page, n, false, edges{})

	name := e.nextName()
	e.Pages = append(e.Pages, string(page))
	putBuffer(buffer, page)
	return name
}

// appendLink appends l. If its node is in memory, it embeds that or adds a page for it.
func (e *encoder) appendLink(b []byte, l *link, mayEmbed bool, where edges) []byte {
	name := l.page
	if l.node != nil {
		size := l.sizeOf(l.node)
		if mayEmbed && size <= e.budget && (e.isSmall || size <= e.maxNodeBytes) {
			e.budget -= size
			return e.appendNode(append(slices.Grow(b, size), 0), l.node, true, where)
		}

		if l.overflows() {
			name = e.addOverflow(l.node.entries[0])
		} else {
			name = e.addPage(l.node, l.height)
			if l.page != (PageName{}) {
				e.Origins[int(name.Index)] = l.page
			}
		}
	}

	e.hasPages = true
	b = binary.AppendUvarint(b, uint64(l.count))
	b = binary.AppendUvarint(b, uint64(l.bytes))
	b = binary.BigEndian.AppendUint64(b, uint64(name.Batch))
	return binary.AppendUvarint(b, uint64(name.Index))
}

func (e *encoder) appendNode(b []byte, n *node, isEmbedded bool, where edges) []byte {
	b = binary.AppendUvarint(b, uint64(n.length()))
	for _, item := range n.entries {
		b = kv.AppendText(kv.AppendText(b, item.key), item.value)
	}

	for i := range n.children {
		child, childEdges := &n.children[i], where.of(n, i)
		mayEmbed := isEmbedded && (e.isSmall || childEdges != edges{})
		b = e.appendLink(kv.AppendText(b, child.separator), child, mayEmbed, childEdges)
	}
	return b
}
