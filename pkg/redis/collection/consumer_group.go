package collection

import (
	"encoding/binary"
	"iter"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
)

// A stream keeps its consumer groups in its second tree, so they commit, move and expire with its entries. The first byte
// of a key gives the kind of record. No record stores a count, because that is the difference of two ranks. The tree
// also has the records of stream_counters.go.
const (
	consumerRecord = "c" // group, consumer: its times
	groupRecord    = "g" // group: the last delivered ID
	ownerRecord    = "o" // group, consumer, ID: nothing
	pendingRecord  = "p" // group, ID: the delivery
)

// MaxGroupName limits the name of a group or a consumer in bytes. Each delivery stores both names twice, and inner nodes
// repeat them in their separators.
const MaxGroupName = 1 << 10

// Group is the view of a consumer group in an open stream. It must exist before consumers or deliveries are added.
type Group struct {
	Stream Stream
	Name   string
}

// Consumer is a member of a group. Times are Unix milliseconds.
type Consumer struct {
	Name     string
	SeenAt   int64
	ActiveAt int64 // -1 until its first delivery
}

// Delivery describes an entry that a consumer has received but not acknowledged.
type Delivery struct {
	ID       StreamID
	Consumer string
	Time     int64 // in Unix milliseconds
	Count    int64
}

// HasGroups reports whether c, which may be nil, is a stream with consumer groups. It reads no page, so in the rare
// case that a stream's only records are in one, it takes them for a group's.
func (c *Collection) HasGroups() bool {
	if c == nil || !c.hasRecords() {
		return false
	}

	root := c.index.root
	if root.count > counterRecords || root.node == nil || root.height > 0 {
		return true
	}
	return slices.ContainsFunc(root.node.entries, func(e entry) bool { return strings.HasPrefix(e.key, groupRecord) })
}

// GroupCount returns the number of groups.
func (s Stream) GroupCount() int { return s.index.prefixSpan(groupRecord).Len() }

// Groups iterates over the groups by name.
func (s Stream) Groups() iter.Seq[Group] {
	records := s.index.scan(s.index.prefixSpan(groupRecord), 0)
	return decodeAll(records, func(e entry) Group { return Group{s, after(e.key, len(groupRecord))} })
}

func (g Group) records() *tree { return &g.Stream.index }

// prefix begins the keys of the group's records of one kind. It includes the name's length, so it matches no other group.
func (g Group) prefix(kind string) string { return string(kv.AppendText([]byte(kind), g.Name)) }

// Exists reports whether the group has been created.
func (g Group) Exists() bool {
	_, _, found := g.records().find(groupRecord + g.Name)
	return found
}

// LastID returns the ID after which entries are new to the group.
func (g Group) LastID() StreamID {
	e, _, _ := g.records().find(groupRecord + g.Name)
	return decodeStreamID(e.value)
}

// SetLastID sets [Group.LastID], and creates the group if necessary.
func (g Group) SetLastID(id StreamID) {
	g.Stream.startCounting()
	g.records().put(groupRecord+g.Name, id.key())
}

// Unread returns the span of the stream's entries that are new to the group.
func (g Group) Unread() Span {
	return Span{From: g.Stream.CountBelow(g.LastID(), true), To: g.Stream.Len()}
}

// Destroy deletes the group, and reports whether it existed.
func (g Group) Destroy() bool {
	for _, kind := range []string{consumerRecord, ownerRecord, pendingRecord} {
		g.records().deletePrefix(g.prefix(kind))
	}
	if !g.records().delete(groupRecord + g.Name) {
		return false
	}

	g.Stream.gatherCounters()
	return true
}

// ConsumerCount returns the number of consumers.
func (g Group) ConsumerCount() int { return g.records().prefixSpan(g.prefix(consumerRecord)).Len() }

// Consumers iterates over the consumers by name.
func (g Group) Consumers() iter.Seq[Consumer] {
	prefix := g.prefix(consumerRecord)
	return decodeAll(g.records().scan(g.records().prefixSpan(prefix), 0), func(e entry) Consumer {
		return decodeConsumer(after(e.key, len(prefix)), e)
	})
}

func decodeConsumer(name string, e entry) Consumer {
	d := kv.NewDecoder(e.value)
	return Consumer{Name: name, SeenAt: int64(d.Uvarint()), ActiveAt: int64(d.Uvarint()) - 1}
}

// Consumer returns a consumer, and reports whether it exists.
func (g Group) Consumer(name string) (_ Consumer, exists bool) {
	e, _, found := g.records().find(g.prefix(consumerRecord) + name)
	if !found {
		return Consumer{}, false
	}
	return decodeConsumer(name, e), true
}

// SetConsumer adds or updates a consumer.
func (g Group) SetConsumer(c Consumer) {
	g.records().put(g.prefix(consumerRecord)+c.Name, encodeNumbers(c.SeenAt, c.ActiveAt+1))
}

// DeleteConsumer deletes a consumer and its deliveries, and returns their number. Unlike [Group.Destroy], it reads and
// rewrites their pages, which they share with the deliveries to other consumers.
func (g Group) DeleteConsumer(name string) int {
	owned := g.PendingOf(name)
	ids := owned.IDs(Span{To: owned.Len()})
	for _, id := range g.Each(ids) {
		g.records().delete(g.pendingKey(id))
	}

	g.records().deletePrefix(owned.prefix)
	g.records().delete(g.prefix(consumerRecord) + name)
	return len(ids)
}

func (g Group) pendingKey(id StreamID) string { return g.prefix(pendingRecord) + id.key() }

func (g Group) ownerKey(d Delivery) string { return g.PendingOf(d.Consumer).prefix + d.ID.key() }

// Each iterates over ids, and reads the pages with the deliveries of many of them together.
func (g Group) Each(ids []StreamID) iter.Seq2[int, StreamID] {
	return batched(g.Stream.Collection, ids, func(batch []StreamID) { prefetchKeys(g.records(), batch, g.pendingKey) })
}

// EachEntry is like [Group.Each], but also reads the pages with the entries.
func (g Group) EachEntry(ids []StreamID) iter.Seq2[int, StreamID] {
	return batched(g.Stream.Collection, ids, func(batch []StreamID) {
		prefetchKeys(g.records(), batch, g.pendingKey)
		prefetchKeys(&g.Stream.main, batch, StreamID.key)
	})
}

// Delivery returns the delivery of an entry, if that is pending.
func (g Group) Delivery(id StreamID) (_ Delivery, isPending bool) {
	e, _, found := g.records().find(g.pendingKey(id))
	if !found {
		return Delivery{ID: id}, false
	}
	return decodeDelivery(id, e.value), true
}

func decodeDelivery(id StreamID, value string) Delivery {
	d := kv.NewDecoder(value)
	return Delivery{ID: id, Time: int64(d.Uvarint()), Count: int64(d.Uvarint()), Consumer: d.Rest()}
}

// Deliver records d, and replaces any earlier delivery of its entry.
func (g Group) Deliver(d Delivery) {
	if old, isPending := g.Delivery(d.ID); isPending && old.Consumer != d.Consumer {
		g.records().delete(g.ownerKey(old))
	}
	g.records().put(g.ownerKey(d), "")
	g.records().put(g.pendingKey(d.ID), encodeNumbers(d.Time, d.Count)+d.Consumer)
}

// Acknowledge deletes the delivery of an entry, and reports whether there was one.
func (g Group) Acknowledge(id StreamID) bool {
	d, isPending := g.Delivery(id)
	if isPending {
		g.records().delete(g.ownerKey(d))
		g.records().delete(g.pendingKey(id))
	}
	return isPending
}

// PendingList is the view of a group's or a consumer's deliveries, which are ordered by ID.
type PendingList struct {
	group   Group
	prefix  string
	isIndex bool // its records have only the IDs
}

// Pending returns the deliveries to all consumers.
func (g Group) Pending() PendingList { return PendingList{group: g, prefix: g.prefix(pendingRecord)} }

// PendingOf returns the deliveries to one consumer.
func (g Group) PendingOf(consumer string) PendingList {
	prefix := kv.AppendText([]byte(g.prefix(ownerRecord)), consumer)
	return PendingList{group: g, prefix: string(prefix), isIndex: true}
}

// Len returns the number of deliveries.
func (p PendingList) Len() int { return p.group.records().prefixSpan(p.prefix).Len() }

// CountBelow is like [Stream.CountBelow].
func (p PendingList) CountBelow(id StreamID, orEqual bool) int {
	t := p.group.records()
	return t.countBelow(p.prefix+id.key(), orEqual) - t.countBelow(p.prefix, false)
}

func (p PendingList) scan(s Span) iter.Seq[entry] {
	whole := p.group.records().prefixSpan(p.prefix)
	return p.group.records().scan(Span{From: whole.From + s.From, To: whole.From + min(s.To, whole.Len())}, 0)
}

func (p PendingList) idOf(e entry) StreamID { return decodeStreamID(after(e.key, len(p.prefix))) }

// IDs returns the IDs in a span. The group may be modified while they are used.
func (p PendingList) IDs(s Span) []StreamID { return slices.Collect(decodeAll(p.scan(s), p.idOf)) }

// Range iterates over the deliveries in a span.
func (p PendingList) Range(s Span) iter.Seq[Delivery] {
	if !p.isIndex {
		return decodeAll(p.scan(s), func(e entry) Delivery { return decodeDelivery(p.idOf(e), e.value) })
	}

	// Each delivery can be in another page, so they are looked up in batches.
	return func(yield func(Delivery) bool) {
		end := min(s.To, p.Len())
		for from := s.From; from < end; from += prefetchBatch {
			for _, id := range p.group.Each(p.IDs(Span{From: from, To: min(from+prefetchBatch, end)})) {
				if d, _ := p.group.Delivery(id); !yield(d) {
					return
				}
			}
		}
	}
}

func encodeNumbers(first, second int64) string {
	return string(binary.AppendUvarint(binary.AppendUvarint(nil, uint64(first)), uint64(second)))
}
