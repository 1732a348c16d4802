package kv

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"
	"unsafe"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// ErrMalformed is wrapped by every error of a [Decoder], except those of a limit and of a [Meter].
var ErrMalformed = errors.New("malformed encoding")

// Decoder reads the binary form of requests, answers and records. This codec is for Understudy's own programs, and
// not for applications.
//
// For each function AppendX, a method of Decoder reads what the function writes. Numbers are uvarints, and strings
// and lists are preceded by their length. Journals, snapshots and the connections between processes use this form, so
// it must not change.
//
// The input need not be trusted. After the first error, the methods return zero values, so a caller can read a whole
// message and then check [Decoder.End] once. Returned strings share the memory of the input. A Decoder is not safe
// for concurrent use.
//
// An item of two bytes can take over a hundred in memory. So what comes from a caller is read with a [Meter], and
// [Decoder.Txn] stops at the limits of a request. The methods that read records and snapshots have no such limits: what
// was stored once must stay readable.
type Decoder struct {
	rest  string
	err   error
	meter Meter // nil if there is none
	// txnSize is at most the [Txn.Size] of what was read of a request. It is 0 outside of [Decoder.Txn].
	txnSize int64
	// skimming means that lists are read without being kept, and that a write stops the decoder. See [TxnWrites].
	skimming bool
}

// Meter accounts for the memory that a [Decoder] allocates.
type Meter interface {
	// Allocate is called before a list, a nested transaction or a nested outcome of so many bytes is allocated. An
	// error stops the decoder, and becomes its error.
	Allocate(bytes int64) error
}

// NewDecoder returns a decoder of text.
func NewDecoder(text string) *Decoder { return &Decoder{rest: text} }

// NewMeteredDecoder returns a decoder of text that asks m before it allocates.
func NewMeteredDecoder(text string, m Meter) *Decoder { return &Decoder{rest: text, meter: m} }

// End returns the first error, or an error if not everything was read.
func (d *Decoder) End() error {
	if d.err == nil && d.rest != "" {
		d.fail("%d trailing bytes", len(d.rest))
	}
	return d.err
}

// Err returns the first error.
func (d *Decoder) Err() error { return d.err }

// More reports whether there is more to read.
func (d *Decoder) More() bool { return d.err == nil && d.rest != "" }

// Fail makes the decoder return an error from now on. Callers use it for values that
// they find invalid.
func (d *Decoder) Fail(format string, args ...any) { d.fail(format, args...) }

func (d *Decoder) fail(format string, args ...any) {
	if d.err == nil {
		d.err = fmt.Errorf("%w: %s", ErrMalformed, fmt.Sprintf(format, args...))
	}
	d.rest = ""
}

// admit reports whether n items may be allocated, and stops the decoder if not. Each takes so many bytes of memory, and
// adds cost to the size of a transaction.
func (d *Decoder) admit(n uint64, memory uintptr, cost int64) bool {
	if d.txnSize > 0 {
		d.txnSize += int64(n) * cost
	}
	if d.err == nil && d.txnSize > MaxTxn {
		d.err = problem.Errorf(problem.TooLarge,
			"request too large: at least %d bytes, limit %d; split it into smaller requests", d.txnSize, MaxTxn)
	}
	if d.err == nil && d.meter != nil {
		d.err = d.meter.Allocate(int64(n) * int64(memory))
	}
	if d.err != nil {
		d.rest = ""
	}
	return d.err == nil
}

// Number reads a uvarint.
func (d *Decoder) Number() uint64 {
	var n uint64
	for i := range min(len(d.rest), binary.MaxVarintLen64) {
		b := d.rest[i]
		if i == binary.MaxVarintLen64-1 && b > 1 {
			break
		}
		n |= uint64(b&0x7f) << (7 * i)
		if b < 0x80 {
			d.rest = d.rest[i+1:]
			return n
		}
	}
	d.fail("truncated or overlong varint")
	return 0
}

// Fixed reads a little-endian number of eight bytes.
func (d *Decoder) Fixed() uint64 {
	if len(d.rest) < 8 {
		d.fail("truncated 64-bit integer")
		return 0
	}
	var n uint64
	for i := range 8 {
		n |= uint64(d.rest[i]) << (8 * i)
	}
	d.rest = d.rest[8:]
	return n
}

// Byte reads one byte.
func (d *Decoder) Byte() byte {
	if d.rest == "" {
		d.fail("unexpected end of input")
		return 0
	}
	b := d.rest[0]
	d.rest = d.rest[1:]
	return b
}

// Bytes reads n bytes.
func (d *Decoder) Bytes(n int) string { return d.take(uint64(n)) }

// Rest reads all that is left.
func (d *Decoder) Rest() string { return d.take(uint64(len(d.rest))) }

// AppendText appends a string, preceded by its length.
func AppendText(b []byte, text string) []byte {
	return append(binary.AppendUvarint(b, uint64(len(text))), text...)
}

// Text reads a string that is preceded by its length.
func (d *Decoder) Text() string { return d.take(d.Number()) }

func (d *Decoder) take(n uint64) string {
	if n > uint64(len(d.rest)) {
		d.fail("truncated string")
		return ""
	}
	s := d.rest[:n]
	d.rest = d.rest[n:]
	return s
}

// MapID reads the id of a map.
func (d *Decoder) MapID() protocol.MapID { return protocol.MapID(d.Number()) }

// seconds reads a number of seconds, at most MaxTTL.
func (d *Decoder) seconds() time.Duration {
	n := d.Number()
	if n > uint64(MaxTTL/time.Second) {
		d.fail("TTL of %d seconds out of range", n)
		return 0
	}
	return time.Duration(n) * time.Second
}

// duration reads a duration in nanoseconds, and caps it at MaxTTL. So callers can add some seconds without an
// overflow.
func (d *Decoder) duration() time.Duration { return time.Duration(min(d.Number(), uint64(MaxTTL))) }

// limit reads a count or a limit, at most maxLimit.
func (d *Decoder) limit() int {
	n := d.Number()
	if n > maxLimit {
		d.fail("limit %d out of range", n)
		return 0
	}
	return int(min(n, math.MaxInt)) // With 32 bits, maxLimit is one too many. No map has so many entries.
}

// item describes the items of a list.
type item struct {
	minSize int     // the least bytes that one has in the input
	pointee uintptr // the bytes of memory that one takes outside of the list, if it is a pointer
	cost    int64   // the least that one adds to [Txn.Size]
}

// listOf reads a count and that many items. With a meter, it allocates the whole list once that is admitted. Otherwise
// it allocates only as items arrive, so that a wrong count cannot allocate much memory, even in nested transactions.
func listOf[T any](d *Decoder, each item, read func() T) []T {
	n := d.Number()
	if n > uint64(len(d.rest)/each.minSize) {
		d.fail("list of %d items does not fit in %d bytes", n, len(d.rest))
	}
	var zero T
	if n == 0 || !d.admit(n, unsafe.Sizeof(zero)+each.pointee, each.cost) {
		return nil
	}
	if d.skimming {
		for ; n > 0 && d.err == nil; n-- {
			read()
		}
		return nil
	}
	capacity := n
	if d.meter == nil {
		capacity = min(n, 64)
	}
	list := make([]T, 0, capacity)
	for left := n; left > 0; left-- {
		if len(list) == cap(list) { // append grows a long list by only a quarter, and copies it too often
			list = slices.Grow(list, int(min(left, uint64(len(list)))))
		}
		list = append(list, read())
		if d.err != nil {
			return nil
		}
	}
	return list
}

// bit returns b if set is true, and otherwise 0.
func bit(set bool, b byte) byte {
	if set {
		return b
	}
	return 0
}

// AppendTxn appends a transaction.
func AppendTxn(b []byte, t *Txn) []byte {
	return AppendBranches(AppendID(binary.AppendUvarint(b, uint64(t.Map)), t.ID), t)
}

// Txn reads the transaction of a request. It stops with the code too_large before it allocates more operations,
// conditions or numbers than fit into [MaxTxn]. The caller must still call [Txn.Check].
func (d *Decoder) Txn() *Txn {
	t := &Txn{Map: d.MapID(), ID: d.ID()}
	d.txnSize = itemCost
	d.branches(t, 1)
	d.txnSize = 0
	return t
}

// errWrite stops a decoder that is skimming.
var errWrite = errors.New("transaction contains a write")

// TxnWrites is [Txn.Writes] for the encoded transaction of a request. It allocates none of its items. The result is false
// if the text is malformed or too large before its first write. [Decoder.Txn] then stops at the same place.
func TxnWrites(text string) bool {
	d := Decoder{rest: text, skimming: true}
	d.Txn()
	return errors.Is(d.err, errWrite)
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
	t.If = listOf(d, item{minSize: 4, cost: itemCost}, d.cond)
	t.Then, t.Else = d.ops(depth), d.ops(depth)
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
	c.Numbers = listOf(d, item{minSize: 1, cost: binary.MaxVarintLen64}, d.Number)
	return c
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
		d.fail("transactions nested too deeply")
		return nil
	}
	return listOf(d, item{minSize: 2, cost: itemCost}, func() Op { return d.op(depth) })
}

// The bits of an operation's first byte. If opExtra is set, a byte with the bits of the second group follows the
// range.
const (
	opKind  = 0x0f
	opPrev  = 0x10
	opEnd   = 0x20 // the operation has an End
	opExtra = 0x40 // the operation has a Lease or a TTL, or keeps something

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
		head |= opExtra
	}
	b = AppendText(append(b, head), op.Key)
	if op.End != "" {
		b = AppendText(b, op.End)
	}
	if head&opExtra != 0 {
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
	if head&opExtra != 0 {
		keep := d.Byte()
		op.KeepValue, op.KeepLease, op.Lease = keep&keepValue != 0, keep&keepLease != 0, LeaseID(d.Number())
		if keep&hasTTL != 0 {
			op.TTL = d.seconds()
		}
	}
	if d.skimming {
		d.skimOp(op.Kind, depth)
		return op
	}
	switch op.Kind {
	case OpPut, OpRestore:
		op.Value = d.Text()
	case OpRange:
		op.Limit, op.At = d.limit(), Revision(d.Number())
	case OpTxn:
		if d.admit(1, unsafe.Sizeof(Txn{}), itemCost) {
			op.Txn = new(Txn)
			d.branches(op.Txn, depth+1)
		}
	case OpCompact:
		op.At, op.Limit, op.Auto = Revision(d.Number()), d.limit(), d.Byte() == 1
	case OpDelete, OpGrant, OpRevoke:
	default:
		d.fail("unknown operation %d", op.Kind)
	}
	return op
}

// skimOp reads the part of an operation that depends on its kind, and keeps nothing.
func (d *Decoder) skimOp(kind OpKind, depth int) {
	switch {
	case d.err != nil:
	case kind == OpRange:
		d.limit()
		d.Number()
	case kind != OpTxn: // All other kinds write.
		d.err, d.rest = errWrite, ""
	case d.admit(1, 0, itemCost):
		var nested Txn
		d.branches(&nested, depth+1)
	}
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
		b = binary.AppendUvarint(b, uint64(id.StartSeq))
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
		copy(id.Session[:], d.take(uint64(len(id.Session))))
		id.StartSeq, id.Serial, id.Lowest = protocol.Seq(d.Number()), d.Number(), d.Number()
		if !id.OfSession() || id.Serial == 0 || id.Lowest > id.Serial {
			d.fail("invalid request ID: serial %d, lowest %d, session %x", id.Serial, id.Lowest, id.Session)
		}
	case idKey:
		id.Key, id.Client = d.Text(), uint32(d.Number())
		if err := CheckIDKey(id.Key); err != nil {
			d.fail("%v", err)
		}
	default:
		d.fail("unknown request ID kind %d", kind)
	}
	return id
}

// AppendRange appends a request for a range.
func AppendRange(b []byte, r *RangeRequest) []byte {
	b = AppendText(AppendText(binary.AppendUvarint(b, uint64(r.Map)), r.Key), r.End)
	b = append(binary.AppendUvarint(b, uint64(r.Limit)), byte(r.Consistency), byte(r.Source))
	return AppendText(binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.MinRevision)), uint64(r.At)), r.Node)
}

// Range reads a request for a range.
func (d *Decoder) Range() *RangeRequest {
	return &RangeRequest{
		Map:         d.MapID(),
		Key:         d.Text(),
		End:         d.Text(),
		Limit:       d.limit(),
		Consistency: Consistency(d.Byte()),
		Source:      Source(d.Byte()),
		MinRevision: Revision(d.Number()),
		At:          Revision(d.Number()),
		Node:        d.Text(),
	}
}

// The bits of a watch.
const (
	watchBefore  = 1
	watchResumed = 2
	// The remaining bits hold the progress interval of a poll, in seconds. Version 0.2.0 ignores them, and sends 0.
	watchIntervalShift = 2
)

// AppendWatch appends a request for a watch.
func AppendWatch(b []byte, w *WatchRequest) []byte {
	b = AppendText(AppendText(binary.AppendUvarint(b, uint64(w.Map)), w.Key), w.End)
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(w.After)), uint64(w.Delivered))
	return append(b, bit(w.Before, watchBefore)|bit(w.Resumed, watchResumed))
}

// Watch reads a request for a watch.
func (d *Decoder) Watch() *WatchRequest {
	w, _ := d.watch()
	return w
}

func (d *Decoder) watch() (w *WatchRequest, bits byte) {
	w = &WatchRequest{Map: d.MapID(), Key: d.Text(), End: d.Text(), After: Revision(d.Number()), Delivered: d.limit()}
	bits = d.Byte()
	w.Before, w.Resumed = bits&watchBefore != 0, bits&watchResumed != 0
	return w, bits
}

// AppendPoll appends a poll for the events of a watch. interval is how long the server may wait for an event before it
// reports progress, in whole seconds up to 63. If it is 0, the server responds immediately.
func AppendPoll(b []byte, w *WatchRequest, interval time.Duration) []byte {
	b = AppendWatch(b, w)
	b[len(b)-1] |= byte(interval/time.Second) << watchIntervalShift
	return append(b, bit(interval > 0, 1))
}

// Poll reads what [AppendPoll] has written. A waiting poll of version 0.2.0 has an interval of one second.
func (d *Decoder) Poll() (w *WatchRequest, interval time.Duration) {
	w, bits := d.watch()
	if d.Byte() != 1 {
		return w, 0
	}
	return w, time.Duration(max(1, bits>>watchIntervalShift)) * time.Second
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

// The flags in answers. Each kind of answer has its own byte, so the values repeat.
const (
	bitSucceeded = 1 // Outcome
	bitTruncated = 2 // Outcome
	bitMore      = 1 // OpResult, RangeResult, and Partial of an Event
	bitTxn       = 2 // OpResult
	bitLease     = 4 // OpResult
	bitBefore    = 2 // Event
	bitDuplicate = 1 // TxnResult
	bitDetails   = 2 // RangeResult
)

// AppendHeader appends the header of an answer.
func AppendHeader(b []byte, h *Header) []byte {
	b = binary.AppendUvarint(AppendText(b, h.Node), uint64(h.Revision))
	return binary.AppendUvarint(b, uint64(h.Seq))
}

// Header reads the header of an answer.
func (d *Decoder) Header() Header {
	return Header{Node: d.Text(), Revision: Revision(d.Number()), Seq: protocol.Seq(d.Number())}
}

// minEntrySize is the smallest encoded size of an entry.
const minEntrySize = 6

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
	return Entry{
		Mod:     Revision(d.Number()),
		Create:  Revision(d.Number()),
		Version: d.Number(),
		Lease:   LeaseID(d.Number()),
		Key:     d.Text(),
		Value:   d.Text(),
	}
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
func (d *Decoder) Entries() []*Entry { return d.entries(d.Entry) }

func (d *Decoder) entries(read func() *Entry) []*Entry {
	return listOf(d, item{minSize: minEntrySize, pointee: unsafe.Sizeof(Entry{})}, read)
}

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
	r.More, r.Entries = bits&bitMore != 0, d.Entries()
	if bits&bitDetails != 0 {
		r.Details = d.details(len(r.Entries))
	}
	return r
}

func appendDetails(b []byte, details *Details) []byte {
	if details == nil {
		return b
	}
	b = AppendStage(b, details.Stage)
	for _, ttl := range details.TTLs {
		b = binary.AppendUvarint(b, uint64(ttl/time.Second))
	}
	return b
}

func (d *Decoder) details(entries int) *Details {
	details := &Details{Stage: d.Stage()}
	if entries == 0 || !d.admit(uint64(entries), unsafe.Sizeof(MaxTTL), 0) {
		return details
	}
	details.TTLs = make([]time.Duration, entries)
	for i := range details.TTLs {
		details.TTLs[i] = d.seconds()
	}
	return details
}

// AppendStage appends the description of a stage.
func AppendStage(b []byte, s Stage) []byte {
	return append(binary.AppendUvarint(binary.AppendUvarint(b, s.ID), uint64(s.Revision)), bit(s.Swapped, 1))
}

// Stage reads the description of a stage.
func (d *Decoder) Stage() Stage { return Stage{d.Number(), Revision(d.Number()), d.Byte() == 1} }

// AppendBackupEntry appends an entry of a backup.
func AppendBackupEntry(b []byte, s *BackupEntry) []byte {
	return binary.AppendUvarint(AppendEntry(b, &s.Entry), uint64(s.TTL/time.Second))
}

// BackupEntry reads an entry of a backup.
func (d *Decoder) BackupEntry() BackupEntry { return BackupEntry{d.entry(), d.seconds()} }

// AppendOutcome appends an outcome.
func AppendOutcome(b []byte, o *Outcome) []byte {
	b = append(b, bit(o.Succeeded, bitSucceeded)|bit(o.Truncated, bitTruncated))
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
		d.fail("outcomes nested too deeply")
		return o
	}
	bits := d.Byte()
	o.Succeeded, o.Truncated = bits&bitSucceeded != 0, bits&bitTruncated != 0
	o.Ops = listOf(d, item{minSize: 3}, func() OpResult {
		bits := d.Byte()
		r := OpResult{More: bits&bitMore != 0, Count: d.limit(), Entries: d.Entries()}
		if bits&bitTxn != 0 && d.admit(1, unsafe.Sizeof(o), 0) {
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
	b = append(AppendHeader(b, &r.Header), bit(r.Duplicate, bitDuplicate))
	return AppendOutcome(binary.AppendUvarint(b, uint64(r.Replicas)), &r.Outcome)
}

// Result reads the answer to a transaction.
func (d *Decoder) Result() *TxnResult {
	r := &TxnResult{Header: d.Header(), Duplicate: d.Byte()&bitDuplicate != 0, Replicas: d.limit()}
	r.Outcome = d.Outcome()
	return r
}

// AppendEvent appends an event of a watch.
func AppendEvent(b []byte, e *Event) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(e.Revision)), uint64(e.Offset))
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
	e := Event{Revision: Revision(d.Number()), Offset: d.limit()}
	bits := d.Byte()
	e.Partial = bits&bitMore != 0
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
		d.fail("event has %d previous entries for %d changes", len(e.Before), len(e.Entries))
	}
	return e
}

// Events reads events up to the end of the input.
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
	return Lease{ID: LeaseID(d.Number()), TTL: d.seconds(), Remaining: d.duration(), Keys: listOf(d, item{minSize: 1}, d.Text)}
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
	return &LeaseResult{Header: d.Header(), Leases: listOf(d, item{minSize: 4}, d.lease)}
}

// AppendError appends an error. It shortens the detail to [problem.MaxDetail].
func AppendError(b []byte, e *problem.Error) []byte {
	b = AppendText(AppendText(AppendText(b, string(e.Code)), problem.Head(e.Detail, problem.MaxDetail)), e.Key)
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(max(0, e.RetryAfter))), e.Seq)
}

// Error reads an error that [AppendError] wrote. For the decoder's own error, see [Decoder.Err].
func (d *Decoder) Error() *problem.Error {
	return &problem.Error{
		Code:       problem.Code(d.Text()),
		Detail:     d.Text(),
		Key:        d.Text(),
		RetryAfter: d.duration(),
		Seq:        d.Number(),
	}
}
