package kv

import (
	"encoding/binary"
	"unsafe"
)

// This file encodes the operations of requests and records. See [Decoder].

// AppendOps appends a list of operations.
func AppendOps(b []byte, ops []Op) []byte {
	b = binary.AppendUvarint(b, uint64(len(ops)))
	for i := range ops {
		b = appendOp(b, &ops[i])
	}
	return b
}

// Ops reads a list of operations.
func (d *Decoder) Ops() []Op { return d.ops(1) }

func (d *Decoder) ops(depth int) []Op {
	if depth > maxDepth+1 {
		d.Fail("transactions nested too deeply")
		return nil
	}
	return decodeList(d, elemInfo{minSize: 2, cost: itemCost}, func() Op { return d.op(depth) })
}

// Flags in an operation's first byte. If opExtra is set, the range is followed by a byte holding the second group of
// flags.
const (
	opKind  = 0x0f
	opPrev  = 0x10
	opEnd   = 0x20 // the operation has an End
	opExtra = 0x40 // the operation sets Lease, TTL, KeepValue, KeepLease, Increment or Deadline

	keepValue   = 1
	keepLease   = 2
	hasTTL      = 4
	increment   = 8
	hasDeadline = 16
)

// An operation with [Op.Precise] is encoded as a kind of its own. A decoder rejects an unknown kind, but would
// ignore an unknown flag, and read milliseconds as seconds.
const (
	kindPrecisePut   = 9
	kindPreciseRange = 10
)

// kindExtension precedes an operation that has the fields of feature level 4. It is followed by flags, by the fields that
// they select, and then by the operation's ordinary encoding.
const kindExtension = 11

// Flags after [kindExtension].
const (
	unixDeadline = 1 << iota
	hasEvents

	allExtensions = 1<<iota - 1
)

func (o *Op) isExtended() bool { return o.UnixDeadline || o.Events() != "" }

// appendExtension needs no more than [itemCost] leaves, apart from the events, because such an operation has no End.
func appendExtension(b []byte, op *Op) []byte {
	b = append(b, kindExtension, bitIf(op.UnixDeadline, unixDeadline)|bitIf(op.Events() != "", hasEvents))
	if op.Events() != "" {
		b = AppendText(b, op.Events())
	}
	return b
}

// extension reads what follows [kindExtension].
func (d *Decoder) extension(op *Op) {
	flags := d.Byte()
	if flags&^allExtensions != 0 {
		d.Fail("unknown extension %#x of an operation", flags)
	}

	op.UnixDeadline = flags&unixDeadline != 0
	if flags&hasEvents != 0 && d.admit(1, unsafe.Sizeof(opExtension{}), 0) {
		op.SetEvents(d.Text())
	}
}

// encodedKind returns the kind in the operation's first byte.
func (o *Op) encodedKind() byte {
	switch {
	case o.Precise && o.Kind == OpPut:
		return kindPrecisePut
	case o.Precise && o.Kind == OpRange:
		return kindPreciseRange
	}
	return byte(o.Kind)
}

// decodeKind is the inverse of [Op.encodedKind].
func decodeKind(kind byte) (_ OpKind, precise bool) {
	switch kind {
	case kindPrecisePut:
		return OpPut, true
	case kindPreciseRange:
		return OpRange, true
	}
	return OpKind(kind), false
}

func appendOp(b []byte, op *Op) []byte {
	if op.isExtended() {
		b = appendExtension(b, op)
	}

	header := op.encodedKind()
	if op.Prev {
		header |= opPrev
	}
	if op.End != "" {
		header |= opEnd
	}
	extra := bitIf(op.KeepValue, keepValue) | bitIf(op.KeepLease, keepLease) | bitIf(op.TTL != 0, hasTTL) |
		bitIf(op.Increment, increment) | bitIf(op.Deadline != 0, hasDeadline)
	if op.Lease != 0 || extra != 0 {
		header |= opExtra
	}
	b = AppendText(append(b, header), op.Key)
	if op.End != "" {
		b = AppendText(b, op.End)
	}
	if header&opExtra != 0 {
		b = binary.AppendUvarint(append(b, extra), uint64(op.Lease))
		if op.TTL != 0 {
			b = binary.AppendUvarint(b, uint64(op.TTL/ttlUnit(op.Precise)))
		}
		if op.Deadline != 0 {
			b = binary.AppendUvarint(b, uint64(op.Deadline))
		}
	}
	switch op.Kind {
	case OpPut, OpRestore, OpCall:
		b = AppendText(b, op.Value)
	case OpRange:
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(op.Limit)), uint64(op.At))
	case OpTxn:
		b = AppendBranches(b, op.Txn)
	case OpCompact:
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(op.At)), uint64(op.Limit))
		b = append(b, bitIf(op.Auto, 1))
	case OpDelete, OpGrant, OpRevoke:
	}
	return b
}

func (d *Decoder) op(depth int) (op Op) {
	header := d.Byte()
	if header == kindExtension {
		d.extension(&op)
		header = d.Byte()
	}

	op.Prev = header&opPrev != 0
	op.Key = d.Text()
	op.Kind, op.Precise = decodeKind(header & opKind)
	if header&opEnd != 0 {
		op.End = d.Text()
	}
	if header&opExtra != 0 {
		extra := d.Byte()
		op.KeepValue, op.KeepLease, op.Lease = extra&keepValue != 0, extra&keepLease != 0, LeaseID(d.Uvarint())
		op.Increment = extra&increment != 0
		if extra&hasTTL != 0 {
			op.TTL = d.ttl(ttlUnit(op.Precise))
		}
		if extra&hasDeadline != 0 {
			op.Deadline = d.Instant()
		}
	}
	if d.skimming {
		d.skimOp(op.Kind, depth)
		return op
	}
	switch op.Kind {
	case OpPut, OpRestore, OpCall:
		op.Value = d.Text()
	case OpRange:
		op.Limit, op.At = d.limit(), Revision(d.Uvarint())
	case OpTxn:
		if d.admit(1, unsafe.Sizeof(Txn{}), itemCost) {
			op.Txn = new(Txn)
			d.branches(op.Txn, depth+1)
		}
	case OpCompact:
		op.At, op.Limit, op.Auto = Revision(d.Uvarint()), d.limit(), d.Byte() == 1
	case OpDelete, OpGrant, OpRevoke:
	default:
		d.Fail("unknown operation %d", op.Kind)
	}
	return op
}

// skimOp skips the kind-specific part of an operation.
func (d *Decoder) skimOp(kind OpKind, depth int) {
	switch {
	case d.err != nil:
	case kind == OpRange:
		d.limit()
		d.Uvarint()
	case kind != OpTxn: // all other kinds are writes
		d.err, d.rest = errWrite, ""
	case d.admit(1, 0, itemCost):
		var nested Txn
		d.branches(&nested, depth+1)
	}
}
