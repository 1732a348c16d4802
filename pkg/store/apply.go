package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// effect is the content of a transaction's record: the id that it answers, and the
// operations that every replica executes with the same result.
type effect struct {
	id      kv.ID
	hash    uint64 // of the transaction as it was sent, if it has an id
	time    int64  // the map's time, in Unix nanoseconds
	refused refusal
	txn     *kv.Txn // resolved: its conditions are already decided

	step *kv.Restore // parsed from txn, if that has a step of a restore; not in the record
}

func appendEffect(b []byte, e *effect) []byte {
	b = binary.LittleEndian.AppendUint64(b, uint64(e.time))
	b = binary.LittleEndian.AppendUint64(b, e.hash)
	b = append(kv.AppendID(b, e.id), byte(e.refused))
	return kv.AppendBranches(b, e.txn)
}

func parseEffect(payload []byte) (*effect, error) {
	d := kv.NewDecoder(string(payload))
	e := &effect{time: int64(d.Fixed()), hash: d.Fixed(), id: d.ID(), refused: readRefusal(d), txn: d.Branches()}
	if err := d.End(); err != nil {
		return nil, err
	}
	if err := e.txn.Check(); err != nil {
		return nil, fmt.Errorf("%w: %w", kv.ErrMalformed, err)
	}
	return e, nil
}

// refusal is the stored reason for which a transaction was refused: an index of refusals. 0 means
// that it was accepted.
type refusal uint8

// refusals are the reasons that depend on the state. Records and snapshots have their numbers, so the
// order must not change.
var refusals = [...]struct {
	code problem.Code
	why  string
}{
	{},
	{problem.NotUpdatable, "a key in it could not be updated"},
	{problem.OutOfMemory, "the map had no room for it"},
	{problem.TooLarge, "what it would have written or returned was too large"},
	{problem.KeyNotFound, "a key in it did not exist"},
	{problem.LeaseNotFound, "a lease in it did not exist"},
	{problem.LeaseExists, "the lease existed already"},
	{problem.Compacted, "the revision was compacted already"},
	{problem.FutureRevision, "the revision was still to come"},
	{problem.StaleVersion, "the map was not ready for this step of a restore"},
	{problem.BadRequest, "it could not be carried out"}, // the last one stands for all others
}

func refusalOf(err error) refusal {
	if err == nil {
		return 0
	}
	for r := range refusals[1:] {
		if problem.CodeOf(err) == refusals[r+1].code {
			return refusal(r + 1)
		}
	}
	return refusal(len(refusals) - 1)
}

// readRefusal reads a refusal that a record or a snapshot has.
func readRefusal(d *kv.Decoder) refusal {
	r := d.Byte()
	if int(r) >= len(refusals) {
		d.Fail("refusal %d is not known", r)
		return 0
	}
	return refusal(r)
}

// Applied is what a record has changed.
type Applied struct {
	Changed bool // the map has a new revision
	Large   bool // so many keys were changed that readers notice how long it takes
	Swapped bool // a restore has replaced all keys and leases
	Granted []kv.Lease
	Ended   []kv.LeaseID
	Locks   []kv.LeaseID // with which keys were written under a condition; only [Map.Execute] knows

	internal bool // the history or the stage has changed
}

// largeChanges is how many keys a large transaction changes: that takes 10 ms or more.
const largeChanges = 10_000

// ApplyTxn applies the record of a transaction. If it returns an error, the map is
// unchanged.
func (m *Map) ApplyTxn(pos protocol.Position, payload []byte) error {
	e, err := parseEffect(payload)
	if err == nil && !e.id.IsZero() {
		err = m.ids.check(e.id, pos)
	}
	if err == nil && alone(e.txn) == kv.OpRestore {
		e.step, err = checkedStep(&m.state, e.txn, 0)
	}
	if err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}
	_, _, err = m.apply(pos, e)
	return err
}

// ApplyProfile applies a profile record, whose payload is the profile as JSON. The
// first profile of a map also creates its initial entries, if their keys are missing.
// If it returns an error, the map is unchanged.
func (m *Map) ApplyProfile(pos protocol.Position, payload []byte) error {
	if err := m.follows(pos); err != nil {
		return err
	}
	p, err := ParseProfile(payload)
	if err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}
	r := runner{state: &m.state, next: m.revision + 1}
	if m.profile == nil {
		for _, key := range p.initialKeys() {
			if _, ok := m.get(key); !ok {
				r.op(&kv.Op{Kind: kv.OpPut, Key: key, Value: p.initial[key]})
			}
		}
	}
	m.commit(&r)
	m.position, m.profile = pos, p
	return nil
}

func (m *Map) apply(pos protocol.Position, e *effect) (out kv.Outcome, done Applied, err error) {
	if err := m.follows(pos); err != nil {
		return kv.Outcome{}, Applied{}, err
	}
	r := runner{state: &m.state, next: m.revision + 1, now: e.time, step: e.step}
	out = r.txn(e.txn)
	m.commit(&r)
	m.position, m.time = pos, max(m.time, e.time)
	if !e.id.IsZero() {
		m.ids.apply(e.id, newAnswer(e, m, out), m.time)
	}
	m.ids.expire(pos.Seq, m.time)
	return out, Applied{Changed: len(r.changes) > 0 || r.swapped, Swapped: r.swapped, Large: len(r.changes) >= largeChanges, Granted: r.granted, Ended: r.ended}, nil
}

var errOrder = errors.New("records are applied in order")

// follows returns an error unless the record at pos is the next one.
func (m *Map) follows(pos protocol.Position) error {
	if pos.Seq != m.position.Seq+1 || pos.Epoch < m.position.Epoch {
		return fmt.Errorf("record %s does not follow %s: %w", pos, m.position, errOrder)
	}
	return nil
}

// commit notes what the runner has changed.
func (m *Map) commit(r *runner) {
	if len(r.changes) > 0 {
		m.past.expect(r.next, len(r.changes))
	}
	for _, c := range r.changes {
		if left := m.note(c); left != 0 {
			r.left = append(r.left, left)
		}
	}
	for _, id := range r.left { // at the end: another key may have taken the lease
		if m.leases.endUnused(id) {
			r.ended = append(r.ended, id)
		}
	}
	if len(r.changes) > 0 {
		m.revision = r.next
	}
}

// note keeps a change of the tree in the history, and in the lists of keys of leases. It returns
// the lease that the key has left, or 0.
func (m *Map) note(c change) (left kv.LeaseID) {
	now, before := c.unpack()
	m.past.add(c, &now, &before)
	if now.Lease == before.Lease {
		return 0
	}
	m.leases.move(now.Key, before.Lease, now.Lease)
	return before.Lease
}

// MaxRead bounds the bytes that one transaction returns. The whole answer is held in memory, and sent as one message.
const MaxRead = kv.MaxRead

const readCost = kv.EntryCost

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

// tooMuch returns an error if the transaction has returned more than MaxRead.
func (r *runner) tooMuch() error {
	if r.read <= MaxRead {
		return nil
	}
	return problem.Errorf(problem.TooLarge, "the transaction would return more than %d bytes of keys and values, so nothing was done: read them outside of it, or with a limit", MaxRead)
}
