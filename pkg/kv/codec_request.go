package kv

import (
	"encoding/binary"
	"errors"
	"strings"
	"time"
)

// This file encodes requests. See [Decoder].

// optionsPrefix precedes the ID of a request with [Txn.Reserve], [Txn.IsFirstAttempt] or [Txn.WantsStatus], and is
// followed by a byte with all three.
const (
	optionsPrefix   = "\x80"
	bitFirstAttempt = 0x80
	bitWantsStatus  = 0x40
)

// AppendTxn appends a transaction.
func AppendTxn(b []byte, t *Txn) []byte {
	b = binary.AppendUvarint(b, uint64(t.Map))
	options := byte(t.Reserve) | bitIf(t.IsFirstAttempt, bitFirstAttempt) | bitIf(t.WantsStatus, bitWantsStatus)
	if options != 0 {
		b = append(append(b, optionsPrefix...), options)
	}
	return AppendBranches(AppendID(b, t.ID), t)
}

// Txn reads a transaction request. It fails with too_large before allocating more operations, conditions or numbers
// than fit in [MaxTxn]. The caller must still call [Txn.Check].
func (d *Decoder) Txn() *Txn {
	t := &Txn{Map: d.MapID()}
	if rest, hasOptions := strings.CutPrefix(d.rest, optionsPrefix); hasOptions {
		d.rest = rest
		options := d.Byte()
		t.Reserve = ReserveShare(options &^ (bitFirstAttempt | bitWantsStatus))
		t.WantsStatus = options&bitWantsStatus != 0
		t.IsFirstAttempt = options&bitFirstAttempt != 0
	}
	t.ID = d.ID()

	d.txnSize = itemCost
	d.branches(t, 1)
	d.txnSize = 0
	return t
}

// errWrite aborts a skimming decoder at the first write.
var errWrite = errors.New("transaction contains a write")

// TxnWrites is like [Txn.Writes] for an encoded transaction request, but does not keep the transaction's items. It
// returns false if text is malformed or exceeds the size limit before its first write, in which case [Decoder.Txn]
// fails at the same offset.
func TxnWrites(text string) bool {
	d := Decoder{rest: text, skimming: true}
	d.Txn()
	return errors.Is(d.err, errWrite)
}

// AppendBranches appends a transaction's conditions and operations, without its map and ID.
func AppendBranches(b []byte, t *Txn) []byte {
	b = binary.AppendUvarint(b, uint64(len(t.If)))
	for i := range t.If {
		b = appendCond(b, &t.If[i])
	}
	return AppendOps(AppendOps(b, t.Then), t.Else)
}

// Branches reads a transaction's conditions and operations.
func (d *Decoder) Branches() *Txn {
	t := new(Txn)
	d.branches(t, 1)
	return t
}

func (d *Decoder) branches(t *Txn, depth int) {
	t.If = decodeList(d, elemInfo{minSize: 4, cost: itemCost}, d.cond)
	t.Then, t.Else = d.ops(depth), d.ops(depth)
}

func appendCond(b []byte, c *Cond) []byte {
	b = AppendText(AppendText(append(b, byte(c.Target), byte(c.Operator)), c.Key), c.End)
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
	c := Cond{Target: Target(d.Byte()), Operator: Operator(d.Byte()), Key: d.Text(), End: d.Text()}
	if c.Target == TargetValue {
		c.Value = d.Text()
		return c
	}
	c.Numbers = decodeList(d, elemInfo{minSize: 1, cost: binary.MaxVarintLen64}, d.Uvarint)
	return c
}

// ID kinds, stored in the first byte of an encoded ID.
const (
	idNone = iota
	idSession
	idKey
)

// AppendID appends a request ID.
func AppendID(b []byte, id ID) []byte {
	switch {
	case id.HasSession():
		b = append(append(b, idSession), id.Session[:]...)
		b = binary.AppendUvarint(b, uint64(id.StartSeq))
		return binary.AppendUvarint(binary.AppendUvarint(b, id.Serial), id.Lowest)
	case id.Key != "":
		return binary.AppendUvarint(AppendText(append(b, idKey), id.Key), uint64(id.Client))
	}
	return append(b, idNone)
}

// ID reads and validates a request ID.
func (d *Decoder) ID() (id ID) {
	switch kind := d.Byte(); kind {
	case idNone:
	case idSession:
		copy(id.Session[:], d.next(uint64(len(id.Session))))
		id.StartSeq, id.Serial, id.Lowest = Seq(d.Uvarint()), d.Uvarint(), d.Uvarint()
		if !id.HasSession() || id.Serial == 0 || id.Lowest > id.Serial {
			d.Fail("invalid request ID: serial %d, lowest %d, session %x", id.Serial, id.Lowest, id.Session)
		}
	case idKey:
		id.Key, id.Client = d.Text(), uint32(d.Uvarint())
		if err := CheckIDKey(id.Key); err != nil {
			d.Fail("%v", err)
		}
	default:
		d.Fail("unknown request ID kind %d", kind)
	}
	return id
}

// Flags in a range request's source byte. An older version rejects a flag that it lacks as an unknown source.
const (
	rangeKeysOnly  = 0x20
	rangeWithTTLs  = 0x40
	rangeUncounted = 0x80
)

// AppendRange appends a range request.
func AppendRange(b []byte, r *RangeRequest) []byte {
	b = AppendText(AppendText(binary.AppendUvarint(b, uint64(r.Map)), r.Key), r.End)
	source := byte(r.Source) |
		bitIf(r.KeysOnly, rangeKeysOnly) | bitIf(r.WithTTLs, rangeWithTTLs) | bitIf(r.Uncounted, rangeUncounted)
	b = append(binary.AppendUvarint(b, uint64(r.Limit)), byte(r.Consistency), source)
	b = AppendText(binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.MinRevision)), uint64(r.At)), r.Node)
	return AppendText(AppendText(b, r.Prefix), r.Delimiter)
}

// Range reads a range request.
func (d *Decoder) Range() *RangeRequest {
	r := &RangeRequest{
		Map:         d.MapID(),
		Key:         d.Text(),
		End:         d.Text(),
		Limit:       d.limit(),
		Consistency: Consistency(d.Byte()),
		Source:      Source(d.Byte()),
		MinRevision: Revision(d.Uvarint()),
		At:          Revision(d.Uvarint()),
		Node:        d.Text(),
		Prefix:      d.Text(),
		Delimiter:   d.Text(),
	}
	r.Uncounted = r.Source&rangeUncounted != 0
	r.WithTTLs = r.Source&rangeWithTTLs != 0
	r.KeysOnly = r.Source&rangeKeysOnly != 0
	r.Source &^= rangeKeysOnly | rangeWithTTLs | rangeUncounted
	return r
}

// Watch request flags.
const (
	watchBefore  = 1
	watchResumed = 2
	watchSummary = 4
	watchRedis   = 8
)

// AppendWatch appends a watch request.
func AppendWatch(b []byte, w *WatchRequest) []byte {
	b = AppendText(AppendText(binary.AppendUvarint(b, uint64(w.Map)), w.Key), w.End)
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(w.After)), uint64(w.Delivered))
	return append(b, bitIf(w.Before, watchBefore)|bitIf(w.Resumed, watchResumed)|bitIf(w.Summary, watchSummary)|
		bitIf(w.RedisEvents, watchRedis))
}

// Watch reads a watch request.
func (d *Decoder) Watch() *WatchRequest {
	w := &WatchRequest{Map: d.MapID(), Key: d.Text(), End: d.Text(), After: Revision(d.Uvarint()), Delivered: d.limit()}
	bits := d.Byte()
	w.Before = bits&watchBefore != 0
	w.Resumed = bits&watchResumed != 0
	w.Summary = bits&watchSummary != 0
	w.RedisEvents = bits&watchRedis != 0
	return w
}

// AppendPoll appends a long-poll request for watch events. interval is how long the server may wait for an event before
// it reports progress, in whole seconds up to 255. If it is 0, the server responds immediately.
func AppendPoll(b []byte, w *WatchRequest, interval time.Duration) []byte {
	return append(AppendWatch(b, w), byte(interval/time.Second))
}

// Poll reads a request written by [AppendPoll].
func (d *Decoder) Poll() (w *WatchRequest, interval time.Duration) {
	return d.Watch(), time.Duration(d.Byte()) * time.Second
}

// AppendLeaseRequest appends a lease request.
func AppendLeaseRequest(b []byte, r *LeaseRequest) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Map)), uint64(r.ID))
	return append(b, bitIf(r.Renew, 1)|bitIf(r.Keys, 2))
}

// LeaseRequest reads a lease request.
func (d *Decoder) LeaseRequest() *LeaseRequest {
	r := &LeaseRequest{Map: d.MapID(), ID: LeaseID(d.Uvarint())}
	bits := d.Byte()
	r.Renew, r.Keys = bits&1 != 0, bits&2 != 0
	return r
}
