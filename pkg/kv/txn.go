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
	MaxRead  = 8 << 20 // bytes that a transaction returns, with [EntryCost] for each entry besides its texts
	maxDepth = 8       // levels of nested transactions
	maxLimit = 1 << 31 // entries that a read asks for
)

// Txn is a transaction, the only kind of write. If all conditions hold on the state
// before it, Then is executed, otherwise Else, completely or not at all. A failed
// condition is an outcome, not an error. A Txn must not be changed after it was passed
// to a [Service].
type Txn struct {
	Map protocol.MapID
	// ID makes the transaction apply only once, however often it is sent. If it is
	// zero, the first process that handles the transaction assigns one.
	ID         ID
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

// cost is an upper bound for the encoded size of an operation or a condition without
// its texts and numbers.
const cost = 40

// Size returns an upper bound for the encoded size of the transaction without its ID.
func (t *Txn) Size() int {
	n := cost
	for i := range t.If {
		c := &t.If[i]
		n += cost + len(c.Key) + len(c.End) + len(c.Value) + binary.MaxVarintLen64*len(c.Numbers)
	}
	return n + sizeOf(t.Then) + sizeOf(t.Else)
}

func sizeOf(ops []Op) (n int) {
	for i := range ops {
		n += cost + len(ops[i].Key) + len(ops[i].End) + len(ops[i].Value)
		if ops[i].Kind == OpTxn {
			n += ops[i].Txn.Size()
		}
	}
	return n
}

// Check returns a [problem.Error] if the transaction is not valid.
func (t *Txn) Check() error {
	if err := t.check(1); err != nil {
		return err
	}
	if size := t.Size(); size > MaxTxn {
		return problem.Errorf(problem.TooLarge, "the request takes %d bytes: at most %d are possible, so split it", size, MaxTxn)
	}
	return nil
}

func (t *Txn) check(depth int) error {
	if depth > maxDepth {
		return problem.Errorf(problem.BadRequest, "transactions are nested more than %d deep", maxDepth)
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
			if err := checkTwice(ops); err != nil {
				return err
			}
		}
		if err := checkAlone(ops, depth); err != nil {
			return err
		}
	}
	return nil
}

// checkTwice refuses two operations that write the same key. The result would depend on
// their order, which not every protocol defines.
func checkTwice(ops []Op) error {
	keys := make([]string, 0, len(ops))
	for i := range ops {
		if ops[i].Kind == OpPut || ops[i].Kind == OpDelete && ops[i].End == "" {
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

// checkAlone refuses operations on leases and the history beside others, which would have to take
// them into account.
func checkAlone(ops []Op, depth int) error {
	for i := range ops {
		if k := ops[i].Kind; (k == OpGrant || k == OpRevoke || k == OpCompact || k == OpRestore) && (len(ops) > 1 || depth > 1) {
			return problem.Errorf(problem.BadRequest, "an operation on leases or the history is a transaction of its own")
		}
	}
	return nil
}

// Op is one operation of a transaction.
type Op struct {
	Kind     OpKind
	Key, End string // as in a [RangeRequest]
	Value    string
	// Limit is for an OpRange the most entries to return; 0: no limit. For an OpCompact the map chooses it: the
	// bytes of deletions to keep, for watches of what has not changed since.
	Limit int
	Prev  bool // OpPut, OpDelete: return the previous entries
	Txn   *Txn // its Map and ID are ignored

	Lease     LeaseID       // OpPut, OpGrant, OpRevoke
	TTL       time.Duration // OpGrant, or OpPut instead of a Lease: whole seconds
	KeepValue bool          // OpPut: keep the value, and set only the lease; the key must exist
	KeepLease bool          // OpPut: keep the lease, and set only the value; the key must exist
	// At is for an OpCompact the first revision to keep. An OpRange with one has the transaction refused if that
	// revision cannot be read; its result is of the present.
	At   Revision
	Auto bool // OpCompact: no client asked for it, so watches of what has not changed since may begin before At
}

// OpKind is the kind of an operation.
type OpKind uint8

// The kinds of operations.
const (
	OpPut     OpKind = iota + 1 // sets Key to Value
	OpDelete                    // deletes the keys from Key up to End
	OpRange                     // reads the keys, with the effects of earlier operations
	OpTxn                       // executes Txn; its conditions see the state before the outermost transaction
	OpGrant                     // grants Lease for TTL; 0: the map chooses the id
	OpRevoke                    // ends Lease, and deletes its keys
	OpCompact                   // forgets the states before revision At
	OpRestore                   // a step of a restore, as [Restore.Op] returns it
)

func (op *Op) check(depth int) error {
	switch op.Kind {
	case OpPut:
		if err := CheckKey(op.Key); err != nil {
			return err
		}
		if op.End != "" {
			return problem.Errorf(problem.BadRequest, "a put sets one key, and key %s has the end of a range", Quote(op.Key))
		}
		if op.KeepValue && op.Value != "" || op.KeepLease && (op.Lease != 0 || op.TTL != 0) || op.Lease > MaxLeaseID {
			return problem.Errorf(problem.BadRequest, "the put of key %s both keeps and sets the value or the lease", Quote(op.Key))
		}
		if op.TTL != 0 {
			if err := op.checkTTL(); err != nil {
				return err
			}
		}
		if len(op.Value) > MaxValue {
			return problem.Errorf(problem.TooLarge, "the value of key %s has %d bytes: a value has at most %d", Quote(op.Key), len(op.Value), MaxValue)
		}
		return nil
	case OpDelete, OpRange:
		if op.TTL != 0 || op.Lease != 0 {
			return problem.Errorf(problem.BadRequest, "a time to live is for keys that are written")
		}
		if op.Limit < 0 || op.Limit > maxLimit {
			return problem.Errorf(problem.BadRequest, "a limit of %d is not possible", op.Limit)
		}
		return checkRange(op.Key, op.End)
	case OpTxn:
		if op.Txn == nil {
			return problem.Errorf(problem.BadRequest, "an operation names no transaction")
		}
		return op.Txn.check(depth + 1)
	case OpRestore:
		return nil // the map checks the step
	case OpGrant:
		return op.checkTTL()
	case OpRevoke:
		if op.Lease == 0 || op.Lease > MaxLeaseID {
			return problem.Errorf(problem.BadRequest, "the operation names no lease")
		}
		return nil
	case OpCompact:
		if op.At == 0 || op.Limit < 0 || op.Limit > maxLimit {
			return problem.Errorf(problem.BadRequest, "the operation names no revision")
		}
		return nil
	}
	return problem.Errorf(problem.BadRequest, "operation %d is not known", op.Kind)
}

func (op *Op) checkTTL() error {
	if op.TTL < MinTTL || op.TTL > MaxTTL || op.TTL%time.Second != 0 {
		return problem.Errorf(problem.BadRequest, "a time of %s is not possible: it is whole seconds, from 1 to %d", op.TTL, MaxTTL/time.Second)
	}
	if op.Lease > MaxLeaseID {
		return problem.Errorf(problem.BadRequest, "a lease cannot have the id %d: the highest is %d", op.Lease, MaxLeaseID)
	}
	return nil
}

// Cond is a condition. It must hold for every key from Key up to End. If the range has
// no keys, it is evaluated as for a missing key.
type Cond struct {
	Key, End string
	Target   Target
	Is       Relation
	Numbers  []uint64 // one; several are allowed for Equal and NotEqual
	Value    string   // for TargetValue
}

// Target is the part of an entry that a condition compares.
type Target uint8

// The targets. For a missing key all numbers are 0, and no condition on the value
// holds. The lease of a key without one is 0, too.
const (
	TargetMod Target = iota
	TargetCreate
	TargetVersion
	TargetValue
	TargetLease
)

// Relation is the comparison of a condition.
type Relation uint8

// The relations. Equal holds if any of several numbers is equal, NotEqual if none is.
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
			TargetMod: uint64(e.Mod), TargetCreate: uint64(e.Create), TargetVersion: e.Version, TargetLease: uint64(e.Lease),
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
		return problem.Errorf(problem.BadRequest, "a condition compares %d by %d, which is not known", c.Target, c.Is)
	}
	if len(c.Value) > MaxValue {
		return problem.Errorf(problem.TooLarge, "a condition compares key %s with %d bytes: a value has at most %d", Quote(c.Key), len(c.Value), MaxValue)
	}
	if c.Target != TargetValue && (c.Is == Less || c.Is == Greater) && len(c.Numbers) != 1 {
		return problem.Errorf(problem.BadRequest, "a condition that compares by size needs one number, and has %d", len(c.Numbers))
	}
	return checkRange(c.Key, c.End)
}

// TxnResult is the answer to a transaction.
type TxnResult struct {
	Header
	Outcome
	Copies int // number of replicas that have the write on disk
	// Repeated means that the transaction was applied before, and this is the stored
	// answer.
	Repeated bool
}

// Outcome says which branch was executed, and has the results of its operations.
type Outcome struct {
	Succeeded bool // the conditions held
	// Cut means that this is a stored answer without the entries that the operations had returned, or without
	// any result. Answers for an [ID.Key], and those above 1 MiB, are stored so.
	Cut bool
	// Ops has a result for each operation of the branch, in order. It is nil if no
	// operation has a result.
	Ops []OpResult
}

// OpResult is the result of an operation.
type OpResult struct {
	Count   int      // OpDelete: number of deleted keys; OpRange: entries of the range, whatever the limit
	Entries []*Entry // OpRange: the entries; otherwise the previous ones
	More    bool     // OpRange: there are more than Limit
	Txn     *Outcome // OpTxn
	Lease   Lease    // that an OpGrant or OpPut has granted
}

// Op returns the result of the i-th operation.
func (o *Outcome) Op(i int) OpResult {
	if i >= len(o.Ops) {
		return OpResult{}
	}
	return o.Ops[i]
}

// EntryCost is an upper bound for the encoded size of an entry without its texts.
const EntryCost = 48

// Size returns an upper bound for the encoded size of the outcome.
func (o *Outcome) Size() int {
	n := cost
	for i := range o.Ops {
		r := &o.Ops[i]
		n += cost + sizeOfEntries(r.Entries)
		if r.Txn != nil {
			n += r.Txn.Size()
		}
		for _, key := range r.Lease.Keys {
			n += cost + len(key)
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

type hasher struct {
	xxhash.Digest
	small [3 * binary.MaxVarintLen64]byte
}

// The errors of Write are ignored: a digest never returns one.
func (h *hasher) numbers(a, b, c uint64) {
	buf := binary.AppendUvarint(binary.AppendUvarint(binary.AppendUvarint(h.small[:0], a), b), c)
	_, _ = h.Write(buf)
}

func (h *hasher) text(s string) {
	_, _ = h.Write(binary.AppendUvarint(h.small[:0], uint64(len(s))))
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
