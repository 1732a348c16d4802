package rdb

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"understudy.example/pkg/redis/collection"
)

const (
	// chunkBytes is about how much output is collected before it is emitted.
	chunkBytes = 64 << 10
	// maxOrderedBytes is the size up to which a hash or a set is written in the order of its creation. Redis keeps that
	// order for small ones, and applications rely on it.
	maxOrderedBytes = 1 << 20
)

// Writer writes a file. Collections must be open, and are read one page at a time.
type Writer struct {
	emit     func([]byte)
	buffer   []byte
	sum      uint64
	database int
}

// NewWriter begins a file. emit receives it in chunks, and must not keep them. Like a [collection.Source], it reports errors
// by panicking.
func NewWriter(emit func(chunk []byte)) *Writer {
	return &Writer{emit: emit, buffer: fmt.Appendf(nil, "REDIS%04d", writtenVersion), database: -1}
}

// Add writes a key. expiresAt is in Unix milliseconds, or 0 for a permanent key. After an error, the file must be abandoned.
func (w *Writer) Add(database int, name string, expiresAt int64, v collection.Value) (err error) {
	defer catch(&err)

	if database != w.database {
		w.database = database
		w.byte(codeDatabase)
		w.count(database)
	}
	if expiresAt != 0 {
		w.byte(codeExpiry)
		w.fixed(uint64(expiresAt))
	}

	w.byte(writtenCodes[v.Type()])
	w.text(name)
	w.value(v)
	return nil
}

// Finish ends the file. Without that, no server loads it.
func (w *Writer) Finish() {
	w.byte(codeEnd)
	w.seal()
}

// WritePayload emits the reply of DUMP for v. See [NewWriter].
func WritePayload(v collection.Value, emit func(chunk []byte)) (err error) {
	defer catch(&err)

	w := &Writer{emit: emit}
	w.byte(writtenCodes[v.Type()])
	w.value(v)
	w.buffer = binary.LittleEndian.AppendUint16(w.buffer, writtenVersion)
	w.seal()
	return nil
}

// writtenCodes has the encodings without blocks, where there is one. A server packs small values itself while it loads them.
var writtenCodes = [...]byte{
	collection.TypeString:    codeString,
	collection.TypeList:      codeList,
	collection.TypeHash:      codeHash,
	collection.TypeSet:       codeSet,
	collection.TypeSortedSet: codeSortedSet,
	collection.TypeStream:    codeStreamCounters,
}

func (w *Writer) value(v collection.Value) {
	c := v.Collection
	if c == nil {
		w.text(v.Text)
		return
	}

	switch c.Type() {
	case collection.TypeString:
		w.text(collection.LargeString{Collection: c}.Text())
	case collection.TypeList:
		w.count(c.Len())
		for element := range (collection.List{Collection: c}).Range(c.Whole()) {
			w.text(element)
		}
	case collection.TypeHash, collection.TypeSet:
		w.hash(collection.Hash{Collection: c})
	case collection.TypeSortedSet:
		w.count(c.Len())
		descending := collection.Span{To: c.Len(), Reverse: true} // Redis then inserts each member in constant time.
		for m := range (collection.SortedSet{Collection: c}).Range(descending) {
			w.text(m.Name)
			w.fixed(math.Float64bits(m.Score))
		}
	case collection.TypeStream:
		w.stream(collection.Stream{Collection: c})
	}
}

func (w *Writer) hash(h collection.Hash) {
	fields := h.Range(h.Whole())
	if h.Bytes() <= maxOrderedBytes {
		ordered := slices.Collect(fields)
		collection.SortByWeight(ordered, func(f collection.Field) uint64 { return f.Sequence })
		fields = slices.Values(ordered)
	}

	w.count(h.Len())
	for f := range fields {
		w.text(f.Name)
		if h.Type() == collection.TypeHash {
			w.text(f.Value)
		}
	}
}

func (w *Writer) byte(b byte) { w.buffer = append(w.buffer, b) }

func (w *Writer) fixed(n uint64) { w.buffer = binary.LittleEndian.AppendUint64(w.buffer, n) }

func (w *Writer) count(n int) { w.length(uint64(n)) }

func (w *Writer) length(n uint64) {
	switch {
	case n < 1<<6:
		w.byte(byte(n))
	case n < 1<<14:
		w.buffer = append(w.buffer, length14Bits|byte(n>>8), byte(n))
	case n <= math.MaxUint32:
		w.buffer = binary.BigEndian.AppendUint32(append(w.buffer, length32Bits), uint32(n))
	default:
		w.buffer = binary.BigEndian.AppendUint64(append(w.buffer, length64Bits), n)
	}
}

func (w *Writer) text(text string) {
	w.count(len(text))
	w.raw(text)
}

// raw is the only method that emits chunks, so every loop must reach it.
func (w *Writer) raw(data string) {
	for len(w.buffer)+len(data) >= chunkBytes {
		n := max(0, chunkBytes-len(w.buffer))
		w.buffer, data = append(w.buffer, data[:n]...), data[n:]

		w.sum = updateChecksum(w.sum, w.buffer)
		w.emit(w.buffer)
		w.buffer = w.buffer[:0]
	}
	w.buffer = append(w.buffer, data...)
}

// seal emits the rest of the output, and its checksum.
func (w *Writer) seal() {
	w.fixed(updateChecksum(w.sum, w.buffer))
	w.emit(w.buffer)
}
