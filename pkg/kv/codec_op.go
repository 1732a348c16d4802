package kv

import (
	"encoding/binary"
	"slices"
	"unsafe"
)

// This file encodes the operations of requests and records. See [Decoder].

// AppendOps appends a list of operations.
func AppendOps(b []byte, ops []Op) []byte {
	b = binary.AppendUvarint(b, uint64(len(ops)))

	// Among patches, the names of pages would be the largest part. Other lists keep the original encoding.
	sharesKeys := slices.ContainsFunc(ops, func(op Op) bool { return op.Patch() != nil })
	previousKey := ""
	for i := range ops {
		b = appendOp(b, &ops[i], previousKey)
		if sharesKeys {
			previousKey = ops[i].Key
		}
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

	previousKey := ""
	return decodeList(d, elemInfo{minSize: 2, cost: itemCost}, func() Op {
		op := d.op(previousKey, depth)
		previousKey = op.Key
		return op
	})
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

func appendOp(b []byte, op *Op, previousKey string) []byte {
	b, key, value := appendExtension(b, op, previousKey)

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
	b = AppendText(append(b, header), key)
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
		b = AppendText(b, value)
	case OpRange:
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(op.Limit)), uint64(op.At))
	case OpTxn:
		b = AppendBranches(b, op.Txn)
	case OpCompact, OpAdvance:
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(op.At)), uint64(op.Limit))
		b = append(b, bitIf(op.Auto, 1))
	case OpDelete, OpGrant, OpRevoke:
	}
	return b
}

func (d *Decoder) op(previousKey string, depth int) (op Op) {
	header := d.Byte()
	if header == kindExtension {
		extension := d.extension()
		header = d.Byte()
		op.Key = d.Text()
		d.extend(&op, &extension, previousKey)
	} else {
		op.Key = d.Text()
	}

	op.Prev = header&opPrev != 0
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
		if op.Value != "" && op.Patch() != nil {
			d.Fail("operation with both a value and a patch")
		}
	case OpRange:
		op.Limit, op.At = d.limit(), Revision(d.Uvarint())
	case OpTxn:
		if d.admit(1, unsafe.Sizeof(Txn{}), itemCost) {
			op.Txn = new(Txn)
			d.branches(op.Txn, depth+1)
		}
	case OpCompact, OpAdvance:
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
