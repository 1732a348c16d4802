package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// This file implements expiry records. Each holds the primary's expiry clock and the due keys that it deletes.
//
// Hiding a due key from reads would be cheaper than deleting it first, but the replicas' clocks differ. A key that one
// replica had hidden could reappear on another, and watchers and past revisions would disagree with reads. A key is
// therefore gone only once an expiry record has deleted it, and the state never depends on the applying replica's
// clock. See "Deadlines and leases" in pkg/kv/DESIGN.md.

const (
	// MaxExpiredKeys is the number of keys that one expiry record may delete.
	MaxExpiredKeys = 1000
	// maxExpiryRecordBytes ends a record early if its keys are long. A standby acknowledges only whole records, so on a
	// slow link it would seem to have stalled.
	maxExpiryRecordBytes = 128 << 10
	// MaxExpiryPayload bounds the size of an expiry record, whose last key may exceed maxExpiryRecordBytes.
	MaxExpiryPayload = maxExpiryRecordBytes + binary.MaxVarintLen16 + kv.MaxKey
	// ExpiryInterval is the longest time between expiry records while a map has deadlines. It bounds how far the
	// replicas' clocks drift apart, and how much time a restart without a wall clock loses.
	ExpiryInterval = 5 * time.Second
	// sweepDelay is how long a due key may remain if no request covers it, so that one record deletes many keys.
	sweepDelay = 50 * time.Millisecond
)

// ExpiryClock returns the clock in the last expiry record, or 0 if the map has never had one.
func (s *state) ExpiryClock() kv.Instant { return s.expiryClock }

// NextExpiry returns when the primary must call [Map.Expire] next, or 0 if the map has no deadlines.
func (m *Map) NextExpiry() kv.Instant {
	announceAt := m.announced.Add(ExpiryInterval)
	if next := m.NextDeadline(); next != 0 {
		return min(next.Add(sweepDelay), announceAt)
	}
	if m.stage != nil && m.stage.deadlines.len() > 0 {
		return announceAt
	}
	return 0
}

// mustAnnounceClock reports whether t may set a deadline, and no recent record has told the standbys the clock on which
// it is measured. The previous primary's records do not count: a standby may be ahead of this primary by their
// difference in replication delay, and would expire the key that much too early.
func (m *Map) mustAnnounceClock(t *kv.Txn, now kv.Instant) bool {
	if m.announced != 0 && now.Sub(m.announced) < ExpiryInterval {
		return false
	}
	return anyOp(t, func(op *kv.Op) bool { return (op.Kind == kv.OpPut && op.TTL != 0) || op.Kind == kv.OpRestore })
}

// errNoExpiryClock rejects a record that no primary could have written.
var errNoExpiryClock = errors.New("deadline precedes the first expiry record")

// setsDeadline reports whether a record gives a key a deadline.
func setsDeadline(r *txnRecord) bool {
	if r.step != nil {
		return slices.ContainsFunc(r.step.Entries, func(e kv.BackupEntry) bool { return e.Lease == kv.DeadlineLease })
	}
	return anyOp(r.txn, func(op *kv.Op) bool { return op.Kind == kv.OpPut && op.Deadline != 0 })
}

// Expire applies an expiry record on the primary, and appends its payload to buf. The record announces next.Clock,
// which must not be 0, and deletes those of keys that are still due, or as many as fit. There must be at most
// [MaxExpiredKeys] keys. No profile or limit applies. An error means that the position was invalid, and the map is
// unchanged.
func (m *Map) Expire(keys []string, next NextRecord, buf []byte) (Evaluation, []byte, error) {
	if err := m.checkNext(next.Position); err != nil {
		return Evaluation{}, buf, err
	}

	// A key may have been rewritten since it was selected, so check it again. Replicas require sorted keys.
	start := len(buf)
	buf = appendNumbers(buf, uint64(next.Clock))
	var due []*packed
	for _, key := range slices.Compact(slices.Sorted(slices.Values(keys))) {
		if len(buf)-start >= maxExpiryRecordBytes {
			break
		}
		if p, _ := m.get(key); p.isDue(next.Clock) {
			due = append(due, p)
			buf = kv.AppendText(buf, key)
		}
	}

	m.applyExpiry(next.Position, next.Clock, due)
	m.announced = next.Clock

	eval := Evaluation{
		Recorded: true, IsExpiry: true, Revision: m.revision,
		Changed: len(due) > 0,
		Steps:   int64(len(due))*(m.searchSteps("")+changeSteps) + sizeSteps(len(buf)-start),
	}
	return eval, buf, nil
}

// IsDue reports whether key exists and its deadline is not after now.
func (s *state) IsDue(key string, now kv.Instant) bool {
	p, _ := s.get(key)
	return p.isDue(now)
}

// ParseExpiryClock returns the clock in the payload of an expiry record, or 0 if the payload is malformed.
func ParseExpiryClock(payload []byte) kv.Instant {
	return kv.NewDecoder(string(payload[:min(len(payload), binary.MaxVarintLen64)])).Instant()
}

// ApplyExpiry applies an expiry record whose payload was returned by [Map.Expire]. On error, the map is unchanged.
func (m *Map) ApplyExpiry(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}

	d := kv.NewDecoder(string(payload))
	clock := d.Instant()
	if clock == 0 {
		d.Fail("missing expiry clock")
	}

	// Validate the whole record before deleting anything.
	var due []*packed
	for previous := ""; d.More(); {
		key := d.Text()
		p, _ := m.get(key)
		if key <= previous || !p.isDue(clock) {
			d.Fail("key %s is out of order or not due", kv.Quote(key))
		}
		due = append(due, p)
		previous = key
	}
	if err := d.End(); err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}

	m.applyExpiry(pos, clock, due)
	return nil
}

// applyExpiry deletes the due entries, which must be sorted by key, in one revision.
func (m *Map) applyExpiry(pos protocol.Position, clock kv.Instant, due []*packed) {
	exec := executor{state: &m.state, next: m.revision + 1}
	exec.removeAll(due, kv.Expired, "")
	m.finish(&exec)

	m.position = pos
	m.expiryClock = clock
}
