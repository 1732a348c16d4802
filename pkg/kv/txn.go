package kv

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Limits of a transaction.
const (
	MaxKey   = 1024    // bytes of a key, which must not be empty
	MaxValue = 3 << 19 // bytes of a value: 1.5 MiB, as in etcd
	MaxTxn   = 8 << 20 // bytes of a transaction, as [Txn.Size] counts them
	MaxRead  = 8 << 20 // bytes of the entries that a transaction returns, as [Entry.Size] counts them
	maxDepth = 8       // levels of nested transactions
	maxLimit = 1 << 31 // entries that a read asks for
)

// Txn is a transaction, the only kind of write. If all conditions in If hold on the state before it, the operations
// in Then are executed, and otherwise those in Else. They are executed in order, and completely or not at all. A
// failed condition is an outcome, not an error.
//
// A branch must not name the same key in two puts or deletions of single keys. A Txn must not be changed after it was
// submitted.
type Txn struct {
	// Map is the map to change. The library sets it.
	Map protocol.MapID
	// ID makes the transaction apply only once, however often it is sent. If it is zero, the library or the first
	// server that handles the transaction assigns one.
	ID ID

	If         []Cond
	Then, Else []Op
}

// Writes reports whether the transaction can change anything. If not, it is handled as
// a read.
func (t *Txn) Writes() bool { return writes(t.Then) || writes(t.Else) }

func writes(ops []Op) bool {
	return slices.ContainsFunc(ops, func(op Op) bool {
		return op.Kind != OpRange && (op.Kind != OpTxn || op.Txn.Writes())
	})
}

// Conditional reports whether the transaction, or one nested in it, has a condition.
func (t *Txn) Conditional() bool {
	return len(t.If) > 0 || slices.ContainsFunc(t.Then, conditional) || slices.ContainsFunc(t.Else, conditional)
}

func conditional(op Op) bool { return op.Kind == OpTxn && op.Txn.Conditional() }

// Restores reports whether a transaction has a step of a restore. [Txn.Check] refuses nested ones.
func (t *Txn) Restores() bool {
	is := func(op Op) bool { return op.Kind == OpRestore }
	return slices.ContainsFunc(t.Then, is) || slices.ContainsFunc(t.Else, is)
}

// itemCost is an upper bound for the encoded size of an operation, a condition or a result, without its strings and
// its list of numbers.
const itemCost = 40

// Size returns an upper bound for the encoded size of the transaction without its ID, in bytes. It must not exceed
// [MaxTxn].
func (t *Txn) Size() int {
	n := itemCost
	for i := range t.If {
		c := &t.If[i]
		n += itemCost + len(c.Key) + len(c.End) + len(c.Value) + binary.MaxVarintLen64*len(c.Numbers)
	}
	return n + sizeOf(t.Then) + sizeOf(t.Else)
}

func sizeOf(ops []Op) (n int) {
	for i := range ops {
		n += itemCost + len(ops[i].Key) + len(ops[i].End) + len(ops[i].Value)
		if ops[i].Kind == OpTxn {
			n += ops[i].Txn.Size()
		}
	}
	return n
}

// Check returns a [problem.Error] if the transaction is not valid or exceeds a limit. A map may still refuse a valid
// transaction because of its state, for example if a lease does not exist.
func (t *Txn) Check() error {
	if err := t.check(1); err != nil {
		return err
	}
	if size := t.Size(); size > MaxTxn {
		return problem.Errorf(problem.TooLarge,
			"request too large: %d bytes, limit %d; split it into smaller requests", size, MaxTxn)
	}
	return nil
}

func (t *Txn) check(depth int) error {
	if depth > maxDepth {
		return problem.Errorf(problem.BadRequest, "transactions nested more than %d levels deep", maxDepth)
	}
	for i := range t.If {
		if err := t.If[i].check(); err != nil {
			return err
		}
	}
	for _, ops := range [][]Op{t.Then, t.Else} {
		for i := range ops {
			if err := ops[i].check(depth); err != nil {
				return err
			}
		}
		if len(ops) > 1 {
			if err := checkDuplicateWrites(ops); err != nil {
				return err
			}
		}
		if err := checkAlone(ops, depth); err != nil {
			return err
		}
	}
	return nil
}

// checkDuplicateWrites refuses two operations that write the same key. The result would depend on their order, which
// not every protocol defines.
func checkDuplicateWrites(ops []Op) error {
	keys := make([]string, 0, len(ops))
	for i := range ops {
		if ops[i].Kind == OpPut || (ops[i].Kind == OpDelete && ops[i].End == "") {
			keys = append(keys, ops[i].Key)
		}
	}
	if !slices.IsSorted(keys) {
		slices.Sort(keys)
	}
	for i := 1; i < len(keys); i++ {
		if keys[i] == keys[i-1] {
			return problem.Errorf(problem.BadRequest, "key %s is written twice in one transaction", Quote(keys[i]))
		}
	}
	return nil
}

// checkAlone refuses a grant, a revocation, a compaction or a step of a restore that is nested or has other
// operations beside it. The map checks all operations against the state before the transaction, and these four would
// invalidate such checks.
func checkAlone(ops []Op, depth int) error {
	for i := range ops {
		if k := ops[i].Kind; (k == OpGrant || k == OpRevoke || k == OpCompact || k == OpRestore) && (len(ops) > 1 || depth > 1) {
			return problem.Errorf(problem.BadRequest,
				"a lease, compaction or restore operation must be alone in its transaction")
		}
	}
	return nil
}

// Op is one operation of a transaction. Kind decides which of the other fields apply.
type Op struct {
	Kind OpKind
	// Key and End select the keys from Key up to, but not including, End. An empty End selects Key alone, and
	// [NoEnd] all keys from Key on. An OpPut has no End.
	Key, End string
	Value    string // OpPut: the new value
	// Limit is the most entries that an OpRange returns; 0 means no limit. In an OpCompact the map sets it, to the
	// bytes that it may use to remember deleted keys.
	Limit int
	Prev  bool // OpPut, OpDelete: return the previous entries
	Txn   *Txn // OpTxn: the nested transaction, whose Map and ID are ignored

	Lease     LeaseID       // OpPut: the lease to attach the key to; OpGrant, OpRevoke: the lease itself
	TTL       time.Duration // OpGrant, or OpPut instead of a Lease: the time to live, in whole seconds
	KeepValue bool          // OpPut: keep the value, and set only the lease; the key must exist
	KeepLease bool          // OpPut: keep the lease, and set only the value; the key must exist
	// At is the first revision that an OpCompact keeps. In an OpRange it only makes the transaction fail if that
	// revision cannot be read: the result always shows the present state.
	At Revision
	// Auto marks an OpCompact that the primary makes by itself. A new watch may begin before such a compaction, if
	// its keys have not changed since.
	Auto bool
}

// OpKind is the kind of an operation.
type OpKind uint8

// The kinds of operations. An OpGrant, OpRevoke, OpCompact or OpRestore must be the only operation of its branch, and
// must not be nested.
const (
	OpPut     OpKind = iota + 1 // sets Key to Value
	OpDelete                    // deletes the keys from Key up to End
	OpRange                     // reads the keys, with the effects of earlier operations
	OpTxn                       // executes Txn; its conditions see the state before the outermost transaction
	OpGrant                     // grants Lease for TTL; if Lease is 0, the map chooses the id
	OpRevoke                    // ends Lease, and deletes its keys
	OpCompact                   // forgets the states before revision At
	OpRestore                   // a step of a restore, as [Restore.Op] returns it
)

func (o *Op) check(depth int) error {
	switch o.Kind {
	case OpPut:
		if err := CheckKey(o.Key); err != nil {
			return err
		}
		if o.End != "" {
			return problem.Errorf(problem.BadRequest,
				"put of key %s must not have a range end", Quote(o.Key))
		}
		keepsAndSets := (o.KeepValue && o.Value != "") || (o.KeepLease && (o.Lease != 0 || o.TTL != 0))
		if keepsAndSets || o.Lease > MaxLeaseID {
			return problem.Errorf(problem.BadRequest,
				"put of key %s cannot both keep and set its value or lease", Quote(o.Key))
		}
		if o.TTL != 0 {
			if err := o.checkTTL(); err != nil {
				return err
			}
		}
		if len(o.Value) > MaxValue {
			return problem.Errorf(problem.TooLarge,
				"value of key %s is too large: %d bytes, limit %d", Quote(o.Key), len(o.Value), MaxValue)
		}
		return nil
	case OpDelete, OpRange:
		if o.TTL != 0 || o.Lease != 0 {
			return problem.Errorf(problem.BadRequest, "a TTL or lease is not allowed on a delete or read")
		}
		if o.Limit < 0 || int64(o.Limit) > maxLimit {
			return problem.Errorf(problem.BadRequest, "invalid limit %d", o.Limit)
		}
		return checkRange(o.Key, o.End)
	case OpTxn:
		if o.Txn == nil {
			return problem.Errorf(problem.BadRequest, "missing nested transaction")
		}
		return o.Txn.check(depth + 1)
	case OpRestore:
		return nil // the map checks the step
	case OpGrant:
		return o.checkTTL()
	case OpRevoke:
		if o.Lease == 0 || o.Lease > MaxLeaseID {
			return problem.Errorf(problem.BadRequest, "missing or invalid lease ID")
		}
		return nil
	case OpCompact:
		if o.At == 0 || o.Limit < 0 || int64(o.Limit) > maxLimit {
			return problem.Errorf(problem.BadRequest, "missing or invalid compaction revision")
		}
		return nil
	}
	return problem.Errorf(problem.BadRequest, "unknown operation %d", o.Kind)
}

func (o *Op) checkTTL() error {
	if o.TTL <= 0 {
		return problem.Errorf(problem.BadRequest,
			"invalid TTL of 0s or less: must be whole seconds from 1 to %d", MaxTTL/time.Second)
	}
	if o.TTL < MinTTL || o.TTL > MaxTTL || o.TTL%time.Second != 0 {
		return problem.Errorf(problem.BadRequest,
			"invalid TTL %s: must be whole seconds from 1 to %d", o.TTL, MaxTTL/time.Second)
	}
	if o.Lease > MaxLeaseID {
		return problem.Errorf(problem.BadRequest,
			"invalid lease ID %d: the maximum is %d", o.Lease, MaxLeaseID)
	}
	return nil
}

// Cond is a condition of a transaction. It compares the Target of an entry with Numbers or Value, and must hold for
// every key of its range. If the range has no keys, it is evaluated as for a missing key.
type Cond struct {
	Key, End string // the range, as in an [Op]
	Target   Target
	Is       Relation
	Numbers  []uint64 // for all targets but TargetValue: one number, or several for Equal and NotEqual
	Value    string   // for TargetValue
}

// Target is the part of an entry that a condition compares.
type Target uint8

// The targets. For a missing key all numbers are 0, and no condition on the value
// holds. The lease of a key without one is 0, too.
const (
	TargetMod     Target = iota // [Entry.Mod]
	TargetCreate                // [Entry.Create]
	TargetVersion               // [Entry.Version]
	TargetValue                 // [Entry.Value]
	TargetLease                 // [Entry.Lease]
)

// Relation is the comparison of a condition.
type Relation uint8

// The relations, with the entry on the left: Less holds if the entry's number or value is less than the condition's.
// Equal holds if any of several numbers is equal, NotEqual if none is.
const (
	Equal Relation = iota
	NotEqual
	Less
	Greater
)

// Exists returns the condition that a key exists.
func Exists(key string) Cond {
	return Cond{Key: key, Target: TargetVersion, Is: NotEqual, Numbers: []uint64{0}}
}

// Absent returns the condition that a key does not exist.
func Absent(key string) Cond {
	return Cond{Key: key, Target: TargetVersion, Is: Equal, Numbers: []uint64{0}}
}

// Holds reports whether the condition holds for an entry; nil stands for a missing key.
func (c *Cond) Holds(e *Entry) bool {
	if c.Target == TargetValue {
		return e != nil && c.holdsValue(e.Value)
	}
	var n uint64
	if e != nil {
		n = [...]uint64{
			TargetMod:     uint64(e.Mod),
			TargetCreate:  uint64(e.Create),
			TargetVersion: e.Version,
			TargetLease:   uint64(e.Lease),
		}[c.Target]
	}
	switch c.Is {
	case Equal:
		return slices.Contains(c.Numbers, n)
	case NotEqual:
		return !slices.Contains(c.Numbers, n)
	case Less:
		return n < c.Numbers[0]
	case Greater:
		return n > c.Numbers[0]
	}
	return false
}

func (c *Cond) holdsValue(value string) bool {
	switch c.Is {
	case Equal:
		return value == c.Value
	case NotEqual:
		return value != c.Value
	case Less:
		return value < c.Value
	case Greater:
		return value > c.Value
	}
	return false
}

func (c *Cond) check() error {
	if c.Target > TargetLease || c.Is > Greater {
		return problem.Errorf(problem.BadRequest, "unknown condition target %d or relation %d", c.Target, c.Is)
	}
	if len(c.Value) > MaxValue {
		return problem.Errorf(problem.TooLarge,
			"condition value for key %s is too large: %d bytes, limit %d", Quote(c.Key), len(c.Value), MaxValue)
	}
	if c.Target != TargetValue && (c.Is == Less || c.Is == Greater) && len(c.Numbers) != 1 {
		return problem.Errorf(problem.BadRequest,
			"a less-than or greater-than condition requires exactly one number, got %d", len(c.Numbers))
	}
	return checkRange(c.Key, c.End)
}

// TxnResult is the answer to a transaction.
type TxnResult struct {
	Header
	Outcome
	Replicas int // number of replicas that have the write on disk
	// Duplicate means that the transaction was applied before, and this is the stored
	// answer.
	Duplicate bool
}

// Outcome says which branch was executed, and has the results of its operations.
type Outcome struct {
	Succeeded bool // the conditions held
	// Truncated means that the transaction was repeated, and its stored answer lacks the entries that the operations had
	// returned, or lacks all results. That happens with an idempotency key, with an answer above 1 MiB, and when
	// the stored answers of the map have reached 64 MiB.
	Truncated bool
	// Ops has a result for each operation of the branch, in order. It is nil if no
	// operation has a result, so use [Outcome.Op] to read it.
	Ops []OpResult
}

// OpResult is the result of an operation.
type OpResult struct {
	Count   int      // OpDelete: the number of deleted keys; OpRange: the keys in the range, regardless of Limit
	Entries []*Entry // OpRange: the entries; OpPut and OpDelete with Prev: the previous entries
	More    bool     // OpRange: the range has more entries than Limit
	Txn     *Outcome // OpTxn: the outcome of the nested transaction
	Lease   Lease    // OpGrant, and OpPut with a TTL: the new lease
}

// Op returns the result of operation i of the executed branch, counted from 0. It returns the zero value if there is
// no result.
func (o *Outcome) Op(i int) OpResult {
	if i >= len(o.Ops) {
		return OpResult{}
	}
	return o.Ops[i]
}

// EntryCost is an upper bound for the encoded size of an entry without its key and value, in bytes.
const EntryCost = 48

// Size returns an upper bound for the encoded size of the outcome.
func (o *Outcome) Size() int {
	n := itemCost
	for i := range o.Ops {
		r := &o.Ops[i]
		n += itemCost + sizeOfEntries(r.Entries)
		if r.Txn != nil {
			n += r.Txn.Size()
		}
		for _, key := range r.Lease.Keys {
			n += itemCost + len(key)
		}
	}
	return n
}

func sizeOfEntries(entries []*Entry) (n int) {
	for _, e := range entries {
		n += e.Size()
	}
	return n
}

// Hash returns a hash of everything that decides what the transaction does. It detects
// a different transaction with the same id. It covers exactly what is sent over
// connections, so a received copy has the same hash.
func (t *Txn) Hash() uint64 {
	h := hasher{}
	h.Reset()
	h.txn(t)
	return h.Sum64()
}

// hasher feeds a transaction to a digest without allocating. Hashes are stored in records and snapshots, so what it
// writes must not change.
type hasher struct {
	xxhash.Digest
	scratch [3 * binary.MaxVarintLen64]byte
}

// numbers hashes three numbers. It ignores the error of Write, because a digest never returns one.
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
	h.numbers(uint64(c.Target), uint64(c.Is), 0)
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
	h.numbers(uint64(op.Kind), uint64(bit(op.Prev, 1)|bit(op.KeepValue, 2)|bit(op.KeepLease, 4)), uint64(op.Lease))
	h.text(op.Key)
	h.text(op.End)
	if op.TTL != 0 {
		h.numbers(uint64(op.TTL/time.Second), 0, 0)
	}
	switch op.Kind {
	case OpPut, OpRestore:
		h.text(op.Value)
	case OpRange:
		h.numbers(uint64(op.Limit), uint64(op.At), 0)
	case OpTxn:
		h.txn(op.Txn)
	case OpCompact:
		h.numbers(uint64(op.At), uint64(op.Limit), uint64(bit(op.Auto, 1)))
	case OpDelete, OpGrant, OpRevoke:
	}
}
