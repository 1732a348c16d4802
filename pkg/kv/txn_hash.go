package kv

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"
)

// Hash returns a hash of the transaction's conditions and operations, used to detect reuse of an ID for a different
// transaction. It covers exactly their fields that are sent on the wire, so it is preserved by encoding and decoding.
func (t *Txn) Hash() uint64 {
	h := hasher{}
	h.Reset()
	h.txn(t)
	return h.Sum64()
}

// hasher writes a transaction to a digest without allocating. Hashes are persisted in records and snapshots, so the
// hashed byte sequence must not change.
type hasher struct {
	xxhash.Digest
	scratch [3 * binary.MaxVarintLen64]byte
}

// numbers hashes three integers. Writes to a digest never fail.
func (h *hasher) numbers(a, b, c uint64) {
	buf := binary.AppendUvarint(binary.AppendUvarint(binary.AppendUvarint(h.scratch[:0], a), b), c)
	_, _ = h.Write(buf)
}

func (h *hasher) text(s string) {
	_, _ = h.Write(binary.AppendUvarint(h.scratch[:0], uint64(len(s))))
	_, _ = h.WriteString(s)
}

func (h *hasher) txn(t *Txn) {
	h.numbers(uint64(len(t.If)), uint64(len(t.Then)), uint64(len(t.Else)))
	for i := range t.If {
		h.cond(&t.If[i])
	}
	for i := range t.Then {
		h.op(&t.Then[i])
	}
	for i := range t.Else {
		h.op(&t.Else[i])
	}
}

func (h *hasher) cond(c *Cond) {
	h.numbers(uint64(c.Target), uint64(c.Operator), 0)
	h.text(c.Key)
	h.text(c.End)
	if c.Target == TargetValue {
		h.text(c.Value)
		return
	}
	h.numbers(uint64(len(c.Numbers)), 0, 0)
	for _, n := range c.Numbers {
		h.numbers(n, 0, 0)
	}
}

func (h *hasher) op(op *Op) {
	flags := bitIf(op.Prev, 1) | bitIf(op.KeepValue, 2) | bitIf(op.KeepLease, 4) | bitIf(op.Increment, 8) |
		bitIf(op.Precise, 16) | bitIf(op.isExtended() || op.Deadline != 0, 32) | bitIf(op.Patch() != nil, 64)
	h.numbers(uint64(op.Kind), uint64(flags), uint64(op.Lease))
	h.text(op.Key)
	h.text(op.End)
	if op.TTL != 0 {
		h.numbers(uint64(op.TTL/ttlUnit(op.Precise)), 0, 0)
	}
	if op.isExtended() || op.Deadline != 0 {
		h.numbers(uint64(bitIf(op.UnixDeadline, 1)), uint64(op.Deadline), 0)
		h.text(op.Events())
	}
	if p := op.Patch(); p != nil { // Only the sender has the value.
		h.text(p.Base)
		h.text(p.Edits)
		return
	}

	switch op.Kind {
	case OpPut, OpRestore, OpCall:
		h.text(op.Value)
	case OpRange:
		h.numbers(uint64(op.Limit), uint64(op.At), 0)
	case OpTxn:
		h.txn(op.Txn)
	case OpCompact, OpAdvance:
		h.numbers(uint64(op.At), uint64(op.Limit), uint64(bitIf(op.Auto, 1)))
	case OpDelete, OpGrant, OpRevoke:
	}
}
