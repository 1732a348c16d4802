package collection

import (
	"cmp"
	"iter"
	"strconv"

	"understudy.example/pkg/kv"
)

// Stream is the view of an open stream.
type Stream struct{ *Collection }

// StreamID identifies an entry of a stream.
type StreamID struct{ Milliseconds, Sequence uint64 }

// Compare is like [cmp.Compare].
func (id StreamID) Compare(other StreamID) int {
	return cmp.Or(cmp.Compare(id.Milliseconds, other.Milliseconds), cmp.Compare(id.Sequence, other.Sequence))
}

// String returns the ID as Redis prints it.
func (id StreamID) String() string {
	return strconv.FormatUint(id.Milliseconds, 10) + "-" + strconv.FormatUint(id.Sequence, 10)
}

func (id StreamID) key() string { return bigEndian(id.Milliseconds) + bigEndian(id.Sequence) }

func decodeStreamID(key string) StreamID { return StreamID{readUint64(key), readUint64(after(key, 8))} }

// StreamEntry is an entry of a stream.
type StreamEntry struct {
	ID     StreamID
	Fields []string // alternating names and values
}

func decodeStreamEntry(e entry) StreamEntry {
	decoded := StreamEntry{ID: decodeStreamID(e.key)}
	for d := kv.NewDecoder(e.value); d.More(); {
		decoded.Fields = append(decoded.Fields, d.Text())
	}
	return decoded
}

// LastID returns the greatest ID that was ever added.
func (s Stream) LastID() StreamID { return s.lastID }

// Add appends an entry, whose ID must be greater than [Stream.LastID].
func (s Stream) Add(e StreamEntry) {
	var value []byte
	for _, text := range e.Fields {
		value = kv.AppendText(value, text)
	}

	s.main.insert(target{rank: s.Len()}, entry{key: e.ID.key(), value: string(value)})
	s.lastID = e.ID
	if s.hasRecords() {
		s.additions++
	}
}

// SetLastID sets [Stream.LastID], which must not be below the last entry's.
func (s Stream) SetLastID(id StreamID) {
	s.lastID = id
	s.isModified = true
}

// SizeOf returns the stored size of an entry, without reading a large one.
func (s Stream) SizeOf(id StreamID) (bytes int, found bool) {
	e, _, found := s.main.find(id.key())
	return e.size(), found
}

// Has reports whether an entry exists.
func (s Stream) Has(id StreamID) bool {
	_, _, found := s.main.find(id.key())
	return found
}

// Get returns an entry, which must exist.
func (s Stream) Get(id StreamID) StreamEntry {
	e, _, _ := s.main.find(id.key())
	return decodeStreamEntry(s.main.complete(e))
}

// IDs iterates over the IDs in span.
func (s Stream) IDs(span Span) iter.Seq[StreamID] {
	return decodeAll(s.main.scan(span, 0), func(e entry) StreamID { return decodeStreamID(e.key) })
}

// Sizes iterates over the stored sizes of the entries in span, without reading large ones.
func (s Stream) Sizes(span Span) iter.Seq[int] { return decodeAll(s.main.scan(span, 0), entry.size) }

// CountBelow returns the number of entries with a lower ID or, if orEqual is true, the same one.
func (s Stream) CountBelow(id StreamID, orEqual bool) int {
	return s.main.countBelow(id.key(), orEqual)
}

// Range iterates over the entries in span.
func (s Stream) Range(span Span) iter.Seq[StreamEntry] {
	return decodeAll(s.main.scan(span, 0), func(e entry) StreamEntry { return decodeStreamEntry(s.main.complete(e)) })
}

// Delete deletes an entry, and reports whether it existed.
func (s Stream) Delete(id StreamID) bool {
	greatest, isKnown := s.MaxDeletedID()
	if !s.main.delete(id.key()) {
		return false
	}

	if id.Compare(greatest) > 0 {
		greatest = id
	}
	if isKnown {
		s.SetMaxDeletedID(greatest)
	}
	return true
}

// Trim deletes the first count entries. As in Redis, that does not affect [Stream.MaxDeletedID].
func (s Stream) Trim(count int) {
	if count > 0 {
		s.keepMaxDeletedID(func() { s.main.remove(0, count) })
	}
}
