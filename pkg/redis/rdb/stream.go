package rdb

import (
	"encoding/binary"
	"math"
	"slices"

	"understudy.example/pkg/redis/collection"
)

// A stream's entries are in listpacks, its nodes. A node begins with two counts and a list of field names, which entries
// can share. Each entry then has its flags, its ID relative to the node's, its fields, and the number of its items.
const (
	entryIsDeleted   = 1
	entrySharesNames = 2

	rawIDBytes = 16
	// recordBytes is the memory for a field, a consumer or a pending entry, in addition to its texts.
	recordBytes = 48
)

func isStream(code byte) bool {
	codes := []byte{codeStream, codeStreamCounters, codeStreamActiveTimes, codeStreamProducers, codeStreamNACKs}
	return slices.Contains(codes, code)
}

func (d *decoder) id() collection.StreamID {
	return collection.StreamID{Milliseconds: d.length(), Sequence: d.length()}
}

func (d *decoder) rawID() collection.StreamID {
	raw := d.take(rawIDBytes)
	return collection.StreamID{Milliseconds: binary.BigEndian.Uint64(raw), Sequence: binary.BigEndian.Uint64(raw[8:])}
}

func (r *valueReader) readStream(code byte) {
	var last collection.StreamID
	for range r.length() {
		key, _ := r.textWithin(rawIDBytes, nil)
		expect(len(key) == rawIDBytes, "invalid node of a stream")
		if node := r.block(false); r.wantsElements() {
			last = r.readNode(node, new(decoderOf(key)).rawID(), last)
		}
	}

	s := &r.summary
	length := r.length()
	s.LastID = r.id()
	expect(length == uint64(s.Length) || !r.wantsElements(), "wrong length of a stream")
	expect(s.LastID.Compare(last) >= 0, "a stream's last ID precedes an entry")

	additions := length // as Redis assumes for a stream without counters
	if code >= codeStreamCounters {
		r.id() // of the first entry
		s.MaxDeletedID = r.id()
		additions = max(length, r.length())
	}
	s.Additions = int64(min(additions, math.MaxInt64))

	for range r.length() {
		g := groupReader{valueReader: r, code: code}
		g.read()
	}
	if code >= codeStreamProducers {
		r.skipProducers()
	}
}

// readNode visits the entries of a node, which must follow the ID last, and returns the greatest ID so far.
func (r *valueReader) readNode(node *block, base, last collection.StreamID) collection.StreamID {
	live := node.integer()
	node.integer() // the deleted entries
	names := r.readTexts(node, node.integer())
	node.integer()

	for r.wantsElements() && node.hasMore() {
		flags := node.integer()
		e := Element{ID: base}
		e.ID.Milliseconds += uint64(node.integer())
		e.ID.Sequence += uint64(node.integer())

		if flags&entrySharesNames == 0 {
			e.Parts = r.readTexts(node, 2*min(max(node.integer(), 0), math.MaxInt32))
		} else {
			e.Parts = make([][]byte, 0, 2*len(names))
			for _, name := range names {
				e.Parts = append(e.Parts, name, node.text())
			}
		}
		node.integer()

		if flags&entryIsDeleted == 0 && r.wantsElements() {
			expect(e.ID.Compare(last) > 0 && len(e.Parts) > 0, "invalid entry of a stream")
			last = e.ID
			live--
			r.visit(e)
		}
	}

	expect(live == 0 || !r.wantsElements(), "wrong number of entries in a node of a stream")
	return last
}

func (r *valueReader) readTexts(node *block, count int64) [][]byte {
	expect(uint64(count) <= node.remaining(), "invalid number of fields")
	if count > int64(r.options.MaxBytes/recordBytes) {
		r.summary.IsTooLarge = true
		return nil
	}

	texts := make([][]byte, count)
	for i := range texts {
		texts[i] = node.text()
	}
	return texts
}

// skipProducers skips what Redis 8.6 remembers for the option IDMP of XADD, which Understudy lacks.
func (r *valueReader) skipProducers() {
	r.skipLengths(2) // its settings
	for range r.length() {
		r.skipText()
		for range r.length() {
			r.skipText()
			r.id()
		}
	}
	r.skipLengths(2) // its counters
}

// groupReader reads one consumer group. It must hold all of it, because the owners follow the pending entries.
type groupReader struct {
	*valueReader
	code    byte
	group   Group
	isOwned []bool // by pending entry
	bytes   uint64
}

func (g *groupReader) isWanted() bool { return g.visitor.Group != nil && !g.summary.IsTooLarge }

// admit accounts for memory, and reports whether the group is still wanted.
func (g *groupReader) admit(bytes uint64) bool {
	g.bytes += bytes
	if g.isWanted() && g.bytes > uint64(g.options.MaxBytes) {
		g.summary.IsTooLarge = true
	}
	if g.isWanted() && g.visitor.Reserve != nil {
		g.visitor.Reserve(int(bytes))
	}
	return g.isWanted()
}

func (g *groupReader) name() string {
	if !g.isWanted() {
		g.skipText()
		return ""
	}

	name, fits := g.textWithin(g.options.MaxBytes, g.visitor.Reserve)
	g.summary.IsTooLarge = !fits
	return string(name)
}

func (g *groupReader) read() {
	g.group.Name, g.group.LastID = g.name(), g.id()
	if g.code >= codeStreamCounters {
		g.length() // Redis estimates the group's lag from this count, whereas Understudy counts it.
	}
	g.readPending()

	for range g.length() {
		c := collection.Consumer{Name: g.name(), SeenAt: max(0, g.signed(8))}
		c.ActiveAt = c.SeenAt
		if g.code >= codeStreamActiveTimes {
			c.ActiveAt = max(-1, g.signed(8))
		}
		g.addConsumer(c, g.length())
	}

	// XNACK has returned these entries to the group. Redis shows them with an empty name as their owner.
	if g.code >= codeStreamNACKs {
		if count := g.length(); count > 0 {
			g.group.Consumers = slices.DeleteFunc(g.group.Consumers, func(c collection.Consumer) bool { return c.Name == "" })
			g.addConsumer(collection.Consumer{ActiveAt: -1}, count)
		}
	}

	if g.isWanted() {
		expect(!slices.Contains(g.isOwned, false), "a pending entry has no consumer")
		fail(g.visitor.Group(g.group))
	}
}

func (g *groupReader) readPending() {
	count := g.length()
	if count > g.remaining()/rawIDBytes {
		fail(errTruncated)
	}
	if g.admit(count * recordBytes) {
		g.group.Pending, g.isOwned = make([]collection.Delivery, 0, count), make([]bool, count)
	}

	for range count {
		d := collection.Delivery{ID: g.rawID(), Time: max(0, g.signed(8)), Count: int64(min(g.length(), math.MaxInt64))}
		if g.isWanted() {
			expect(d.ID != collection.StreamID{}, "invalid ID of a pending entry")
			g.group.Pending = append(g.group.Pending, d)
		}
	}
	slices.SortFunc(g.group.Pending, func(a, b collection.Delivery) int { return a.ID.Compare(b.ID) })
}

// addConsumer adds c, and reads the IDs of its count pending entries.
func (g *groupReader) addConsumer(c collection.Consumer, count uint64) {
	if g.admit(uint64(recordBytes + len(c.Name))) {
		g.group.Consumers = append(g.group.Consumers, c)
	}

	for range count {
		id := g.rawID()
		if !g.isWanted() {
			continue
		}

		i, found := slices.BinarySearchFunc(g.group.Pending, id, func(d collection.Delivery, id collection.StreamID) int {
			return d.ID.Compare(id)
		})
		expect(found && !g.isOwned[i], "a consumer has an entry that is not pending, or is another's")
		g.group.Pending[i].Consumer, g.isOwned[i] = c.Name, true
	}
}
