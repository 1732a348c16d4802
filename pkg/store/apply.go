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

// txnRecord is the payload of a transaction's record: the id that it answers, and the operations that every replica
// executes with the same result.
type txnRecord struct {
	id       kv.ID
	hash     uint64 // of the transaction as it was sent, if it has an id
	time     int64  // the map's time, in Unix nanoseconds
	rejected rejection
	txn      *kv.Txn // resolved: its conditions are already decided

	step *kv.Restore // the step of a restore that txn has, if any; parsed from txn, and not encoded
	// sender is the [NextRecord.Sender] at the primary, and 0 at other replicas. It is not encoded.
	sender uint32
}

// clientOf returns the client whose share the answer for an id counts towards.
func clientOf(id kv.ID, sender uint32) uint32 {
	if id.OfSession() {
		return sender
	}
	return id.Client
}

func appendTxnRecord(b []byte, r *txnRecord) []byte {
	b = binary.LittleEndian.AppendUint64(b, uint64(r.time))
	b = binary.LittleEndian.AppendUint64(b, r.hash)
	b = append(kv.AppendID(b, r.id), byte(r.rejected))
	return kv.AppendBranches(b, r.txn)
}

func parseTxnRecord(payload []byte) (*txnRecord, error) {
	d := kv.NewDecoder(string(payload))
	r := &txnRecord{
		time:     int64(d.Fixed()),
		hash:     d.Fixed(),
		id:       d.ID(),
		rejected: readRejection(d),
		txn:      d.Branches(),
	}
	if err := d.End(); err != nil {
		return nil, err
	}
	if err := r.txn.Check(); err != nil {
		return nil, fmt.Errorf("%w: %w", kv.ErrMalformed, err)
	}
	return r, nil
}

// rejection is the stored reason for which a transaction was refused: an index of refusals. 0 means
// that it was accepted.
type rejection uint8

// rejections are the reasons that depend on the state. Records and snapshots have their numbers, so the
// order must not change.
var rejections = [...]struct {
	code   problem.Code
	reason string
}{
	{},
	{problem.NotUpdatable, "a key was read-only"},
	{problem.OutOfMemory, "the map was full"},
	{problem.TooLarge, "it exceeded a size or work limit"},
	{problem.KeyNotFound, "a key did not exist"},
	{problem.LeaseNotFound, "a lease did not exist"},
	{problem.LeaseExists, "the lease already existed"},
	{problem.Compacted, "the revision had been compacted"},
	{problem.FutureRevision, "the revision was in the future"},
	{problem.StaleVersion, "the map was not ready for this restore step"},
	{problem.BadRequest, "it could not be executed"}, // the last one stands for all others
}

// rejectionOf returns the refusal to store for an error, or 0 for nil.
func rejectionOf(err error) rejection {
	if err == nil {
		return 0
	}
	for r := range rejections[1:] {
		if problem.CodeOf(err) == rejections[r+1].code {
			return rejection(r + 1)
		}
	}
	return rejection(len(rejections) - 1)
}

// readRejection reads a refusal from a record or a snapshot.
func readRejection(d *kv.Decoder) rejection {
	r := d.Byte()
	if int(r) >= len(rejections) {
		d.Fail("unknown rejection code %d", r)
		return 0
	}
	return rejection(r)
}

// Applied describes what a record has changed.
type Applied struct {
	Changed bool  // the map has a new revision
	Steps   int64 // the work of applying the record, as a [Meter] counts it
	Swapped bool  // a restore has replaced all keys and leases
	Granted []kv.Lease
	Ended   []kv.LeaseID
	Locks   []kv.LeaseID // the leases of keys that were written under a condition, and so may be locks

	maintenance bool // the record is a compaction or a step of a restore
}

// ApplyTxn applies the record of a transaction, whose payload [Map.Execute] has returned. pos must be the next
// position. If ApplyTxn returns an error, the map is unchanged.
func (m *Map) ApplyTxn(pos protocol.Position, payload []byte) error {
	record, err := parseTxnRecord(payload)
	if err == nil && !record.id.IsZero() {
		err = m.dedup.checkRecord(record.id, pos)
	}
	if err == nil && soleKind(record.txn) == kv.OpRestore {
		record.step, err = parseStep(&m.state, record.txn, 0)
	}
	if err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}
	_, _, err = m.apply(pos, record, nil)
	return err
}

// ApplyProfile applies a profile record, whose payload is the profile as JSON. The
// first profile of a map also creates its initial entries, if their keys are missing.
// If it returns an error, the map is unchanged.
func (m *Map) ApplyProfile(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}
	p, err := ParseProfile(payload)
	if err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}
	exec := executor{state: &m.state, next: m.revision + 1}
	if m.profile == nil {
		for _, key := range p.initialKeys() {
			if _, ok := m.get(key); !ok {
				exec.op(&kv.Op{Kind: kv.OpPut, Key: key, Value: p.initial[key]})
			}
		}
	}
	m.finish(&exec)
	m.position, m.profile = pos, p
	return nil
}

// apply executes a record and stores its answer. The primary and all other replicas use it alike, so it must depend
// only on the record and the replicated state. meter is nil or committed.
func (m *Map) apply(pos protocol.Position, record *txnRecord, meter *Meter) (kv.Outcome, Applied, error) {
	if err := m.checkNext(pos); err != nil {
		return kv.Outcome{}, Applied{}, err
	}
	exec := executor{state: &m.state, meter: meter, next: m.revision + 1, now: record.time, step: record.step}
	out := exec.txn(record.txn)
	m.finish(&exec)
	m.position, m.time = pos, max(m.time, record.time)
	if !record.id.IsZero() {
		m.dedup.add(record.id, clientOf(record.id, record.sender), newDedupEntry(record, m, out), m.time)
	}
	m.dedup.expire(pos.Seq, m.time)
	return out, Applied{
		Changed: len(exec.changes) > 0 || exec.swapped,
		Swapped: exec.swapped,
		Granted: exec.granted,
		Ended:   exec.ended,
	}, nil
}

var errOrder = errors.New("record out of order")

// checkNext returns an error unless the record at pos is the next one.
func (m *Map) checkNext(pos protocol.Position) error {
	if pos.Seq != m.position.Seq+1 || pos.Epoch < m.position.Epoch {
		return fmt.Errorf("record %s does not follow %s: %w", pos, m.position, errOrder)
	}
	return nil
}

// finish completes the work of an executor. It adds the changes to the history, ends the per-key leases that have
// lost their last key, and advances the revision.
func (m *Map) finish(exec *executor) {
	if len(exec.changes) > 0 {
		m.history.reserve(exec.next, len(exec.changes))
	}
	for _, c := range exec.changes {
		if !exec.meter.Pace(itemSteps) {
			return // Only a trial stops, and its state is discarded.
		}
		if vacated := m.track(c); vacated != 0 {
			exec.vacated = append(exec.vacated, vacated)
		}
	}
	// Leases end only after all changes are tracked, because a later change may attach another key.
	for _, id := range exec.vacated {
		if m.leases.revokeIfUnused(id) {
			exec.ended = append(exec.ended, id)
		}
	}
	if len(exec.changes) > 0 {
		m.revision = exec.next
	}
}

// track adds a change of the tree to the history, and to the index of keys by lease. It returns the lease from which
// the key was detached, or 0.
func (m *Map) track(c change) (vacated kv.LeaseID) {
	after, before := c.unpack()
	m.history.add(c, &after, &before)
	if after.Lease == before.Lease {
		return 0
	}
	m.leases.move(after.Key, before.Lease, after.Lease)
	return before.Lease
}

// MaxRead bounds the bytes that one transaction returns, because the whole answer is held in memory and sent as one
// message.
const MaxRead = kv.MaxRead

// executor executes the operations of one resolved transaction. It changes the state at once, so later operations see
// earlier ones. [Map.finish] then updates the history and the revision. If the transaction only reads, an executor
// does not write to the state, so it can also run on a view. If the meter stops it, its results must be discarded.
type executor struct {
	*state
	meter *Meter
	next  kv.Revision // the map's revision if any key changes
	now   int64       // the map's time
	step  *kv.Restore // as in [txnRecord]

	// The fields below collect what the operations have done.

	changes   []change
	granted   []kv.Lease
	vacated   []kv.LeaseID // the leases that have lost a key
	ended     []kv.LeaseID
	readBytes int  // the size of the returned entries, as MaxRead counts it
	swapped   bool // a restore has replaced all keys and leases
}

func (e *executor) txn(t *kv.Txn) kv.Outcome {
	ops, succeeded := takenBranch(t)
	out := kv.Outcome{Succeeded: succeeded}
	for i := 0; i < len(ops) && e.meter.Pace(itemSteps); i++ {
		res := e.op(&ops[i])
		if res.Count == 0 && len(res.Entries) == 0 && res.Txn == nil && res.Lease.ID == 0 {
			continue // out.Ops stays nil if no operation has a result
		}
		if out.Ops == nil {
			out.Ops = make([]kv.OpResult, len(ops))
		}
		out.Ops[i] = res
	}
	return out
}

func (e *executor) op(op *kv.Op) (res kv.OpResult) {
	switch op.Kind {
	case kv.OpPut:
		e.meter.Pace(e.putSteps(op))
		c := e.put(op, e.next)
		e.changes = append(e.changes, c)
		if op.TTL != 0 {
			res.Lease = e.grant(op, true)
		}
		if op.Prev && c.before != nil {
			res.Entries = e.appendResult(nil, c.before)
		}
	case kv.OpDelete:
		res = e.deleteRange(op)
	case kv.OpRange:
		e.meter.spend(e.countSteps(op.Key, op.End) + e.searchSteps(op.Key))
		res.Count = count(e.tree, op.Key, op.End)
		e.ascend(op.Key, op.End, func(p *packed) bool {
			res.More = op.Limit > 0 && len(res.Entries) == op.Limit
			if !res.More {
				res.Entries = e.appendResult(res.Entries, p)
			}
			return !res.More && e.readBytes <= MaxRead && e.meter.Err() == nil
		})
	case kv.OpTxn:
		res.Txn = new(e.txn(op.Txn))
	case kv.OpGrant:
		res.Lease = e.grant(op, false)
	case kv.OpRevoke:
		e.leases.allocate() // a damaged record may name any lease
		var removed []*packed
		e.leases.ascendKeys(op.Lease, func(key string) bool {
			p, _ := e.get(key)
			removed = append(removed, p)
			return e.meter.Pace(e.searchSteps(key))
		})
		e.removeAll(removed)
		res.Count = len(removed)
		e.leases.remove(op.Lease)
		e.ended = append(e.ended, op.Lease)
	case kv.OpCompact:
		if e.meter != nil {
			e.meter.Pace(e.history.compactionSteps(op.At))
		}
		e.history.compact(op)
	case kv.OpRestore:
		e.restore(e.step)
	}
	return res
}

// deleteRange executes a deletion. It collects the result first, so that a trial stops early if that is too large.
func (e *executor) deleteRange(op *kv.Op) (res kv.OpResult) {
	e.meter.Pace(e.countSteps(op.Key, op.End)) // [state.forecast] has spent as much.
	var removed []*packed
	if op.End != "" {
		removed = make([]*packed, 0, count(e.tree, op.Key, op.End))
	}
	e.ascend(op.Key, op.End, func(p *packed) bool {
		removed = append(removed, p)
		if op.Prev {
			res.Entries = e.appendResult(res.Entries, p)
		}
		return e.meter.Pace(1)
	})
	e.removeAll(removed)
	res.Count = len(removed)
	return res
}

func (e *executor) grant(op *kv.Op, perKey bool) kv.Lease {
	e.leases.set(op.Lease, lease{ttl: op.TTL, perKey: perKey, grantSeq: e.grantSeq()})
	l := kv.Lease{ID: op.Lease, TTL: op.TTL, Remaining: op.TTL}
	e.granted = append(e.granted, l)
	return l
}

// removeAll deletes existing entries, which are sorted by key.
func (e *executor) removeAll(removed []*packed) {
	e.changes = slices.Grow(e.changes, len(removed))
	var hint btree.PathHint
	for _, p := range removed {
		if !e.meter.Pace(changeSteps + sizeSteps(p.keySize())) {
			return
		}
		e.remove(p, &hint)
		e.changes = append(e.changes, change{pack(&kv.Entry{Key: p.key(), Mod: e.next}), p, e.leases.ttlOf(p)})
	}
}

// appendResult appends an entry to the result of an operation, and counts it towards MaxRead.
func (e *executor) appendResult(entries []*kv.Entry, p *packed) []*kv.Entry {
	entry := p.entry()
	e.readBytes += entry.Size()
	if e.meter != nil {
		e.meter.returned = e.readBytes
	}
	e.meter.spend(itemSteps)
	if e.readBytes > MaxRead {
		e.meter.reject(problem.Errorf(problem.TooLarge,
			"transaction aborted: result exceeds %d bytes of keys and values; "+
				"read them outside the transaction, or set a limit", MaxRead))
	}
	return append(entries, entry)
}
