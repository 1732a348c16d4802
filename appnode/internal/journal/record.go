package journal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"understudy.example/pkg/protocol"
)

// The record header size and the maximum payload size, in bytes.
const (
	RecordHeaderSize = 44
	MaxPayload       = 9 << 20
)

// recordVersion is the record format version. It is independent of the file format, because records are also sent over
// the network.
const recordVersion = 3

// Field offsets in a record header. Integers are little-endian. The checksum covers the rest of the header and the
// payload.
const (
	offCRC     = 0
	offLength  = 4 // payload length
	offVersion = 8
	offKind    = 9
	offZero    = 10 // two bytes reserved for flags
	offMap     = 12
	offEpoch   = 20
	offSeq     = 28
	offCommit  = 36
)

// ErrShortRecord is returned by ParseRecord if the input ends mid-record.
var ErrShortRecord = errors.New("record is truncated")

// ErrCorrupt is wrapped by the errors that ParseRecord returns for an invalid record.
var ErrCorrupt = errors.New("record is corrupt")

// Kind is the record type, which determines how the payload is interpreted.
type Kind uint8

// The record kinds.
const (
	EpochStart Kind = 1 // the first record of an epoch
	Profile    Kind = 2 // the map's profile
	Txn        Kind = 3 // a transaction
	LargeTxn   Kind = 4 // a transaction that changes many keys and is slow to apply

	LeaseClock   Kind = 5 // a checkpoint of the primary's lease clock
	LeaseRenewal Kind = 6 // marks a lease as renewed

	Expiry Kind = 7 // the primary's expiry clock, and the due keys that it deletes

	lastKind = Expiry
)

// String returns the kind's name as used in the documentation.
func (k Kind) String() string {
	switch k {
	case EpochStart:
		return "epoch-start"
	case Profile:
		return "profile"
	case Txn:
		return "txn"
	case LargeTxn:
		return "large txn"
	case LeaseClock:
		return "lease clock"
	case LeaseRenewal:
		return "lease renewal"
	case Expiry:
		return "expiry"
	}
	return fmt.Sprintf("kind(%d)", uint8(k))
}

// Record is an entry in a map's journal. Its disk and wire formats are identical: the primary encodes and checksums it
// once, and journals and replication streams copy the bytes verbatim.
type Record struct {
	Map   protocol.MapID
	Epoch protocol.Epoch // starts at 1
	Seq   protocol.Seq   // starts at 1
	// Commit is the primary's commit seq at the time it appended the record. It is always less than Seq.
	Commit protocol.Seq
	Kind   Kind
	// Payload is encoded and decoded by package store, and is limited to MaxPayload bytes.
	Payload []byte
}

// Position returns the record's position.
func (r *Record) Position() protocol.Position {
	return protocol.Position{Epoch: r.Epoch, Seq: r.Seq}
}

// check returns an error if r is not a record that a primary could have written.
func (r *Record) check() error {
	switch {
	case r.Kind < EpochStart || r.Kind > lastKind:
		return fmt.Errorf("unknown kind %d", r.Kind)
	case r.Epoch == 0 || r.Seq == 0:
		return fmt.Errorf("invalid position %s: epochs and seqs start at 1", r.Position())
	case r.Commit >= r.Seq:
		return fmt.Errorf("commit seq %d must be below the record's own seq %d", r.Commit, r.Seq)
	case len(r.Payload) > MaxPayload:
		return fmt.Errorf("payload of %d bytes exceeds the limit of %d", len(r.Payload), MaxPayload)
	}
	return nil
}

// AppendRecord appends the encoding of r to dst. It panics if r exceeds a limit, because such
// a record could never be read back.
func AppendRecord(dst []byte, r *Record) []byte {
	if err := r.check(); err != nil {
		panic(fmt.Sprintf("record: append %s: %v", r.Position(), err))
	}
	offset := len(dst)
	dst = append(dst, make([]byte, RecordHeaderSize)...)
	dst = append(dst, r.Payload...)
	b := dst[offset:]
	binary.LittleEndian.PutUint32(b[offLength:], uint32(len(r.Payload)))
	b[offVersion], b[offKind] = recordVersion, byte(r.Kind)
	binary.LittleEndian.PutUint64(b[offMap:], uint64(r.Map))
	binary.LittleEndian.PutUint64(b[offEpoch:], uint64(r.Epoch))
	binary.LittleEndian.PutUint64(b[offSeq:], uint64(r.Seq))
	binary.LittleEndian.PutUint64(b[offCommit:], uint64(r.Commit))
	binary.LittleEndian.PutUint32(b[offCRC:], crc32.Checksum(b[offLength:], castagnoli))
	return dst
}

// ParseRecord decodes the record at the start of b and returns it with its encoded length. The Payload aliases b. The
// error is ErrShortRecord if b ends mid-record, and wraps ErrCorrupt if the record is invalid.
func ParseRecord(b []byte) (Record, int, error) {
	size, err := PeekRecord(b)
	if err != nil {
		return Record{}, 0, err
	}
	if len(b) < size {
		return Record{}, 0, ErrShortRecord
	}
	b = b[:size:size]
	if sum := crc32.Checksum(b[offLength:], castagnoli); sum != binary.LittleEndian.Uint32(b[offCRC:]) {
		return Record{}, 0, fmt.Errorf("%w: checksum mismatch", ErrCorrupt)
	}
	if b[offVersion] != recordVersion || b[offZero] != 0 || b[offZero+1] != 0 || Kind(b[offKind]) > lastKind {
		return Record{}, 0, recordVersionError{b[offVersion], b[offKind], binary.LittleEndian.Uint16(b[offZero:])}
	}
	r := Record{
		Map:     protocol.MapID(binary.LittleEndian.Uint64(b[offMap:])),
		Epoch:   protocol.Epoch(binary.LittleEndian.Uint64(b[offEpoch:])),
		Seq:     protocol.Seq(binary.LittleEndian.Uint64(b[offSeq:])),
		Commit:  protocol.Seq(binary.LittleEndian.Uint64(b[offCommit:])),
		Kind:    Kind(b[offKind]),
		Payload: b[RecordHeaderSize:],
	}
	if err := r.check(); err != nil {
		return Record{}, 0, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return r, size, nil
}

// PeekRecord returns the encoded length of the record at the start of b, which need only contain the header. It checks
// the length limit but not the checksum. Errors are as for ParseRecord.
func PeekRecord(b []byte) (int, error) {
	if len(b) < RecordHeaderSize {
		return 0, ErrShortRecord
	}
	length := binary.LittleEndian.Uint32(b[offLength:])
	if length > MaxPayload {
		return 0, fmt.Errorf("%w: invalid payload length %d", ErrCorrupt, length)
	}
	return RecordHeaderSize + int(length), nil
}

// EachRecord calls fn with each record in b and its encoding. It stops at the first error from fn or from ParseRecord.
func EachRecord(b []byte, fn func(r Record, raw []byte) error) error {
	for offset := 0; offset < len(b); {
		r, n, err := ParseRecord(b[offset:])
		if err != nil {
			return fmt.Errorf("record at byte %d: %w", offset, err)
		}
		if err := fn(r, b[offset:offset+n:offset+n]); err != nil {
			return err
		}
		offset += n
	}
	return nil
}

// SeqRange returns the first and last seq of the records in b, or zeros if b is empty. It reads only the headers, and
// validates only the lengths and that the seqs are consecutive; the journal that stores the records validates the rest.
// Errors are as for ParseRecord.
func SeqRange(b []byte) (first, last protocol.Seq, err error) {
	for offset := 0; offset < len(b); {
		n, err := PeekRecord(b[offset:])
		if err == nil && len(b)-offset < n {
			err = ErrShortRecord
		}
		if err != nil {
			return 0, 0, fmt.Errorf("record at byte %d: %w", offset, err)
		}
		seq := protocol.Seq(binary.LittleEndian.Uint64(b[offset+offSeq:]))
		if first == 0 {
			first = seq
		}
		if seq == 0 || (offset > 0 && seq != last+1) {
			return 0, 0, fmt.Errorf("%w: seq %d at byte %d does not follow %d", ErrCorrupt, seq, offset, last)
		}
		last = seq
		offset += n
	}
	return first, last, nil
}

// LastRecordOfKind returns the last record of the given kind in b, which must have passed [SeqRange]. It validates
// only that record. ok is false if there is none, or if it is corrupt.
func LastRecordOfKind(b []byte, kind Kind) (_ Record, ok bool) {
	var last []byte
	for n := 0; len(b) > 0; b = b[n:] {
		n, _ = PeekRecord(b)
		if Kind(b[offKind]) == kind {
			last = b
		}
	}

	r, _, err := ParseRecord(last)
	return r, err == nil
}

// recordVersionError reports a record with an unknown version, kind or flag. Its checksum is valid, so it was written
// by a different version of the binary. It is not a torn write, and recovery must not truncate it.
type recordVersionError struct {
	format, kind uint8
	flags        uint16
}

func (r recordVersionError) Error() string {
	return fmt.Sprintf("unsupported record with format %d, kind %d, flags %d "+
		"(this binary reads format %d, kinds up to %d, no flags): %s",
		r.format, r.kind, r.flags, recordVersion, lastKind, protocol.FormatAdvice(int64(r.format), recordVersion))
}

func (recordVersionError) Unwrap() error { return ErrCorrupt }
