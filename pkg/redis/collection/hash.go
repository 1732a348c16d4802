package collection

import (
	"encoding/binary"
	"iter"
	"math"

	"github.com/cespare/xxhash/v2"

	"understudy.example/pkg/kv"
)

// Hash is the view of an open hash, or of a set, whose values are empty.
//
// Fields are ordered by a hash of their name. A scan's cursor is such a hash, so it fits an integer and needs no state.
type Hash struct{ *Collection }

// Field is a field of a hash, or a member of a set.
type Field struct {
	Name, Value string
	Sequence    uint64 // orders the fields by their creation
}

const (
	// cursorBytes is the length of the prefix of a key that a cursor contains.
	cursorBytes = 4
	// maxScanBytes limits the entries that one step of a scan returns, unless it is a single one.
	maxScanBytes = 1 << 20
)

func fieldKey(name string) string { return bigEndian(xxhash.Sum64String(name))[:cursorBytes] + name }

func fieldValue(sequence uint64, value string) string {
	var buffer [binary.MaxVarintLen64]byte
	return string(binary.AppendUvarint(buffer[:0], sequence)) + value
}

func decodeField(e entry) Field {
	d := kv.NewDecoder(e.value)
	return Field{Name: after(e.key, cursorBytes), Sequence: d.Uvarint(), Value: d.Rest()}
}

func (h Hash) readField(e entry) Field { return decodeField(h.main.complete(e)) }

// Has reports whether a field exists. It does not read a large value.
func (h Hash) Has(name string) bool {
	_, _, found := h.main.find(fieldKey(name))
	return found
}

// Get returns a field's value.
func (h Hash) Get(name string) (value string, found bool) {
	stored, _, found := h.main.find(fieldKey(name))
	if !found {
		return "", false
	}
	return h.readField(stored).Value, true
}

// Set sets a field, and reports whether it is new.
func (h Hash) Set(name, value string) bool {
	key := fieldKey(name)
	stored, rank, found := h.main.find(key)
	switch {
	case !found:
		h.main.insert(target{key: key}, entry{key: key, value: fieldValue(h.additions, value)})
		h.additions++
	case h.kind == TypeHash:
		h.main.replace(rank, fieldValue(decodeField(stored).Sequence, value))
	}
	return !found
}

// Fill adds distinct names with empty values to an empty hash or set, as if one after the other.
func (h Hash) Fill(names []string) {
	entries := make([]entry, len(names))
	for i, name := range names {
		h.main.source.Spend(len(name) / copiedBytesPerStep)
		entries[i] = entry{key: fieldKey(name), value: fieldValue(h.additions, "")}
		h.additions++
	}

	h.main.sort(entries)
	h.main.insert(target{}, entries...)
}

// Delete deletes a field, and reports whether it existed.
func (h Hash) Delete(name string) bool { return h.main.delete(fieldKey(name)) }

// At returns the field with a rank, in an arbitrary order.
func (h Hash) At(rank int) Field { return decodeField(h.main.at(rank)) }

// Range iterates over the fields in s.
func (h Hash) Range(s Span) iter.Seq[Field] { return decodeAll(h.main.scan(s, 0), h.readField) }

// Names is like [Hash.Range], but leaves the values empty, so it does not read large ones.
func (h Hash) Names(s Span) iter.Seq[Field] {
	return decodeAll(h.main.scan(s, 0), func(e entry) Field {
		f := decodeField(e)
		f.Value = ""
		return f
	})
}

// Each iterates over names, and reads the pages of many of them together.
func (h Hash) Each(names []string) iter.Seq2[int, string] {
	return batched(h.Collection, names, func(batch []string) { prefetchKeys(&h.main, batch, fieldKey) })
}

// Scan returns about count fields, and the next cursor. A scan begins and ends with the cursor 0, and returns each field
// that exists throughout exactly once.
func (h Hash) Scan(cursor uint64, count int) (fields []Field, next uint64) {
	entries, next := h.main.scanFrom(cursor, count)
	for _, e := range entries {
		fields = append(fields, h.readField(e))
	}
	return fields, next
}

// delete removes key, and reports whether it existed.
func (t *tree) delete(key string) bool {
	_, rank, found := t.find(key)
	if found {
		t.remove(rank, rank+1)
	}
	return found
}

// cursor returns the cursor from which a scan visits e.
func (e entry) cursor() uint64 { return readUint64(e.key) >> 32 }

// scanFrom performs a step of a scan. It never stops between keys that have the same cursor.
func (t *tree) scanFrom(cursor uint64, count int) (entries []entry, next uint64) {
	if cursor > math.MaxUint32 {
		return nil, 0
	}
	_, first, _ := t.find(bigEndian(cursor << 32)[:cursorBytes])

	bytes := 0
	for from := first; from < t.root.count; from += count + 1 {
		for e := range t.scan(Span{From: from, To: from + count + 1}, 0) {
			previous := next
			next = e.cursor()
			if (len(entries) >= count || bytes >= maxScanBytes) && next > previous {
				return entries, next
			}

			entries = append(entries, e)
			bytes += e.size()
		}
	}
	return entries, 0
}

func bigEndian(n uint64) string {
	var buffer [8]byte
	return string(binary.BigEndian.AppendUint64(buffer[:0], n))
}

// readUint64 and after accept any text, so that a forged entry cannot cause a panic.
func readUint64(text string) uint64 {
	var padded [8]byte
	copy(padded[:], text)
	return binary.BigEndian.Uint64(padded[:])
}

func after(text string, skip int) string { return text[min(skip, len(text)):] }
