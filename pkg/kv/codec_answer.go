package kv

import (
	"encoding/binary"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// AppendPage appends a page of an answer to a read.
func AppendPage(b []byte, r *RangeResult) []byte {
	b = binary.AppendUvarint(AppendHeader(b, &r.Header), uint64(r.Count))
	b = append(b, bit(r.More, bitMore)|bit(r.Details != nil, bitDetails))
	return appendDetails(AppendEntries(b, r.Entries), r.Details)
}

// Page reads a page of an answer to a read.
func (d *Decoder) Page() *RangeResult {
	r := &RangeResult{Header: d.Header(), Count: d.limit()}
	bits := d.Byte()
	if r.More, r.Entries = bits&bitMore != 0, d.Entries(); bits&bitDetails != 0 {
		r.Details = d.details(len(r.Entries))
	}
	return r
}

// entryLeast is the smallest encoded size of an entry.
const entryLeast = 6

// AppendEntry appends an entry.
func AppendEntry(b []byte, e *Entry) []byte {
	b = binary.AppendUvarint(b, uint64(e.Mod))
	b = binary.AppendUvarint(b, uint64(e.Create))
	b = binary.AppendUvarint(binary.AppendUvarint(b, e.Version), uint64(e.Lease))
	return AppendText(AppendText(b, e.Key), e.Value)
}

// Entry reads an entry.
func (d *Decoder) Entry() *Entry { return new(d.entry()) }

func (d *Decoder) entry() Entry {
	return Entry{Mod: Revision(d.Number()), Create: Revision(d.Number()), Version: d.Number(), Lease: LeaseID(d.Number()), Key: d.Text(), Value: d.Text()}
}

// AppendEntries appends entries.
func AppendEntries(b []byte, entries []*Entry) []byte {
	b = binary.AppendUvarint(b, uint64(len(entries)))
	for _, e := range entries {
		b = AppendEntry(b, e)
	}
	return b
}

// Entries reads entries.
func (d *Decoder) Entries() []*Entry { return listOf(d, entryLeast, d.Entry) }

// AppendHeader appends the header of an answer.
func AppendHeader(b []byte, h *Header) []byte {
	b = binary.AppendUvarint(AppendText(b, h.Node), uint64(h.Revision))
	return binary.AppendUvarint(b, uint64(h.Seq))
}

// Header reads the header of an answer.
func (d *Decoder) Header() Header {
	return Header{Node: d.Text(), Revision: Revision(d.Number()), Seq: protocol.Seq(d.Number())}
}

// The bits of an outcome, and of an operation's result.
const (
	bitSucceeded = 1
	bitCut       = 2
	bitMore      = 1
	bitTxn       = 2
	bitLease     = 4
	bitBefore    = 2
	bitRepeated  = 1
	bitDetails   = 2
)

// AppendOutcome appends an outcome.
func AppendOutcome(b []byte, o *Outcome) []byte {
	b = append(b, bit(o.Succeeded, bitSucceeded)|bit(o.Cut, bitCut))
	b = binary.AppendUvarint(b, uint64(len(o.Ops)))
	for i := range o.Ops {
		r := &o.Ops[i]
		b = append(b, bit(r.More, bitMore)|bit(r.Txn != nil, bitTxn)|bit(r.Lease.ID != 0, bitLease))
		b = AppendEntries(binary.AppendUvarint(b, uint64(r.Count)), r.Entries)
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
		d.fail("outcomes are nested too deep")
		return o
	}
	bits := d.Byte()
	o.Succeeded, o.Cut = bits&bitSucceeded != 0, bits&bitCut != 0
	o.Ops = listOf(d, 3, func() OpResult {
		bits := d.Byte()
		r := OpResult{More: bits&bitMore != 0, Count: d.limit(), Entries: d.Entries()}
		if bits&bitTxn != 0 {
			r.Txn = new(d.outcome(depth + 1))
		}
		if bits&bitLease != 0 {
			r.Lease = d.lease()
		}
		return r
	})
	return o
}

// AppendResult appends the answer to a transaction.
func AppendResult(b []byte, r *TxnResult) []byte {
	b = append(AppendHeader(b, &r.Header), bit(r.Repeated, bitRepeated))
	return AppendOutcome(binary.AppendUvarint(b, uint64(r.Copies)), &r.Outcome)
}

// Result reads the answer to a transaction.
func (d *Decoder) Result() *TxnResult {
	r := &TxnResult{Header: d.Header(), Repeated: d.Byte()&bitRepeated != 0, Copies: d.limit()}
	r.Outcome = d.Outcome()
	return r
}

// AppendEvent appends an event of a watch.
func AppendEvent(b []byte, e *Event) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(e.Revision)), uint64(e.Place))
	b = append(b, bit(e.Partial, bitMore)|bit(e.Before != nil, bitBefore))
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

// Event reads an event of a watch.
func (d *Decoder) Event() Event {
	e := Event{Revision: Revision(d.Number()), Place: d.limit()}
	bits := d.Byte()
	e.Partial = bits&bitMore != 0
	if bits&bitBefore != 0 {
		e.Before = listOf(d, entryLeast, func() *Entry {
			if before := d.Entry(); !before.Deleted() {
				return before
			}
			return nil
		})
	}
	if e.Entries = d.Entries(); e.Before != nil && len(e.Before) != len(e.Entries) {
		d.fail("%d entries before %d", len(e.Before), len(e.Entries))
	}
	return e
}

func appendLease(b []byte, l *Lease) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(l.ID)), uint64(l.TTL/time.Second))
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(max(0, l.Left))), uint64(len(l.Keys)))
	for _, key := range l.Keys {
		b = AppendText(b, key)
	}
	return b
}

func (d *Decoder) lease() Lease {
	return Lease{ID: LeaseID(d.Number()), TTL: d.seconds(), Left: d.duration(), Keys: listOf(d, 1, d.Text)}
}

// AppendLeases appends the answer to a request for leases.
func AppendLeases(b []byte, r *LeaseResult) []byte {
	b = binary.AppendUvarint(AppendHeader(b, &r.Header), uint64(len(r.Leases)))
	for i := range r.Leases {
		b = appendLease(b, &r.Leases[i])
	}
	return b
}

// Leases reads the answer to a request for leases.
func (d *Decoder) Leases() *LeaseResult {
	return &LeaseResult{Header: d.Header(), Leases: listOf(d, 4, d.lease)}
}

// AppendError appends an error.
func AppendError(b []byte, e *problem.Error) []byte {
	b = AppendText(AppendText(AppendText(b, string(e.Code)), problem.Head(e.Detail, problem.MaxDetail)), e.Key)
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(max(0, e.RetryAfter))), e.Seq)
}

// Error reads an error.
func (d *Decoder) Error() *problem.Error {
	return &problem.Error{Code: problem.Code(d.Text()), Detail: d.Text(), Key: d.Text(), RetryAfter: d.duration(), Seq: d.Number()}
}
