package kv

import (
	"encoding/binary"
	"slices"
	"time"
	"unsafe"

	"understudy.example/pkg/problem"
)

// This file encodes responses. See [Decoder].

// Response flags. Each response type has its own flags byte, so the values overlap.
const (
	bitSucceeded = 1  // Outcome
	bitTruncated = 2  // Outcome
	bitMore      = 1  // OpResult, RangeResult and Event.Partial
	bitTxn       = 2  // OpResult
	bitLease     = 4  // OpResult
	bitNumber    = 8  // OpResult
	bitExpiry    = 16 // OpResult
	bitVerdict   = 32 // OpResult
	bitBefore    = 2  // Event
	bitDuplicate = 1  // TxnResult
	bitDetails   = 2  // RangeResult
	bitRedis     = 4  // Event

	// The other bits of a TxnResult's flags hold its Level.
	levelShift = 1
)

// AppendHeader appends a response header.
func AppendHeader(b []byte, h *Header) []byte {
	b = binary.AppendUvarint(AppendText(b, h.Node), uint64(h.Revision))
	return binary.AppendUvarint(b, uint64(h.Seq))
}

// Header reads a response header.
func (d *Decoder) Header() Header {
	return Header{Node: d.Text(), Revision: Revision(d.Uvarint()), Seq: Seq(d.Uvarint())}
}

// minEntrySize is the minimum encoded size of an entry.
const minEntrySize = 6

// AppendEntry appends an entry.
func AppendEntry(b []byte, e *Entry) []byte {
	b = binary.AppendUvarint(b, uint64(e.Mod))
	b = binary.AppendUvarint(b, e.Origin())
	b = binary.AppendUvarint(binary.AppendUvarint(b, e.Version), uint64(e.Lease))
	return AppendText(AppendText(b, e.Key), e.Value)
}

// Entry reads an entry.
func (d *Decoder) Entry() *Entry { return new(d.entry()) }

func (d *Decoder) entry() Entry {
	mod, origin := Revision(d.Uvarint()), d.Uvarint()
	e := Entry{
		Mod:     mod,
		Version: d.Uvarint(),
		Lease:   LeaseID(d.Uvarint()),
		Key:     d.Text(),
		Value:   d.Text(),
	}
	e.SetOrigin(origin)
	return e
}

// AppendEntries appends a list of entries.
func AppendEntries(b []byte, entries []*Entry) []byte {
	b = binary.AppendUvarint(b, uint64(len(entries)))
	for _, e := range entries {
		b = AppendEntry(b, e)
	}
	return b
}

// Entries reads a list of entries.
func (d *Decoder) Entries() []*Entry { return d.entries(d.Entry) }

func (d *Decoder) entries(read func() *Entry) []*Entry {
	return decodeList(d, elemInfo{minSize: minEntrySize, pointee: unsafe.Sizeof(Entry{})}, read)
}

// AppendPage appends one page of a range response.
func AppendPage(b []byte, r *RangeResult) []byte {
	b = binary.AppendUvarint(AppendHeader(b, &r.Header), uint64(r.Count))
	b = append(b, bitIf(r.More, bitMore)|bitIf(r.Details != nil, bitDetails))
	return appendDetails(AppendEntries(b, r.Entries), r.Details, r.Entries)
}

// Page reads one page of a range response.
func (d *Decoder) Page() *RangeResult {
	r := &RangeResult{Header: d.Header(), Count: d.limit()}
	bits := d.Byte()
	r.More, r.Entries = bits&bitMore != 0, d.Entries()
	if bits&bitDetails != 0 {
		r.Details = d.details(r.Entries)
	}
	return r
}

func appendDetails(b []byte, details *Details, entries []*Entry) []byte {
	if details == nil {
		return b
	}
	b = AppendStage(b, details.Stage)
	for i, ttl := range details.TTLs {
		b = binary.AppendUvarint(b, uint64(ttl/entries[i].ttlUnit()))
	}
	return b
}

// ttlUnit returns the unit in which the TTL that accompanies e is encoded.
func (e *Entry) ttlUnit() time.Duration { return ttlUnit(e.Lease == DeadlineLease) }

func (d *Decoder) details(entries []*Entry) *Details {
	details := &Details{Stage: d.Stage()}
	if len(entries) == 0 || !d.admit(uint64(len(entries)), unsafe.Sizeof(MaxTTL), 0) {
		return details
	}
	details.TTLs = make([]time.Duration, len(entries))
	for i, e := range entries {
		details.TTLs[i] = d.ttl(e.ttlUnit())
	}
	return details
}

// AppendStage appends a stage descriptor.
func AppendStage(b []byte, s Stage) []byte {
	return append(binary.AppendUvarint(binary.AppendUvarint(b, s.ID), uint64(s.Revision)), bitIf(s.Swapped, 1))
}

// Stage reads a stage descriptor.
func (d *Decoder) Stage() Stage { return Stage{d.Uvarint(), Revision(d.Uvarint()), d.Byte() == 1} }

// AppendBackupEntry appends a backup entry.
func AppendBackupEntry(b []byte, s *BackupEntry) []byte {
	return binary.AppendUvarint(AppendEntry(b, &s.Entry), uint64(s.TTL/s.ttlUnit()))
}

// BackupEntry reads a backup entry.
func (d *Decoder) BackupEntry() BackupEntry {
	e := d.entry()
	return BackupEntry{e, d.ttl(e.ttlUnit())}
}

// AppendOutcome appends an outcome.
func AppendOutcome(b []byte, o *Outcome) []byte {
	b = append(b, bitIf(o.Succeeded, bitSucceeded)|bitIf(o.Truncated, bitTruncated))
	b = binary.AppendUvarint(b, uint64(len(o.Ops)))
	for i := range o.Ops {
		r := &o.Ops[i]
		b = append(b, bitIf(r.More, bitMore)|bitIf(r.Txn != nil, bitTxn)|bitIf(r.Lease.ID != 0, bitLease)|
			bitIf(r.Number != 0, bitNumber)|bitIf(r.Expiry.Now != 0, bitExpiry)|bitIf(r.Verdict != nil, bitVerdict))
		b = AppendEntries(binary.AppendUvarint(b, uint64(r.Count)), r.Entries)
		if r.Number != 0 {
			b = binary.AppendUvarint(b, uint64(r.Number))
		}
		if r.Expiry.Now != 0 {
			b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Expiry.Deadline)), uint64(r.Expiry.Now))
		}
		if r.Verdict != nil {
			b = AppendText(b, *r.Verdict)
		}
		if r.Txn != nil {
			b = AppendOutcome(b, r.Txn)
		}
		if r.Lease.ID != 0 {
			b = appendLease(b, &r.Lease)
		}
	}
	return b
}

// Outcome reads an outcome.
func (d *Decoder) Outcome() Outcome { return d.outcome(1) }

func (d *Decoder) outcome(depth int) (o Outcome) {
	if depth > maxDepth+1 {
		d.Fail("outcomes nested too deeply")
		return o
	}
	bits := d.Byte()
	o.Succeeded, o.Truncated = bits&bitSucceeded != 0, bits&bitTruncated != 0
	o.Ops = decodeList(d, elemInfo{minSize: 3}, func() OpResult {
		bits := d.Byte()
		r := OpResult{More: bits&bitMore != 0, Count: d.limit(), Entries: d.Entries()}
		if bits&bitNumber != 0 {
			r.Number = int64(d.Uvarint())
		}
		if bits&bitExpiry != 0 {
			r.Expiry = Expiry{Deadline: d.Instant(), Now: d.Instant()}
			if r.Expiry.Now == 0 {
				d.Fail("deadline without the expiry clock")
			}
		}
		if bits&bitVerdict != 0 && d.admit(1, unsafe.Sizeof(""), 0) {
			r.Verdict = new(d.Text())
		}
		if bits&bitTxn != 0 && d.admit(1, unsafe.Sizeof(o), 0) {
			r.Txn = new(d.outcome(depth + 1))
		}
		if bits&bitLease != 0 {
			r.Lease = d.lease()
			if r.Lease.ID == 0 {
				d.Fail("lease without an ID")
			}
		}
		return r
	})
	return o
}

// AppendResult appends a transaction response.
func AppendResult(b []byte, r *TxnResult) []byte {
	b = append(AppendHeader(b, &r.Header), bitIf(r.Duplicate, bitDuplicate)|byte(r.Level)<<levelShift)
	b = AppendOutcome(binary.AppendUvarint(b, uint64(r.Replicas)), &r.Outcome)
	if !r.WallClock.IsZero() { // Clients of 0.13.0 reject trailing bytes, but never ask for these.
		b = binary.LittleEndian.AppendUint64(b, uint64(r.WallClock.UnixMicro()))
	}
	return b
}

// Result reads a transaction response, which must end the message.
func (d *Decoder) Result() *TxnResult {
	r := &TxnResult{Header: d.Header()}
	flags := d.Byte()
	r.Duplicate = flags&bitDuplicate != 0
	r.Level = uint32(flags >> levelShift)
	r.Replicas = d.limit()
	r.Outcome = d.Outcome()
	if len(d.rest) == wallClockBytes {
		r.WallClock = time.UnixMicro(int64(binary.LittleEndian.Uint64([]byte(d.next(wallClockBytes)))))
	}
	return r
}

// wallClockBytes is the encoded size of [TxnResult.WallClock].
const wallClockBytes = 8

// AppendEvent appends a watch event.
func AppendEvent(b []byte, e *Event) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(e.Revision)), uint64(e.Offset))
	b = append(b, bitIf(e.Partial, bitMore)|bitIf(e.Before != nil, bitBefore)|bitIf(e.RedisEvents != nil, bitRedis))
	if e.RedisEvents != nil {
		b = binary.AppendUvarint(b, uint64(len(e.RedisEvents)))
		for _, events := range e.RedisEvents {
			b = AppendText(b, events)
		}
	}
	if e.Before != nil {
		b = binary.AppendUvarint(b, uint64(len(e.Before)))
		for _, before := range e.Before {
			if before == nil {
				before = new(Entry)
			}
			b = AppendEntry(b, before)
		}
	}
	return AppendEntries(b, e.Entries)
}

// Event reads a watch event.
func (d *Decoder) Event() Event {
	e := Event{Revision: Revision(d.Uvarint()), Offset: d.limit()}
	bits := d.Byte()
	e.Partial = bits&bitMore != 0
	if bits&bitRedis != 0 {
		e.RedisEvents = decodeList(d, elemInfo{minSize: 1}, d.Text)
	}
	if bits&bitBefore != 0 {
		e.Before = d.entries(func() *Entry {
			if before := d.Entry(); !before.Deleted() {
				return before
			}
			return nil
		})
	}
	e.Entries = d.Entries()
	if e.Before != nil && len(e.Before) != len(e.Entries) {
		d.Fail("event has %d previous entries for %d changes", len(e.Before), len(e.Entries))
	}
	if e.RedisEvents != nil && len(e.RedisEvents) != len(e.Entries) {
		d.Fail("event has %d lists of Redis events for %d changes", len(e.RedisEvents), len(e.Entries))
	}
	return e
}

// Events reads events until the input is exhausted.
func (d *Decoder) Events() (events []Event) {
	for d.More() {
		if len(events) == cap(events) {
			more := max(1, len(events))
			if !d.admit(uint64(more), unsafe.Sizeof(Event{}), 0) {
				return nil
			}
			events = slices.Grow(events, more)
		}
		events = append(events, d.Event())
	}
	return events
}

func appendLease(b []byte, l *Lease) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(l.ID)), uint64(l.TTL/time.Second))
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(max(0, l.Remaining))), uint64(len(l.Keys)))
	for _, key := range l.Keys {
		b = AppendText(b, key)
	}
	return b
}

func (d *Decoder) lease() Lease {
	return Lease{
		ID:        LeaseID(d.Uvarint()),
		TTL:       d.seconds(),
		Remaining: d.duration(),
		Keys:      decodeList(d, elemInfo{minSize: 1}, d.Text),
	}
}

// AppendLeases appends a lease response.
func AppendLeases(b []byte, r *LeaseResult) []byte {
	b = binary.AppendUvarint(AppendHeader(b, &r.Header), uint64(len(r.Leases)))
	for i := range r.Leases {
		b = appendLease(b, &r.Leases[i])
	}
	return b
}

// Leases reads a lease response.
func (d *Decoder) Leases() *LeaseResult {
	return &LeaseResult{Header: d.Header(), Leases: decodeList(d, elemInfo{minSize: 4}, d.lease)}
}

// AppendError appends an error, truncating its detail to [problem.MaxDetail].
func AppendError(b []byte, e *problem.Error) []byte {
	b = AppendText(AppendText(AppendText(b, string(e.Code)), problem.Truncate(e.Detail, problem.MaxDetail)), e.Key)
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(max(0, e.RetryAfter))), e.Seq)
}

// Error reads an error written by [AppendError]. For the decoder's own error, see [Decoder.Err].
func (d *Decoder) Error() *problem.Error {
	return &problem.Error{
		Code:       problem.Code(d.Text()),
		Detail:     d.Text(),
		Key:        d.Text(),
		RetryAfter: d.duration(),
		Seq:        d.Uvarint(),
	}
}
