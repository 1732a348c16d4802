package store

import (
	"math/rand/v2"
	"slices"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// never is a condition that always fails: no number is equal to one of an empty list.
var never = []kv.Cond{{Key: "-", Target: kv.TargetVersion, Is: kv.Equal}}

// maxLooks is how many keys the ranges of a transaction can have before it is executed, besides each key of the map
// once. All other writes wait while the map looks at them.
const maxLooks = 1_000_000

func (s *state) tooManyLooks() error {
	return problem.Errorf(problem.TooLarge, "the conditions or deletions of the request look at more than %d keys: use fewer or shorter ranges", s.Len()+maxLooks)
}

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

// taken returns the operations of a resolved transaction, and whether its conditions
// held.
func taken(t *kv.Txn) (ops []kv.Op, succeeded bool) {
	if len(t.If) > 0 {
		return t.Else, false
	}
	return t.Then, true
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

// runner executes one resolved transaction.
type runner struct {
	*state
	next    kv.Revision // the map's revision if anything changes
	changes []change
	granted []kv.Lease
	left    []kv.LeaseID // by a key: they may have ended
	ended   []kv.LeaseID
	read    int   // bytes returned so far, as MaxRead counts them
	now     int64 // the map's time
	swapped bool  // a restore has replaced all keys and leases

	step *kv.Restore // that of the effect
}

func (r *runner) txn(t *kv.Txn) kv.Outcome {
	ops, succeeded := taken(t)
	out := kv.Outcome{Succeeded: succeeded}
	for i := range ops {
		res := r.op(&ops[i])
		if res.Count == 0 && len(res.Entries) == 0 && res.Txn == nil && res.Lease.ID == 0 {
			continue // it has no result
		}
		if out.Ops == nil {
			out.Ops = make([]kv.OpResult, len(ops))
		}
		out.Ops[i] = res
	}
	return out
}

func (r *runner) op(op *kv.Op) (res kv.OpResult) {
	switch op.Kind {
	case kv.OpPut:
		c := r.put(op, r.next)
		r.changes = append(r.changes, c)
		if op.TTL != 0 {
			res.Lease = r.grant(op, true)
		}
		if op.Prev && c.before != nil {
			res.Entries = r.returns(nil, c.before)
		}
	case kv.OpDelete:
		var gone []*packed
		if op.End != "" {
			gone = make([]*packed, 0, count(r.tree, op.Key, op.End))
		}
		r.ascend(op.Key, op.End, func(p *packed) bool {
			gone = append(gone, p)
			return true
		})
		r.removeAll(gone)
		if res.Count = len(gone); op.Prev {
			for _, p := range gone {
				res.Entries = r.returns(res.Entries, p)
			}
		}
	case kv.OpRange:
		res.Count = count(r.tree, op.Key, op.End)
		r.ascend(op.Key, op.End, func(p *packed) bool {
			if res.More = op.Limit > 0 && len(res.Entries) == op.Limit; !res.More {
				res.Entries = r.returns(res.Entries, p)
			}
			return !res.More && r.read <= MaxRead
		})
	case kv.OpTxn:
		res.Txn = new(r.txn(op.Txn))
	case kv.OpGrant:
		res.Lease = r.grant(op, false)
	case kv.OpRevoke:
		r.leases.begin() // a damaged record may name any lease
		var gone []*packed
		r.leases.of(op.Lease, func(key string) bool {
			p, _ := r.get(key)
			gone = append(gone, p)
			return true
		})
		r.removeAll(gone)
		res.Count = len(gone)
		r.leases.ttl.Delete(op.Lease)
		r.ended = append(r.ended, op.Lease)
	case kv.OpCompact:
		r.past.compact(op)
	case kv.OpRestore:
		r.restore(r.step)
	}
	return res
}

func (r *runner) grant(op *kv.Op, single bool) kv.Lease {
	r.leases.grant(op.Lease, lease{ttl: op.TTL, single: single})
	l := kv.Lease{ID: op.Lease, TTL: op.TTL, Left: op.TTL}
	r.granted = append(r.granted, l)
	return l
}

func (r *runner) removeAll(gone []*packed) {
	r.changes = slices.Grow(r.changes, len(gone))
	var place btree.PathHint // they are beside each other
	for _, p := range gone {
		r.remove(p, &place)
		r.changes = append(r.changes, change{pack(&kv.Entry{Key: p.key(), Mod: r.next}), p})
	}
}

// returns adds an entry to the result of an operation.
func (r *runner) returns(entries []*kv.Entry, p *packed) []*kv.Entry {
	e := p.entry()
	r.read += len(e.Key) + len(e.Value) + readCost
	return append(entries, e)
}

// MaxRead bounds the bytes that one transaction returns. The whole answer is held in memory, and sent as one message.
const MaxRead = kv.MaxRead

const readCost = kv.EntryCost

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

// tooMuch returns an error if the transaction has returned more than MaxRead.
func (r *runner) tooMuch() error {
	if r.read <= MaxRead {
		return nil
	}
	return problem.Errorf(problem.TooLarge, "the transaction would return more than %d bytes of keys and values, so nothing was done: read them outside of it, or with a limit", MaxRead)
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
