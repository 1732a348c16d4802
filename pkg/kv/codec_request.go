package kv

import (
	"encoding/binary"
	"time"

	"understudy.example/pkg/protocol"
)

// The bits of an operation's first byte, besides its kind.
const (
	opKind = 0x0f
	opPrev = 0x10
	opEnd  = 0x20 // it has an End
	opMore = 0x40 // it has a Lease or a TTL, or keeps something

	keepValue = 1
	keepLease = 2
	hasTTL    = 4
)

func appendOp(b []byte, op *Op) []byte {
	head := byte(op.Kind)
	if op.Prev {
		head |= opPrev
	}
	if op.End != "" {
		head |= opEnd
	}
	keep := bit(op.KeepValue, keepValue) | bit(op.KeepLease, keepLease) | bit(op.TTL != 0, hasTTL)
	if op.Lease != 0 || keep != 0 {
		head |= opMore
	}
	b = AppendText(append(b, head), op.Key)
	if op.End != "" {
		b = AppendText(b, op.End)
	}
	if head&opMore != 0 {
		b = binary.AppendUvarint(append(b, keep), uint64(op.Lease))
		if op.TTL != 0 {
			b = binary.AppendUvarint(b, uint64(op.TTL/time.Second))
		}
	}
	switch op.Kind {
	case OpPut, OpRestore:
		b = AppendText(b, op.Value)
	case OpRange:
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(op.Limit)), uint64(op.At))
	case OpTxn:
		b = AppendBranches(b, op.Txn)
	case OpCompact:
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(op.At)), uint64(op.Limit))
		b = append(b, bit(op.Auto, 1))
	case OpDelete, OpGrant, OpRevoke:
	}
	return b
}

func (d *Decoder) op(depth int) Op {
	head := d.Byte()
	op := Op{Kind: OpKind(head & opKind), Prev: head&opPrev != 0, Key: d.Text()}
	if head&opEnd != 0 {
		op.End = d.Text()
	}
	if head&opMore != 0 {
		keep := d.Byte()
		op.KeepValue, op.KeepLease, op.Lease = keep&keepValue != 0, keep&keepLease != 0, LeaseID(d.Number())
		if keep&hasTTL != 0 {
			op.TTL = d.seconds()
		}
	}
	switch op.Kind {
	case OpPut, OpRestore:
		op.Value = d.Text()
	case OpRange:
		op.Limit, op.At = d.limit(), Revision(d.Number())
	case OpTxn:
		op.Txn = new(Txn)
		d.branches(op.Txn, depth+1)
	case OpCompact:
		op.At, op.Limit, op.Auto = Revision(d.Number()), d.limit(), d.Byte() == 1
	case OpDelete, OpGrant, OpRevoke:
	default:
		d.fail("operation %d is not known", op.Kind)
	}
	return op
}

// seconds reads a number of seconds, at most MaxTTL.
func (d *Decoder) seconds() time.Duration {
	n := d.Number()
	if n > uint64(MaxTTL/time.Second) {
		d.fail("a time of %d seconds", n)
		return 0
	}
	return time.Duration(n) * time.Second
}

func (d *Decoder) limit() int {
	n := d.Number()
	if n > maxLimit {
		d.fail("a limit of %d", n)
		return 0
	}
	return int(n)
}

// AppendOps appends operations.
func AppendOps(b []byte, ops []Op) []byte {
	b = binary.AppendUvarint(b, uint64(len(ops)))
	for i := range ops {
		b = appendOp(b, &ops[i])
	}
	return b
}

// Ops reads operations.
func (d *Decoder) Ops() []Op { return d.ops(1) }

func (d *Decoder) ops(depth int) []Op {
	if depth > maxDepth+1 {
		d.fail("transactions are nested too deep")
		return nil
	}
	return listOf(d, 2, func() Op { return d.op(depth) })
}

func appendCond(b []byte, c *Cond) []byte {
	b = AppendText(AppendText(append(b, byte(c.Target), byte(c.Is)), c.Key), c.End)
	if c.Target == TargetValue {
		return AppendText(b, c.Value)
	}
	b = binary.AppendUvarint(b, uint64(len(c.Numbers)))
	for _, n := range c.Numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

func (d *Decoder) cond() Cond {
	c := Cond{Target: Target(d.Byte()), Is: Relation(d.Byte()), Key: d.Text(), End: d.Text()}
	if c.Target == TargetValue {
		c.Value = d.Text()
		return c
	}
	c.Numbers = listOf(d, 1, d.Number)
	return c
}

// AppendBranches appends the part of a transaction that decides what it does:
// conditions and operations.
func AppendBranches(b []byte, t *Txn) []byte {
	b = binary.AppendUvarint(b, uint64(len(t.If)))
	for i := range t.If {
		b = appendCond(b, &t.If[i])
	}
	return AppendOps(AppendOps(b, t.Then), t.Else)
}

// Branches reads the conditions and operations of a transaction.
func (d *Decoder) Branches() *Txn {
	t := new(Txn)
	d.branches(t, 1)
	return t
}

func (d *Decoder) branches(t *Txn, depth int) {
	t.If = listOf(d, 4, d.cond)
	t.Then, t.Else = d.ops(depth), d.ops(depth)
}

// The kinds of ids, by their first byte.
const (
	idNone = iota
	idSession
	idKey
)

// AppendID appends an id.
func AppendID(b []byte, id ID) []byte {
	switch {
	case id.OfSession():
		b = append(append(b, idSession), id.Session[:]...)
		b = binary.AppendUvarint(b, uint64(id.Birth))
		return binary.AppendUvarint(binary.AppendUvarint(b, id.Serial), id.Lowest)
	case id.Key != "":
		return binary.AppendUvarint(AppendText(append(b, idKey), id.Key), uint64(id.Client))
	}
	return append(b, idNone)
}

// ID reads an id, and checks it.
func (d *Decoder) ID() (id ID) {
	switch kind := d.Byte(); kind {
	case idNone:
	case idSession:
		copy(id.Session[:], d.cut(uint64(len(id.Session))))
		id.Birth, id.Serial, id.Lowest = protocol.Seq(d.Number()), d.Number(), d.Number()
		if !id.OfSession() || id.Serial == 0 || id.Lowest > id.Serial {
			d.fail("serial %d with lowest %d of session %x is no id", id.Serial, id.Lowest, id.Session)
		}
	case idKey:
		id.Key, id.Client = d.Text(), uint32(d.Number())
		if err := CheckIDKey(id.Key); err != nil {
			d.fail("%v", err)
		}
	default:
		d.fail("an id of kind %d", kind)
	}
	return id
}

// AppendTxn appends a transaction.
func AppendTxn(b []byte, t *Txn) []byte {
	return AppendBranches(AppendID(binary.AppendUvarint(b, uint64(t.Map)), t.ID), t)
}

// Txn reads a transaction. The caller must still call [Txn.Check].
func (d *Decoder) Txn() *Txn {
	t := &Txn{Map: d.MapID(), ID: d.ID()}
	d.branches(t, 1)
	return t
}

// AppendRange appends a request for a range.
func AppendRange(b []byte, r *RangeRequest) []byte {
	b = AppendText(AppendText(binary.AppendUvarint(b, uint64(r.Map)), r.Key), r.End)
	b = append(binary.AppendUvarint(b, uint64(r.Limit)), byte(r.Level), byte(r.Source))
	return AppendText(binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Least)), uint64(r.At)), r.Node)
}

// Range reads a request for a range.
func (d *Decoder) Range() *RangeRequest {
	return &RangeRequest{
		Map: d.MapID(), Key: d.Text(), End: d.Text(), Limit: d.limit(), Level: Level(d.Byte()), Source: Source(d.Byte()),
		Least: Revision(d.Number()), At: Revision(d.Number()), Node: d.Text(),
	}
}

// The bits of a watch.
const (
	watchBefore  = 1
	watchResumed = 2
)

// AppendWatch appends a request for a watch.
func AppendWatch(b []byte, w *WatchRequest) []byte {
	b = AppendText(AppendText(binary.AppendUvarint(b, uint64(w.Map)), w.Key), w.End)
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(w.After)), uint64(w.Passed))
	return append(b, bit(w.Before, watchBefore)|bit(w.Resumed, watchResumed))
}

// Watch reads a request for a watch.
func (d *Decoder) Watch() *WatchRequest {
	w := &WatchRequest{Map: d.MapID(), Key: d.Text(), End: d.Text(), After: Revision(d.Number()), Passed: d.limit()}
	bits := d.Byte()
	w.Before, w.Resumed = bits&watchBefore != 0, bits&watchResumed != 0
	return w
}

// AppendLeaseRequest appends a request for leases.
func AppendLeaseRequest(b []byte, r *LeaseRequest) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Map)), uint64(r.ID))
	return append(b, bit(r.Renew, 1)|bit(r.Keys, 2))
}

// LeaseRequest reads a request for leases.
func (d *Decoder) LeaseRequest() *LeaseRequest {
	r := &LeaseRequest{Map: d.MapID(), ID: LeaseID(d.Number())}
	bits := d.Byte()
	r.Renew, r.Keys = bits&1 != 0, bits&2 != 0
	return r
}
