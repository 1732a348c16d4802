package rdb

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"understudy.example/pkg/redis/collection"
)

// The limits of a node, which are Redis's defaults. A single entry may exceed them.
const (
	maxNodeEntries = 100
	maxNodeBytes   = 4 << 10
)

func (w *Writer) stream(s collection.Stream) {
	lengths := nodeLengths(s)
	w.count(len(lengths))

	var first collection.StreamID
	var entries []collection.StreamEntry
	var node listpack
	for e := range s.Range(s.Whole()) {
		if first == (collection.StreamID{}) {
			first = e.ID
		}
		if entries = append(entries, e); len(entries) == int(lengths[0]) {
			node.addEntries(entries)
			w.count(rawIDBytes)
			w.rawID(entries[0].ID)
			w.listpack(node)

			clear(entries) // They may be large.
			clear(node)
			entries, node, lengths = entries[:0], node[:0], lengths[1:]
		}
	}

	// Unknown counters get the values that Redis assumes for a file that has none.
	maxDeleted, _ := s.MaxDeletedID()
	additions, _ := s.Additions()
	additions = max(additions, int64(s.Len()))
	w.count(s.Len())
	w.id(s.LastID())
	w.id(first)
	w.id(maxDeleted)
	w.length(uint64(additions))

	w.count(s.GroupCount())
	for g := range s.Groups() {
		w.group(g, additions)
	}
}

// nodeLengths divides the entries into nodes. That takes a pass of its own, because the number of nodes comes first.
func nodeLengths(s collection.Stream) (lengths []uint8) {
	bytes := 0
	for size := range s.Sizes(s.Whole()) {
		bytes += size
		if len(lengths) == 0 || lengths[len(lengths)-1] == maxNodeEntries || bytes > maxNodeBytes {
			lengths, bytes = append(lengths, 0), size
		}
		lengths[len(lengths)-1]++
	}
	return lengths
}

// addEntries makes p a node of a stream.
func (p *listpack) addEntries(entries []collection.StreamEntry) {
	base := entries[0]
	p.addIntegers(int64(len(entries)), 0, int64(len(base.Fields)/2))
	for pair := range slices.Chunk(base.Fields, 2) {
		p.addText(pair[0])
	}
	p.addIntegers(0)

	for _, e := range entries {
		checkPortable(e)
		milliseconds, sequence := int64(e.ID.Milliseconds-base.ID.Milliseconds), int64(e.ID.Sequence-base.ID.Sequence)
		before := len(*p)
		if haveSameNames(e, base) {
			p.addIntegers(entrySharesNames, milliseconds, sequence)
			for pair := range slices.Chunk(e.Fields, 2) {
				p.addText(pair[1])
			}
		} else {
			p.addIntegers(0, milliseconds, sequence, int64(len(e.Fields)/2))
			for _, text := range e.Fields {
				p.addText(text)
			}
		}
		p.addIntegers(int64(len(*p) - before))
	}
}

// checkPortable fails for an entry that has no portable encoding; see [appendBackLength]. A server that expects the other
// form would load the entry, and crash when it is read. Other types avoid listpacks, but a stream cannot.
func checkPortable(e collection.StreamEntry) {
	const headBytes = 5

	for _, text := range e.Fields {
		if size := headBytes + len(text); size == 1<<14-1 || size == 1<<21-1 || size == 1<<28-1 {
			fail(fmt.Errorf("the stream's entry %s has a field of exactly %d bytes, which Redis 7 and 8 encode incompatibly: "+
				"delete that entry, or run understudy redis copy into a running server", e.ID, len(text)))
		}
	}
}

func haveSameNames(a, b collection.StreamEntry) bool {
	if len(a.Fields) != len(b.Fields) {
		return false
	}
	for i := 0; i < len(a.Fields); i += 2 {
		if a.Fields[i] != b.Fields[i] {
			return false
		}
	}
	return true
}

func (w *Writer) group(g collection.Group, additions int64) {
	w.text(g.Name)
	w.id(g.LastID())
	w.length(uint64(additions - int64(g.Unread().Len()))) // the entries that it has read

	pending := g.Pending()
	w.count(pending.Len())
	for d := range pending.Range(collection.Span{To: pending.Len()}) {
		w.rawID(d.ID)
		w.fixed(uint64(d.Time))
		w.length(uint64(d.Count))
	}

	const batch = 4096
	w.count(g.ConsumerCount())
	for c := range g.Consumers() {
		w.text(c.Name)
		w.fixed(uint64(c.SeenAt))

		owned := g.PendingOf(c.Name)
		count := owned.Len()
		w.count(count)
		for from := 0; from < count; from += batch {
			for _, id := range owned.IDs(collection.Span{From: from, To: from + batch}) {
				w.rawID(id)
			}
		}
	}
}

func (w *Writer) id(id collection.StreamID) {
	w.length(id.Milliseconds)
	w.length(id.Sequence)
}

func (w *Writer) rawID(id collection.StreamID) {
	var raw [rawIDBytes]byte
	binary.BigEndian.PutUint64(raw[:], id.Milliseconds)
	binary.BigEndian.PutUint64(raw[8:], id.Sequence)
	w.raw(string(raw[:]))
}

// listpack holds the items of a node until their total size is known. It does not copy their texts, which may be large.
type listpack []listpackItem

type listpackItem struct {
	head     [9]byte // the encoding, with the integer or the text's length
	headSize int
	text     string
}

func (i listpackItem) size() uint64 { return uint64(i.headSize + len(i.text)) }

// add appends an item whose first byte is followed by the lowest size bytes of n.
func (p *listpack) add(first byte, n uint64, size int, text string) {
	item := listpackItem{head: [9]byte{first}, headSize: 1 + size, text: text}
	binary.LittleEndian.PutUint64(item.head[1:], n)
	*p = append(*p, item)
}

func (p *listpack) addIntegers(numbers ...int64) {
	for _, n := range numbers {
		switch {
		case 0 <= n && n < itemShortText:
			p.add(byte(n), 0, 0, "")
		case n == int64(int16(n)):
			p.add(itemInteger16, uint64(n), 2, "")
		case n == int64(int32(n)):
			p.add(itemInteger32, uint64(n), 4, "")
		default:
			p.add(itemInteger64, uint64(n), 8, "")
		}
	}
}

func (p *listpack) addText(text string) {
	switch n := uint64(len(text)); {
	case n < 1<<6:
		p.add(itemShortText|byte(n), 0, 0, text)
	case n < 1<<12:
		p.add(itemMediumText|byte(n>>8), n, 1, text)
	default:
		p.add(itemLongText, n, 4, text)
	}
}

func (w *Writer) listpack(p listpack) {
	var scratch [binary.MaxVarintLen64]byte
	size := uint64(listpackHeaderBytes + 1)
	for _, item := range p {
		size += item.size() + uint64(len(appendBackLength(scratch[:0], item.size())))
	}

	w.length(size)
	w.buffer = binary.LittleEndian.AppendUint32(w.buffer, uint32(size))
	w.buffer = binary.LittleEndian.AppendUint16(w.buffer, uint16(min(len(p), math.MaxUint16)))
	for _, item := range p {
		w.buffer = append(w.buffer, item.head[:item.headSize]...)
		w.raw(item.text)
		w.buffer = appendBackLength(w.buffer, item.size())
	}
	w.byte(blockEnd)
}
