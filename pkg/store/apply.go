package store

import (
	"encoding/binary"
	"errors"
	"fmt"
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

// Wrote reports whether the transaction has changed the map, its leases or its history, now or when it
// was first executed.
func (v *Verdict) Wrote() bool {
	return v.Err == nil && (v.Repeated || v.Changed || v.internal || len(v.Granted)+len(v.Ended) > 0)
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

// Leap is added to the revision after acknowledged writes may have been lost. So no
// client can have seen any of the new revisions with another state.
const Leap = kv.Leap

// leapEpochs is the highest epoch that counts for a revision: later ones would exceed 64 bits.
const leapEpochs = 1 << 22

// epochRevision returns the lowest revision to which a map leaps in an epoch.
func epochRevision(e protocol.Epoch) kv.Revision { return kv.Revision(min(e, leapEpochs)) * Leap }

// AppendFork returns the payload of an epoch-start record after acknowledged writes may
// have been lost. known is the last revision that is certainly unchanged. Keys that
// changed after it get new revisions, because clients may have seen other values under
// the old ones.
func AppendFork(b []byte, known kv.Revision) []byte { return binary.AppendUvarint(b, uint64(known)) }

// ApplyEpochStart applies an epoch-start record. Without a payload it changes only the
// position.
func (m *Map) ApplyEpochStart(pos protocol.Position, payload []byte) error {
	if err := m.follows(pos); err != nil {
		return err
	}
	if len(payload) == 0 {
		m.position = pos
		return nil
	}
	d := kv.NewDecoder(string(payload))
	known := kv.Revision(d.Number())
	if err := d.End(); err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}
	// The revisions of a restore name no other state. To move them would double the leap of the restore.
	known = min(max(known, m.restored), m.revision)
	f := fork{known, max(m.revision+Leap, epochRevision(pos.Epoch))}
	m.position = pos
	m.revision += f.leap - known
	m.past.reset(m.revision) // the earlier revisions may have named other states
	m.leases.finish()
	m.renew(f)
	m.forked = append(m.forked[max(0, len(m.forked)+1-maxForks):], f)
	m.forked = slices.Clip(m.forked) // views share it
	return nil
}

// fork tells where acknowledged writes may have been lost: revisions between known and leap may have named other
// states. Those after known continue after leap, in the same order: a queue of waiting clients, for one, is in the
// order in which its keys were created.
type fork struct{ known, leap kv.Revision }

// maxForks bounds the forks that a map knows, the newest ones. Answers from before are long forgotten.
const maxForks = 8

// present returns the revision that a revision has after the fork.
func (f fork) present(of kv.Revision) kv.Revision {
	if of > f.known && of < f.leap {
		return f.leap + of - f.known
	}
	return of
}

// presentOf returns the revision to give for a stored answer.
func (s *state) presentOf(of kv.Revision) kv.Revision {
	for _, f := range s.forked {
		of = f.present(of)
	}
	return of
}

// renew gives new revisions to all keys that changed after the last known one.
func (m *Map) renew(f fork) {
	var newer []kv.Entry
	m.tree.Scan(func(p *packed) bool {
		if p.mod() > f.known {
			newer = append(newer, p.unpack())
		}
		return true
	})
	for _, e := range newer {
		e.Mod, e.Create = f.present(e.Mod), f.present(e.Create)
		m.tree.Set(pack(&e))
	}
}

var errOrder = errors.New("records are applied in order")

// follows returns an error unless the record at pos is the next one.
func (m *Map) follows(pos protocol.Position) error {
	if pos.Seq != m.position.Seq+1 || pos.Epoch < m.position.Epoch {
		return fmt.Errorf("record %s does not follow %s: %w", pos, m.position, errOrder)
	}
	return nil
}
