package store

import "understudy.example/pkg/kv"

// leaseCost approximates the memory used by a lease, in bytes: its entries in two trees, and its timer on the primary.
const leaseCost = 256

// Quota is the memory available to a map after accounting for the other maps on the same nodes. The zero value is
// unlimited.
type Quota struct {
	// Bytes is the limit on the map's [state.Footprint]. It may be negative.
	Bytes int64
	// Reject returns the error for a transaction that would grow the footprint from before to after. If nil, there is
	// no limit.
	Reject func(before, after int64) error
}

// SetQuota makes [Map.Execute] reject transactions that would grow the map beyond q. The quota does not apply to
// existing records.
func (m *Map) SetQuota(q Quota) { m.quota = q }

// Footprint returns the bytes of entries, leases and deadlines charged against the quota shared by all maps. During a
// restore, it is the larger of the current size and the size after the swap, so that concurrent restores
// cannot overcommit the quota.
func (s *state) Footprint() int64 {
	if s.stage != nil && !s.stage.Swapped {
		return max(s.footprint(), s.stage.footprint())
	}
	return s.footprint()
}

func (c *content) footprint() int64 {
	return c.bytes + leaseCost*int64(c.leases.len()) + deadlineCost*int64(c.deadlines.len())
}

// fits reports whether size is within the quota.
func (q Quota) fits(size int64) bool { return q.Reject == nil || size <= q.Bytes }

// checkQuota rejects a resolved transaction that would grow the map beyond its quota.
func (m *Map) checkQuota(t *kv.Txn, meter *Meter) error {
	before := m.footprint()
	maxGrowth := maxAddedBytes(t) + maxAddedExpiryCost(t)
	if maxGrowth == 0 || m.quota.fits(before+maxGrowth) {
		return nil
	}

	// The transaction may also free space by replacing or deleting keys and revoking their leases.
	trial, err := m.dryRun(t, meter)
	if err != nil {
		return err
	}

	after := trial.footprint()
	if after <= before || m.quota.fits(after) {
		return nil
	}
	return m.quota.Reject(before, after)
}

// checkRestoreQuota rejects a restore step that would exceed the quota. The previous keys are saved to another map
// after the swap, and if that could run out of quota, the restore could be neither completed nor rolled back.
func (m *Map) checkRestoreQuota(r *kv.Restore) error {
	var after int64
	switch {
	case r.Step == kv.StepAdd:
		after = m.stage.footprint()
		granted := map[kv.LeaseID]bool{}
		for i := range r.Entries {
			e := &r.Entries[i].Entry
			after += entryBytes(e)
			if e.Lease == kv.DeadlineLease {
				after += deadlineCost
			} else if _, exists := m.stage.leases.get(e.Lease); !exists && e.Lease != 0 {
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
