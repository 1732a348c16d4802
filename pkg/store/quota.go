package store

import "understudy.example/pkg/kv"

// leaseCost is about the memory of one lease, in bytes: its place in two trees, and its timer at the primary.
const leaseCost = 256

// Quota is the memory that is left for a map by the other maps on the same nodes. The zero value has no limit.
type Quota struct {
	// Bytes bounds the map's [state.Footprint]. It may be negative.
	Bytes int64
	// Reject returns the error for a transaction that would raise the footprint from before to after. If it is nil, there
	// is no limit.
	Reject func(before, after int64) error
}

// SetQuota makes [Map.Execute] refuse transactions that would enlarge the map beyond r. Records are never refused.
func (m *Map) SetQuota(r Quota) { m.quota = r }

// Footprint returns the bytes that count towards the limit for all maps: those of the entries and the leases. During a
// restore it is the larger of the present size and the size after the swap. So several maps that are restored together
// cannot each be promised the same room.
func (s *state) Footprint() int64 {
	if s.stage != nil && !s.stage.Swapped {
		return max(s.footprint(), s.stage.footprint())
	}
	return s.footprint()
}

func (c *content) footprint() int64 { return c.bytes + leaseCost*int64(c.leases.len()) }

// fits reports whether the map may grow to a size.
func (q Quota) fits(size int64) bool { return q.Reject == nil || size <= q.Bytes }

// checkQuota refuses a resolved transaction that enlarges the map beyond its room.
func (m *Map) checkQuota(t *kv.Txn, meter *Meter) error {
	before, most := m.footprint(), maxAddedBytes(t)+leaseCost*int64(maxAddedLeases(t))
	if most == 0 || m.quota.fits(before+most) {
		return nil
	}
	// The transaction may also replace or delete keys, and end their leases.
	trial, err := m.try(t, meter)
	if err != nil {
		return err
	}
	after := trial.footprint()
	if after <= before || m.quota.fits(after) {
		return nil
	}
	return m.quota.Reject(before, after)
}

// checkRestoreQuota refuses a step of a restore after which the keys would not fit. The former keys go into another map
// after the swap. If that could fail for lack of room, the restore could be neither finished nor taken back.
func (m *Map) checkRestoreQuota(r *kv.Restore) error {
	var after int64
	switch {
	case r.Step == kv.StepAdd:
		after = m.stage.footprint()
		granted := map[kv.LeaseID]bool{}
		for i := range r.Entries {
			e := &r.Entries[i].Entry
			after += sizeOf(e)
			if _, exists := m.stage.leases.get(e.Lease); !exists && e.Lease != 0 {
				granted[e.Lease] = true
			}
		}
		after += leaseCost * int64(len(granted))
	case r.Step == kv.StepSwap && r.Replace && m.hasWrittenKeys():
		after = m.footprint() + m.stage.footprint()
	default:
		return nil
	}
	if m.quota.fits(after) {
		return nil
	}
	return m.quota.Reject(m.footprint(), after)
}
