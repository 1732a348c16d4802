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

// This file has what all replicas know of the time of leases, so that the next primary can go on with it.
//
// The primary keeps the lease clock in memory. If each epoch started all leases anew, a key of 30 days would never end
// in a cluster that is restarted every week. A record for each renewal would mend that, but each renewal would wait
// for the disks. So only *unrenewed* leases go on in the next epoch, and there are two kinds of records:
//   - A clock record has a [LeaseCheckpoint]. An unrenewed lease counts from the first reading after its grant was
//     answered.
//   - A renewal record marks one lease as renewed, for good. The primary answers no renewal of an unrenewed lease.
//
// The invariant is that the holder of an unrenewed lease counts from a moment before the start that the map has for
// it. Leases from before the first clock record are not unrenewed, because their renewals left no records. Only that
// first record needs the cluster's level. Afterwards the state decides: a primary that has not learned of the level yet
// must mark renewals, too.
//
// A reading could be copied into each lease that it starts. But that can be all leases, and the record is written while
// a switchover waits. So a lease has the seq of its grant, and the map has a list of starts, ordered by seq. See
// section 4 of pkg/kv/DESIGN.md.

// LeaseCheckpointInterval is the time between two clock records, while a map has an unrenewed lease.
const LeaseCheckpointInterval = time.Minute

// maxClock bounds the values of the lease clock that are read, so that no sum overflows. It is 146 years.
const maxClock = math.MaxInt64 / 2

// LeaseCheckpoint is the content of a clock record.
type LeaseCheckpoint struct {
	// Elapsed is the time that has counted on the lease clock, in all epochs together. The next primary begins there.
	Elapsed time.Duration
	// Start is where the clock puts the start of a lease now. It is above Elapsed by the time that has passed and may
	// still count.
	Start time.Duration
	// Responded is the seq up to which all grants were answered before the reading.
	Responded protocol.Seq
}

// recordedClock is what a map keeps of its clock records.
type recordedClock struct {
	running bool // the map has had a clock record
	elapsed time.Duration
	starts  []leaseStart // ordered by seq; views share the array, so it only grows or is replaced
}

// leaseStart is the start of the unrenewed leases that were granted up to seq, and after the previous leaseStart.
type leaseStart struct {
	seq protocol.Seq
	at  time.Duration
}

// startOf returns from where an unrenewed lease counts. ok is false if it does not count yet, or is not unrenewed.
func (c *recordedClock) startOf(l lease) (at time.Duration, ok bool) {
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

// sortStarts orders the starts, and keeps one for each seq.
func (c *recordedClock) sortStarts() {
	slices.SortFunc(c.starts, func(a, b leaseStart) int { return cmp.Or(cmp.Compare(a.seq, b.seq), cmp.Compare(b.at, a.at)) })
	c.starts = slices.CompactFunc(c.starts, func(a, b leaseStart) bool { return a.seq == b.seq })
}

// AppendLeaseClock appends the payload of a clock record.
func AppendLeaseClock(b []byte, r LeaseCheckpoint) []byte {
	return appendNumbers(b, uint64(r.Elapsed), uint64(r.Start), uint64(r.Responded))
}

// readClock reads a value of the lease clock from a record or a snapshot.
func readClock(d *kv.Decoder) time.Duration {
	n := d.Number()
	if n > maxClock {
		d.Fail("lease clock value %d out of range", n)
	}
	return time.Duration(n)
}

// ApplyLeaseClock applies a clock record. It changes no key and no revision. If it returns an error, the map is
// unchanged.
func (m *Map) ApplyLeaseClock(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}
	d := kv.NewDecoder(string(payload))
	r := LeaseCheckpoint{Elapsed: readClock(d), Start: readClock(d), Responded: protocol.Seq(d.Number())}
	if r.Responded >= pos.Seq {
		d.Fail("checkpoint acknowledges future record %d", r.Responded)
	}
	if err := d.End(); err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}
	c := &m.clock
	m.position, c.running, c.elapsed = pos, true, r.Elapsed
	if len(c.starts) > 2*m.leases.len() { // So a scan of n leases happens about once in n clock records.
		m.dropUnusedStarts()
	}
	if n := len(c.starts); n == 0 || c.starts[n-1].seq < r.Responded {
		c.starts = append(c.starts, leaseStart{r.Responded, r.Start})
	}
	return nil
}

// dropUnusedStarts reduces the starts to one for each grant that still has an unrenewed lease.
func (m *Map) dropUnusedStarts() {
	var used []leaseStart
	m.leases.scan(func(_ kv.LeaseID, l lease) bool {
		if at, ok := m.clock.startOf(l); ok {
			used = append(used, leaseStart{l.grantSeq, at})
		}
		return true
	})
	m.clock.starts = used
	m.clock.sortStarts()
}

// AppendRenewal appends the payload of a renewal record.
func AppendRenewal(b []byte, id kv.LeaseID) []byte { return binary.AppendUvarint(b, uint64(id)) }

// ApplyRenewal applies a renewal record. It changes no key and no revision. If it returns an error, the map is
// unchanged.
func (m *Map) ApplyRenewal(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}
	d := kv.NewDecoder(string(payload))
	id := kv.LeaseID(d.Number())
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

// grantSeq returns [lease.grantSeq] for the leases that the present record grants: its seq, or 0 before the first clock
// record.
func (e *executor) grantSeq() protocol.Seq {
	if !e.clock.running {
		return 0
	}
	return e.position.Seq + 1
}

// LeaseClock returns the value of the lease clock in the last clock record, or 0.
func (s *state) LeaseClock() time.Duration { return s.clock.elapsed }

// HasUnrenewedLease reports whether any lease would go on in the next epoch, so that clock records are of use.
func (s *state) HasUnrenewedLease() bool { return s.leases.unrenewed > 0 }

// IsCheckpointDue reports whether a lease clock that is at elapsed must be recorded.
func (s *state) IsCheckpointDue(elapsed time.Duration) bool {
	return s.HasUnrenewedLease() && elapsed-s.clock.elapsed >= LeaseCheckpointInterval
}

// NeedsFirstCheckpoint reports whether t may give leases to a map that has had no clock record. Unless one comes
// before t, these leases start anew in each epoch.
func (s *state) NeedsFirstCheckpoint(t *kv.Txn) bool {
	if s.clock.running {
		return false
	}
	return mayGrant(t) || (s.stage != nil && s.stage.leases.len() > 0 && t.Restores())
}

// mayGrant reports whether any branch of a transaction grants a lease.
func mayGrant(t *kv.Txn) bool {
	grants := func(op kv.Op) bool { return op.TTL != 0 || (op.Kind == kv.OpTxn && mayGrant(op.Txn)) }
	return slices.ContainsFunc(t.Then, grants) || slices.ContainsFunc(t.Else, grants)
}
