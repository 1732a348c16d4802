package store

import (
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

// deadlineCost approximates the memory used by a deadline, in bytes: its field in the entry and its item in the index,
// whose nodes may be half empty.
const deadlineCost = 48

// deadlineAfter returns the deadline of a TTL that starts at now. It adds a millisecond because now is rounded down.
func deadlineAfter(now kv.Instant, ttl time.Duration) kv.Instant {
	return min(now.Add(ttl)+1, kv.MaxInstant)
}

// deadlineAt returns the deadline that lies some milliseconds after now. If they are not positive, it is due.
func deadlineAt(now kv.Instant, milliseconds int64) kv.Instant {
	if milliseconds <= 0 {
		return now
	}
	return deadlineAfter(now, time.Duration(min(milliseconds, kv.MaxTTL.Milliseconds()))*time.Millisecond)
}

// isDue reports whether p has a deadline that is not after now. p may be nil.
func (p *packed) isDue(now kv.Instant) bool { return p.hasDeadline() && p.deadline() <= now }

// deadlines indexes the current entries that have a deadline, ordered by deadline and then by key. The zero value is
// empty.
type deadlines struct {
	tree   *btree.BTreeG[deadlineItem]     // allocated lazily
	counts [redisformat.NumDatabases]int32 // of the clients' keys in each Redis database
}

// deadlineItem points to its entry instead of copying the key. It repeats the deadline, so that most comparisons need
// not load the entry.
type deadlineItem struct {
	at    kv.Instant
	entry *packed
}

func (d deadlineItem) less(other deadlineItem) bool {
	if d.at != other.at {
		return d.at < other.at
	}
	return d.entry != other.entry && d.entry.key() < other.entry.key()
}

// clone returns a copy that can be modified independently. Only d's owner may call it.
func (d *deadlines) clone() deadlines {
	if d.tree == nil {
		return deadlines{}
	}
	return deadlines{d.tree.Copy(), d.counts}
}

// copy is like clone for an immutable index. See [cloneTree].
func (d *deadlines) copy() deadlines {
	if d.tree == nil {
		return deadlines{}
	}
	shared := *d.tree
	return deadlines{shared.Copy(), d.counts}
}

func (d *deadlines) len() int {
	if d.tree == nil {
		return 0
	}
	return d.tree.Len()
}

// replace updates the index after the entry before was replaced with after. Either may be nil.
func (d *deadlines) replace(before, after *packed) {
	switch had, has := before.hasDeadline(), after.hasDeadline(); {
	case had && !has:
		d.count(before.key(), -1)
	case has && !had:
		d.count(after.key(), +1)
	}

	if before.hasDeadline() {
		d.tree.Delete(deadlineItem{before.deadline(), before})
	}
	if !after.hasDeadline() {
		return
	}

	if d.tree == nil {
		d.tree = btree.NewBTreeGOptions(deadlineItem.less, btree.Options{Degree: degree, NoLocks: true})
	}
	d.tree.Set(deadlineItem{after.deadline(), after})
}

func (d *deadlines) count(key string, delta int32) {
	if database, ok := redisformat.DatabaseOf(key); ok {
		d.counts[database] += delta
	}
}

// ExpiringKeys returns the number of clients' keys with a deadline in each Redis database.
func (s *state) ExpiringKeys() []int {
	counts := make([]int, len(s.deadlines.counts))
	for database, count := range s.deadlines.counts {
		counts[database] = int(count)
	}
	return counts
}

// hasDue reports whether more than n keys are due.
func (d *deadlines) hasDue(n int, now kv.Instant) bool {
	if d.len() <= n {
		return false
	}
	item, _ := d.tree.GetAt(n)
	return item.at <= now
}

// ascendDue calls fn for each due entry, earliest first, until fn returns false.
func (d *deadlines) ascendDue(now kv.Instant, fn func(*packed) bool) {
	if d.tree != nil {
		d.tree.Scan(func(item deadlineItem) bool { return item.at <= now && fn(item.entry) })
	}
}

// NextDeadline returns the earliest deadline of the map's keys, or 0 if none has one.
func (s *state) NextDeadline() kv.Instant {
	if s.deadlines.len() == 0 {
		return 0
	}
	first, _ := s.deadlines.tree.Min()
	return first.at
}

// HasDueKeys reports whether any key's deadline is not after now. It is cheap enough to call for every request.
func (s *state) HasDueKeys(now kv.Instant) bool {
	next := s.NextDeadline()
	return next != 0 && next <= now
}

// EarliestDueKeys returns up to [MaxExpiredKeys] keys that are due at now, earliest first.
func (s *state) EarliestDueKeys(now kv.Instant) (keys []string) {
	s.deadlines.ascendDue(now, func(p *packed) bool {
		keys = append(keys, p.key())
		return len(keys) < MaxExpiredKeys
	})
	return keys
}

// DueKeys returns up to [MaxExpiredKeys] keys that are due by the view's clock and that a condition or operation of t
// covers, in either branch. The result may contain duplicates. A linearizable read must wait until they are deleted.
//
// It fails with the meter's error, or with overloaded if t has so many ranges that the search exceeds the work limit.
func (v MeteredReadView) DueKeys(t *kv.Txn) ([]string, error) { return v.dueKeysOf(t, v.now, v.meter) }

// dueKeysOf implements [MeteredReadView.DueKeys].
func (s *state) dueKeysOf(t *kv.Txn, now kv.Instant, meter *Meter) ([]string, error) {
	if !s.HasDueKeys(now) {
		return nil, nil
	}

	search := dueSearch{state: s, now: now, meter: meter, budget: s.workLimit()}
	search.txn(t)

	switch {
	case meter.Err() != nil:
		return nil, meter.Err()
	case len(search.keys) == 0 && search.budget < 0:
		// Unlike too_large, this is retried. The search costs nothing once the due keys are gone.
		return nil, problem.RetryLater(problem.Overloaded, "too many ranges to check for expired keys")
	}
	return search.keys, nil
}

// dueSearch collects the due keys that a transaction covers. Its methods report whether the search must continue.
type dueSearch struct {
	*state
	now    kv.Instant
	meter  *Meter
	budget int64 // remaining steps for searching ranges
	keys   []string
}

func (d *dueSearch) txn(t *kv.Txn) bool {
	for i := range t.If {
		if !d.search(t.If[i].Key, t.If[i].End) {
			return false
		}
	}

	for _, ops := range [][]kv.Op{t.Then, t.Else} {
		for i := range ops {
			if !d.op(&ops[i]) {
				return false
			}
		}
	}
	return true
}

func (d *dueSearch) op(op *kv.Op) bool {
	switch op.Kind {
	case kv.OpPut, kv.OpDelete, kv.OpRange:
		return d.search(op.Key, op.End)
	case kv.OpTxn:
		return d.txn(op.Txn)
	case kv.OpGrant, kv.OpRevoke, kv.OpCompact, kv.OpAdvance, kv.OpRestore, kv.OpCall:
	}
	return true
}

// search adds the due keys in a range.
func (d *dueSearch) search(key, end string) (more bool) {
	more = true
	visit := func(p *packed) bool {
		if p.isDue(d.now) && kv.Covers(key, end, p.key()) {
			d.keys = append(d.keys, p.key())
		}
		if end != "" {
			d.budget--
		}
		more = d.meter.Pace(1) && d.budget >= 0 && len(d.keys) < MaxExpiredKeys
		return more
	}

	// Normally few keys are due, so the index is the shorter list. In a mass expiry it is not, and a lock's queue or
	// another small range must not pay for the rest of the map.
	if end != "" && !d.deadlines.hasDue(MaxExpiredKeys, d.now) {
		d.deadlines.ascendDue(d.now, visit)
	} else {
		d.ascend(key, end, visit)
	}
	return more && d.meter.Pace(d.searchSteps(key))
}
