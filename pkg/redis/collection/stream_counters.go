package collection

import (
	"encoding/binary"
	"math"
	"slices"

	"understudy.example/pkg/kv"
)

// A stream's root counts its additions only while its second tree has a record. A new stream therefore starts with the two
// records below. Those of 0.12.0 lack them, and have forgotten their history.
//
// 0.12.0 can also modify a stream that has these records. It keeps them and continues the count, but deletes entries without
// updating the greatest deleted ID. That ID is therefore stored with the number of entries that were gone at the time. If
// more are gone now, the ID may be outdated, and counts as unknown.
const (
	additionsRecord = "a" // nothing: the root's count is complete
	deletionRecord  = "d" // the greatest deleted ID, and the number of removed entries
	counterRecords  = 2
)

// newStreamRecords returns the second tree of a stream that has never had an entry.
func newStreamRecords() link {
	leaf := &node{entries: []entry{{key: additionsRecord}, {key: deletionRecord, value: encodeDeletion(StreamID{}, 0)}}}
	return link{summary: leaf.summarize(), node: leaf}
}

func encodeDeletion(id StreamID, removed uint64) string {
	value := binary.AppendUvarint(binary.AppendUvarint(nil, id.Milliseconds), id.Sequence)
	return string(binary.AppendUvarint(value, removed))
}

// hasRecords reports whether c is a stream with a second tree.
func (c *Collection) hasRecords() bool { return c.kind == TypeStream && c.index.root.count > 0 }

// startCounting must be called before the first record is stored, because a root without one has no count.
func (s Stream) startCounting() {
	if !s.hasRecords() {
		s.additions = uint64(s.Len())
	}
}

// gatherCounters moves the last few records into one leaf, which the root can embed.
//
// The records of consumers lie between the counters, and can push them into different pages. Those would outlast the last
// group, so [Collection.HasGroups] would stay true, and a full map would reject the stream's entries as it does new jobs.
func (s Stream) gatherCounters() {
	count := s.index.root.count
	if count > counterRecords {
		return
	}

	records := slices.Collect(s.index.scan(Span{To: count}, 0))
	s.index.remove(0, count)
	for _, e := range records {
		s.index.put(e.key, e.value)
	}
}

// removed returns how many of the counted entries were deleted or trimmed.
func (s Stream) removed() uint64 { return s.additions - uint64(s.Len()) }

// Additions returns how many entries were ever added.
func (s Stream) Additions() (_ int64, isKnown bool) {
	if _, _, found := s.index.find(additionsRecord); !found {
		return 0, false
	}
	return int64(min(s.additions, math.MaxInt64)), true
}

// SetAdditions sets [Stream.Additions], which must not be below the length.
func (s Stream) SetAdditions(count int64) {
	s.keepMaxDeletedID(func() {
		s.index.put(additionsRecord, "")
		s.additions = uint64(count)
		s.isModified = true
	})
}

// MaxDeletedID returns the greatest ID that [Stream.Delete] has deleted, or zero if there is none.
func (s Stream) MaxDeletedID() (_ StreamID, isKnown bool) {
	e, _, found := s.index.find(deletionRecord)
	d := kv.NewDecoder(e.value)
	id := StreamID{d.Uvarint(), d.Uvarint()}
	if !found || d.Uvarint() != s.removed() {
		return StreamID{}, false
	}
	return id, true
}

// SetMaxDeletedID sets [Stream.MaxDeletedID].
func (s Stream) SetMaxDeletedID(id StreamID) {
	s.startCounting()
	s.index.put(deletionRecord, encodeDeletion(id, s.removed()))
}

// keepMaxDeletedID calls change, which may alter [Stream.removed]. An unknown ID must stay unknown, so its record is
// deleted.
func (s Stream) keepMaxDeletedID(change func()) {
	id, isKnown := s.MaxDeletedID()
	change()

	if isKnown {
		s.SetMaxDeletedID(id)
	} else {
		s.index.delete(deletionRecord)
	}
}
