package store

import (
	"math/rand/v2"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Verdict is the result of a transaction on the newest state, which may include
// uncommitted records.
type Verdict struct {
	Outcome  kv.Outcome
	Err      error       // why the transaction was refused, a [problem.Error]
	Revision kv.Revision // the map's revision after it
	// Repeated means that the transaction was already answered, by the record at Seq.
	Repeated bool
	Seq      protocol.Seq
	// Recorded means that the caller must append a record with the returned payload. It
	// has the changes, or only the answer, so that a repeated request gets the same
	// one.
	Recorded bool
	Applied
}

// Wrote reports whether the transaction has changed the map, its leases or its history, now or when it
// was first executed.
func (v *Verdict) Wrote() bool {
	return v.Err == nil && (v.Repeated || v.Changed || v.internal || len(v.Granted)+len(v.Ended) > 0)
}

// Execute evaluates a transaction on the newest state and applies it. It appends the
// payload of the new record to buf. pos is the position of that record, which must be
// the next one. now is the map's time.
func (m *Map) Execute(t *kv.Txn, pos protocol.Position, now int64, buf []byte) (Verdict, []byte, error) {
	hash := uint64(0)
	if !t.ID.IsZero() {
		hash = t.Hash()
		first, found, err := m.ids.lookup(t.ID, m.position.Seq)
		if err == nil && !found {
			err = m.ids.room(t.ID, now)
		}
		if err != nil {
			return Verdict{Err: err, Revision: m.revision}, buf, nil
		}
		if found {
			first.revision = m.presentOf(first.revision)
			return repeat(t.ID, hash, first), buf, nil
		}
	}
	e := effect{id: t.ID, hash: hash, time: now}
	var err error
	if e.txn, err = m.resolve(t); err == nil {
		e.txn, err = m.complete(e.txn)
	}
	if err == nil && alone(e.txn) == kv.OpRestore {
		e.step, err = checkedStep(&m.state, e.txn, m.limit)
	} else if err == nil {
		err = m.check(e.txn)
	}
	if e.refused = refusalOf(err); err != nil {
		e.txn = &kv.Txn{}
	}
	v := Verdict{Err: err, Recorded: !t.ID.IsZero() || err == nil && m.changes(e.txn)}
	if !v.Recorded {
		v.Outcome, v.Revision = (&runner{state: &m.state}).txn(e.txn), m.revision
		return v, buf, nil
	}
	buf = appendEffect(buf, &e)
	v.Outcome, v.Applied, err = m.apply(pos, &e)
	v.Locks, v.internal = m.locks(t, e.txn), alone(e.txn) == kv.OpCompact || alone(e.txn) == kv.OpRestore
	v.Revision = m.revision
	return v, buf, err
}

// repeat returns the stored answer, if it belongs to the same transaction. Otherwise it
// refuses the reused id.
func repeat(id kv.ID, hash uint64, first answer) Verdict {
	if first.hash != hash {
		return Verdict{Err: problem.Errorf(problem.IDReused, "the request id %s was used for another request: an id is for one request and its repetitions", kv.Quote(id.AsKey()))}
	}
	v := Verdict{Outcome: *first.outcome, Revision: first.revision, Repeated: true, Seq: first.seq}
	if r := refusals[first.refused]; first.refused > 0 {
		v.Err = problem.Errorf(r.code, "the request was refused when it came first, at revision %s: %s. This is that answer again, and nothing was applied", first.revision, r.why)
	}
	return v
}

// changes reports whether a resolved transaction changes anything.
func (m *Map) changes(t *kv.Txn) bool {
	ops, _ := taken(t)
	for i := range ops {
		if k := ops[i].Kind; k == kv.OpGrant || k == kv.OpRevoke || k == kv.OpCompact || k == kv.OpRestore {
			return true
		}
	}
	return !each(t, func(op *kv.Op) bool {
		there := false
		if op.Kind == kv.OpDelete {
			m.ascend(op.Key, op.End, func(*packed) bool {
				there = true
				return false
			})
		}
		return op.Kind == kv.OpDelete && !there
	})
}

// locks returns the leases with which a transaction has written keys under a condition. A lock can hang
// on them: others wait for the end of such a key. done is t as it was executed.
func (s *state) locks(t, done *kv.Txn) (ids []kv.LeaseID) {
	if s.leases.ttl == nil || !t.Conditional() {
		return nil
	}
	each(done, func(op *kv.Op) bool {
		if op.Kind == kv.OpPut && op.Lease != 0 {
			ids = append(ids, op.Lease)
		}
		return true
	})
	return ids
}

// never is a condition that always fails: no number is equal to one of an empty list.
var never = []kv.Cond{{Key: "-", Target: kv.TargetVersion, Is: kv.Equal}}

// maxLooks is how many keys the ranges of a transaction can have before it is executed, besides each key of the map
// once. All other writes wait while the map looks at them.
const maxLooks = 1_000_000

// resolve evaluates all conditions of a transaction on this state. The result has only
// the branches that are executed, and no condition that depends on a state. So every
// replica executes the same operations. A failed condition becomes never.
func (s *state) resolve(t *kv.Txn) (*kv.Txn, error) {
	r := resolver{s, s.Len() + maxLooks}
	resolved := r.txn(t)
	if r.left < 0 {
		return t, s.tooManyLooks()
	}
	return resolved, nil
}

func (s *state) tooManyLooks() error {
	return problem.Errorf(problem.TooLarge, "the conditions or deletions of the request look at more than %d keys: use fewer or shorter ranges", s.Len()+maxLooks)
}

type resolver struct {
	*state
	left int // how many keys can still be looked at
}

func (r *resolver) txn(t *kv.Txn) *kv.Txn {
	holds := !slices.ContainsFunc(t.If, func(c kv.Cond) bool { return !r.holds(&c) })
	ops := t.Then
	if !holds {
		ops = t.Else
	}
	nested := slices.ContainsFunc(ops, func(op kv.Op) bool { return op.Kind == kv.OpTxn })
	if !nested && holds && len(t.If)+len(t.Else) == 0 {
		return t
	}
	if nested {
		ops = slices.Clone(ops)
		for i := range ops {
			if ops[i].Kind == kv.OpTxn {
				ops[i].Txn = r.txn(ops[i].Txn)
			}
		}
	}
	if holds {
		return &kv.Txn{Then: ops}
	}
	return &kv.Txn{If: never, Else: ops}
}

func (r *resolver) holds(c *kv.Cond) bool {
	found, holds := false, true
	r.ascend(c.Key, c.End, func(p *packed) bool {
		e := p.unpack()
		found, holds = true, c.Holds(&e)
		r.left--
		return holds && r.left >= 0
	})
	if !found {
		return c.Holds(nil)
	}
	return holds
}

// complete puts what the map chooses into a resolved transaction: the ids of new leases, and what
// a put keeps. So every replica executes the same operations. The result can be larger than the
// request, and must satisfy the same limits: every replica reads it.
func (m *Map) complete(t *kv.Txn) (*kv.Txn, error) {
	c := completion{Map: m}
	done, err := c.txn(t)
	if err == nil && c.kept {
		err = done.Check()
	}
	return done, err
}

// completion completes one transaction.
type completion struct {
	*Map
	kept bool // a put keeps a value
}

func (c *completion) txn(t *kv.Txn) (*kv.Txn, error) {
	ops, _ := taken(t)
	if !slices.ContainsFunc(ops, func(op kv.Op) bool {
		return op.Kind >= kv.OpTxn || op.At != 0 || op.Lease != 0 || op.TTL != 0 || op.KeepValue || op.KeepLease
	}) {
		return t, nil
	}
	done := *t
	ops = slices.Clone(ops)
	for i := range ops {
		op := &ops[i]
		var err error
		switch op.Kind {
		case kv.OpPut:
			err = c.put(op)
		case kv.OpTxn:
			op.Txn, err = c.txn(op.Txn)
		case kv.OpGrant:
			err = c.grant(op)
		case kv.OpRevoke:
			if _, ok := c.leases.get(op.Lease); !ok {
				err = kv.NoLease(op.Lease)
			}
		case kv.OpCompact:
			op.Limit = c.deletions
			err = c.checkCompaction(op.At)
		case kv.OpRange:
			if op.At != 0 {
				err = c.checkAt(op.At)
			}
		case kv.OpDelete, kv.OpRestore:
		}
		if err != nil {
			return t, err
		}
	}
	if len(t.If) > 0 {
		done.Else = ops
	} else {
		done.Then = ops
	}
	return &done, nil
}

func (c *completion) put(op *kv.Op) error {
	if _, ok := c.leases.get(op.Lease); !ok && op.Lease != 0 {
		return kv.NoLease(op.Lease)
	}
	if op.TTL != 0 && op.Lease != 0 {
		return problem.Errorf(problem.BadRequest, "the put of key %s has both a lease and a time to live: use one", kv.Quote(op.Key))
	}
	if op.KeepValue || op.KeepLease {
		found, ok := c.get(op.Key)
		if !ok {
			return problem.Errorf(problem.KeyNotFound, "there is no key %s, so it has nothing to keep", kv.Quote(op.Key))
		}
		old := found.unpack()
		if op.KeepValue {
			op.Value, c.kept = old.Value, true
		}
		if op.KeepLease {
			op.Lease = old.Lease
		}
		op.KeepValue, op.KeepLease = false, false
	}
	if op.TTL != 0 {
		return c.grant(op)
	}
	return nil
}

func (c *completion) grant(op *kv.Op) error {
	for op.Lease == 0 {
		op.Lease = kv.LeaseID(rand.Uint64()) & kv.MaxLeaseID
		if _, taken := c.leases.get(op.Lease); taken {
			op.Lease = 0
		}
	}
	if _, ok := c.leases.get(op.Lease); ok {
		return problem.Errorf(problem.LeaseExists, "the lease %d exists already", op.Lease)
	}
	return nil
}

func (m *Map) checkCompaction(at kv.Revision) error {
	switch {
	case at > m.revision:
		return problem.Errorf(problem.FutureRevision, "revision %s is still to come: the map is at %s", at, m.revision)
	case at <= m.past.from:
		return Compacted(m.past.from)
	}
	return nil
}

// check refuses a resolved transaction that violates the profile or a limit.
func (m *Map) check(t *kv.Txn) error {
	if err := m.profile.check(&m.state, t); err != nil {
		return err
	}
	if err := m.checkLeases(t); err != nil {
		return err
	}
	if !reads(t) && (m.limit == 0 || m.bytes+added(t) <= m.limit) {
		return nil
	}
	// The result depends on the order of the operations, so try them on a copy.
	after := m.share()
	trial := runner{state: &after}
	trial.txn(t)
	if more := after.bytes - m.bytes; m.limit > 0 && more > 0 && after.bytes > m.limit {
		return problem.Errorf(problem.OutOfMemory, "the map takes %d bytes, the request would add %d, and the limit is %d: delete keys or raise -max-bytes", m.bytes, more, m.limit)
	}
	return trial.tooMuch()
}

// checkLeases refuses a resolved transaction after which the map would have more than MaxLeases.
func (m *Map) checkLeases(t *kv.Txn) error {
	more := 0
	if alone(t) == kv.OpGrant {
		more = 1
	}
	each(t, func(op *kv.Op) bool {
		if op.TTL != 0 {
			more++
		}
		return true
	})
	if more == 0 || m.leases.len()+more <= MaxLeases {
		return nil
	}
	// Leases for one key may end, unless another key takes them: so try it on a copy.
	after := Map{state: m.share()}
	trial := runner{state: &after.state, next: after.revision + 1}
	trial.txn(t)
	after.commit(&trial)
	if more = after.leases.len() - m.leases.len(); more <= 0 || after.leases.len() <= MaxLeases {
		return nil
	}
	return problem.Errorf(problem.OutOfMemory, "the map has %d leases and keys that end, and the request would add %d: at most %d are possible, so end some", m.leases.len(), more, MaxLeases)
}

// checkReads refuses a resolved transaction that reads a revision which is not kept.
func (s *state) checkReads(t *kv.Txn) error {
	ops, _ := taken(t)
	for i := range ops {
		err := error(nil)
		if op := &ops[i]; op.Kind == kv.OpTxn {
			err = s.checkReads(op.Txn)
		} else if op.At != 0 {
			err = s.checkAt(op.At)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// taken returns the operations of a resolved transaction, and whether its conditions
// held.
func taken(t *kv.Txn) (ops []kv.Op, succeeded bool) {
	if len(t.If) > 0 {
		return t.Else, false
	}
	return t.Then, true
}

// alone returns the kind of the only operation of a resolved transaction, or 0. Operations on leases and
// the history are always alone.
func alone(t *kv.Txn) kv.OpKind {
	if ops, _ := taken(t); len(ops) == 1 {
		return ops[0].Kind
	}
	return 0
}

// each calls fn with every write of a resolved transaction in order, until fn returns
// false.
func each(t *kv.Txn, fn func(*kv.Op) bool) bool {
	ops, _ := taken(t)
	for i := range ops {
		switch op := &ops[i]; op.Kind {
		case kv.OpPut, kv.OpDelete:
			if !fn(op) {
				return false
			}
		case kv.OpTxn:
			if !each(op.Txn, fn) {
				return false
			}
		case kv.OpRange, kv.OpGrant, kv.OpRevoke, kv.OpCompact, kv.OpRestore:
		}
	}
	return true
}

// reads reports whether a resolved transaction returns entries.
func reads(t *kv.Txn) bool {
	ops, _ := taken(t)
	return slices.ContainsFunc(ops, func(op kv.Op) bool {
		return op.Kind == kv.OpRange || op.Prev || op.Kind == kv.OpTxn && reads(op.Txn)
	})
}

// added returns an upper bound for the bytes that a resolved transaction adds to the
// map.
func added(t *kv.Txn) (n int64) {
	each(t, func(op *kv.Op) bool {
		if op.Kind == kv.OpPut {
			n += entrySize(len(op.Key), len(op.Value))
		}
		return true
	})
	return n
}
