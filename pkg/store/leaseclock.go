package store

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// This file implements the replicated timing state of leases, which lets a new primary resume their countdown.
//
// The primary keeps the lease clock in memory. If every epoch restarted all leases, a key with a 30-day TTL would never
// expire in a cluster that is restarted weekly. Logging every renewal would fix this, but each renewal would then wait
// for disk writes. Instead, only unrenewed leases carry their elapsed time into the next epoch, using two kinds of
// record:
//   - A checkpoint record contains a [LeaseCheckpoint]. An unrenewed lease is measured from the first checkpoint taken
//     after the response to its grant.
//   - A renewal record marks a lease as renewed until it is granted again. The primary responds to a renewal only if
//     [state.CoversRenewal] holds.
//
// The invariant is that the holder of an unrenewed lease starts measuring before the start time recorded in the map.
// Leases that predate the first checkpoint are not considered unrenewed, because their renewals were not logged.
//
// A checkpoint could be copied into every lease that it starts, but that may be all leases, and the record is written
// while a switchover is waiting. Each lease therefore stores the seq of its grant, and the map stores a list of start
// times ordered by seq. See "Deadlines and leases" in pkg/kv/DESIGN.md.

// LeaseCheckpointInterval is the interval between lease checkpoints while a map has an unrenewed lease.
const LeaseCheckpointInterval = 5 * time.Second

// maxClockValue, about 146 years, caps decoded lease clock values so that sums cannot overflow.
const maxClockValue = math.MaxInt64 / 2

// LeaseCheckpoint is the payload of a lease checkpoint record.
type LeaseCheckpoint struct {
	// Elapsed is the total time counted by the lease clock across all epochs. The next primary resumes from it.
	Elapsed time.Duration
	// Start is the lease clock value assigned to a lease that starts now. It exceeds Elapsed by the time that has
	// passed but may still be counted.
	Start time.Duration
	// AckedSeq is the seq up to which all grants had been responded to before the checkpoint was taken.
	AckedSeq protocol.Seq
}

// recordedClock is the state that a map derives from its lease checkpoints.
type recordedClock struct {
	running bool // set by the first checkpoint
	elapsed time.Duration
	starts  []leaseStart // ordered by seq; shared with views, so only appended to or replaced
}

// leaseStart is the start time of the unrenewed leases granted after the previous leaseStart and up to seq.
type leaseStart struct {
	seq protocol.Seq
	at  time.Duration
}

// startTime returns the start time of an unrenewed lease. ok is false if the lease has not started yet or is not
// unrenewed.
func (c *recordedClock) startTime(l lease) (at time.Duration, ok bool) {
	if !l.isUnrenewed() {
		return 0, false
	}

	i, _ := slices.BinarySearchFunc(c.starts, l.grantSeq, func(s leaseStart, seq protocol.Seq) int {
		return cmp.Compare(s.seq, seq)
	})
	if i == len(c.starts) {
		return 0, false
	}
	return c.starts[i].at, true
}

// sortStarts sorts the start times and deduplicates them.
func (c *recordedClock) sortStarts() {
	slices.SortFunc(c.starts, func(a, b leaseStart) int { return cmp.Or(cmp.Compare(a.seq, b.seq), cmp.Compare(b.at, a.at)) })
	c.starts = slices.CompactFunc(c.starts, func(a, b leaseStart) bool { return a.seq == b.seq })

	// The last grant with a start time covers the earlier ones, so the list needs one entry per checkpoint, not per lease.
	var merged []leaseStart
	for i, start := range c.starts {
		if i == len(c.starts)-1 || start.at != c.starts[i+1].at {
			merged = append(merged, start)
		}
	}
	c.starts = merged
}

// AppendLeaseClock appends the payload of a lease checkpoint record.
func AppendLeaseClock(b []byte, r LeaseCheckpoint) []byte {
	return appendNumbers(b, uint64(r.Elapsed), uint64(r.Start), uint64(r.AckedSeq))
}

// readClock decodes a lease clock value from a record or snapshot.
func readClock(d *kv.Decoder) time.Duration {
	n := d.Uvarint()
	if n > maxClockValue {
		d.Fail("lease clock value %d out of range", n)
	}
	return time.Duration(n)
}

// ApplyLeaseClock applies a lease checkpoint record, which changes neither keys nor the revision. On error, the map is
// unchanged.
func (m *Map) ApplyLeaseClock(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}

	d := kv.NewDecoder(string(payload))
	r := LeaseCheckpoint{Elapsed: readClock(d), Start: readClock(d), AckedSeq: protocol.Seq(d.Uvarint())}
	if r.AckedSeq >= pos.Seq {
		d.Fail("checkpoint acknowledges future record %d", r.AckedSeq)
	}
	if err := d.End(); err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}

	c := &m.clock
	m.position = pos
	c.running, c.elapsed = true, r.Elapsed

	// Record the start of the leases that were granted or renewed up to AckedSeq.
	if m.NextCheckpointScansLeases() {
		m.dropUnusedStarts()
	}
	if n := len(c.starts); n == 0 || c.starts[n-1].seq < r.AckedSeq {
		c.starts = append(c.starts, leaseStart{r.AckedSeq, r.Start})
	}
	return nil
}

// NextCheckpointScansLeases reports whether the next checkpoint prunes the start times. The threshold amortizes a scan of
// n leases over about n checkpoints.
func (s *state) NextCheckpointScansLeases() bool { return len(s.clock.starts) > 2*s.leases.len() }

// dropUnusedStarts retains only the start times that an unrenewed lease still uses.
func (m *Map) dropUnusedStarts() {
	var used []leaseStart
	m.leases.scan(func(_ kv.LeaseID, l lease) bool {
		if at, ok := m.clock.startTime(l); ok {
			used = append(used, leaseStart{l.grantSeq, at})
		}
		return true
	})

	m.clock.starts = used
	m.clock.sortStarts()
}

// AppendRenewal appends the payload of a renewal record.
func AppendRenewal(b []byte, id kv.LeaseID) []byte { return binary.AppendUvarint(b, uint64(id)) }

// ApplyRenewal applies a renewal record, which changes neither keys nor the revision. On error, the map is unchanged.
func (m *Map) ApplyRenewal(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}

	d := kv.NewDecoder(string(payload))
	id := kv.LeaseID(d.Uvarint())
	if err := d.End(); err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}

	m.position = pos
	if l, ok := m.leases.get(id); ok {
		l.grantSeq = 0
		m.leases.set(id, l)
	}
	return nil
}

// grantSeq returns the [lease.grantSeq] for leases granted by the current record: the record's seq, or 0 before the
// first checkpoint.
func (e *executor) grantSeq() protocol.Seq {
	if !e.clock.running {
		return 0
	}
	return e.position.Seq + 1
}

// CoversRenewal reports whether every later epoch would honor a renewal that arrived when the records up to ackedSeq had
// been responded to. That holds if the lease is marked as renewed, or if a later record granted it, because it then starts
// after the renewal.
func (s *state) CoversRenewal(id kv.LeaseID, ackedSeq protocol.Seq) bool {
	l, _ := s.leases.get(id)
	return !l.isUnrenewed() || l.grantSeq > ackedSeq
}

// LeaseClock returns the lease clock value at the last checkpoint, or 0 if there is none.
func (s *state) LeaseClock() time.Duration { return s.clock.elapsed }

// HasUnrenewedLease reports whether any lease would carry its elapsed time into the next epoch. Checkpoints are useful
// only in that case.
func (s *state) HasUnrenewedLease() bool { return s.leases.unrenewed > 0 }

// IsCheckpointDue reports whether a checkpoint is required now that the lease clock has reached elapsed.
func (s *state) IsCheckpointDue(elapsed time.Duration) bool {
	return s.HasUnrenewedLease() && elapsed-s.clock.elapsed >= LeaseCheckpointInterval
}

// NeedsFirstCheckpoint reports whether t may add leases to a map that has never been checkpointed. Unless a checkpoint
// precedes t, those leases restart in every epoch.
func (s *state) NeedsFirstCheckpoint(t *kv.Txn) bool {
	if s.clock.running {
		return false
	}

	grants := func(op *kv.Op) bool { return op.Kind == kv.OpGrant }
	return anyOp(t, grants) || (s.stage != nil && s.stage.leases.len() > 0 && t.HasRestore())
}
