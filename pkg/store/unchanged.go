package store

import (
	"math"
	"slices"

	"understudy.example/pkg/kv"
)

// maxSearchedChanges limits the changes that one transaction's conditions search for deletions. Beyond it, a condition
// fails as if the history were incomplete. Rejecting the transaction would give an error to a client that has only watched a
// key for long.
const maxSearchedChanges = maxSteps

// findsDeletion reports whether one of the conditions with [kv.TargetUnchanged] or [kv.TargetUnwritten] fails because a key
// in its range may have been deleted since its revision. The existing keys are left to [resolver.matches].
func (r *resolver) findsDeletion(conditions []kv.Cond) bool {
	return r.findsDeletionFor(kv.TargetUnchanged, conditions) || r.findsDeletionFor(kv.TargetUnwritten, conditions)
}

// findsDeletionFor is [resolver.findsDeletion] for one target. One pass over the history serves all conditions, so that
// watching many keys does not multiply the work.
func (r *resolver) findsDeletionFor(target kv.Target, conditions []kv.Cond) (found bool) {
	var keys map[string]kv.Revision
	var ranges []*kv.Cond
	oldest := kv.Revision(math.MaxUint64)
	for i := range conditions {
		c := &conditions[i]
		if c.Target != target {
			continue
		}

		since := kv.Revision(c.Numbers[0])
		if r.mayHaveCompactedDeletion(c.Key, c.End, since) {
			return true
		}

		oldest = min(oldest, since)
		switch {
		case c.End != "":
			ranges = append(ranges, c)
		case keys == nil:
			keys = map[string]kv.Revision{c.Key: since}
		default:
			if other, isRepeated := keys[c.Key]; !isRepeated || since < other {
				keys[c.Key] = since
			}
		}
	}
	if oldest >= r.revision {
		return false
	}

	r.history.descend(oldest, func(c change) bool {
		steps := 1
		if c.after.deleted() && (target == kv.TargetUnchanged || !isAutomatic(c.after.unpack().Cause)) {
			key, at := c.key(), c.revision()
			since, isWatched := keys[key]
			found = (isWatched && at > since) || slices.ContainsFunc(ranges, func(c *kv.Cond) bool {
				return uint64(at) > c.Numbers[0] && kv.Covers(c.Key, c.End, key)
			})
			steps += len(ranges)
		}

		r.searchedChanges += steps
		found = found || r.searchedChanges > maxSearchedChanges
		return !found && r.meter.Pace(int64(steps))
	})
	return found
}

func isAutomatic(cause kv.Cause) bool { return cause == kv.Expired || cause == kv.Evicted }

// mayHaveCompactedDeletion reports whether a key in a range may have been deleted between a revision and the start of the
// history.
func (r *resolver) mayHaveCompactedDeletion(key, end string, since kv.Revision) bool {
	if since >= r.history.from-1 {
		return false
	}

	before := r.meter.Steps()
	t := &r.history.tombstones
	found := since+1 < t.completeFrom || t.anyAfter(key, end, since, r.meter)
	r.searchedChanges += int(r.meter.Steps() - before)
	return found || r.searchedChanges > maxSearchedChanges
}
