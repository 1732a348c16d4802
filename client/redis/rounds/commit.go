package rounds

import (
	"math"
	"slices"
	"time"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// This file implements the validation and write phases of a [round].

// commitUnit is a set of batches that commit or fail together, because one of them has written a key that another uses.
// Each unit is a nested transaction with its own conditions, so a conflict on one key does not repeat the work on
// others. A batch that only reads is validated with its unit too, because it may have seen an uncommitted write.
type commitUnit struct {
	batches []*batch
	changes []*executor.Change
	txn     *kv.Txn // places intents if it has a conflict
	isValid bool    // it has committed
}

// commit sends the units, and the intents of the blocked batches, in one transaction. It finishes the batches that
// succeed or fail permanently, and returns the transaction's error.
func (r *round) commit() error {
	if r.isLarge {
		r.intents.setTTL(renewalInterval)
	} else {
		r.intents.setTTL(max(time.Since(r.usage.started), r.roundTime))
	}

	if r.mayPatch() {
		r.Differ = &kv.Differ{Searches: math.MaxInt} // The work is proportional to the writes, and delays no other proxy.
	}

	var pending []*commitUnit
	for _, u := range r.formUnits() {
		switch err := r.prepare(u); {
		case err != nil:
			r.handleFailure(u, err)
			return err
		case !r.needsCommit(u):
			r.succeed(u, 0)
		default:
			pending = append(pending, u)
		}
	}

	replicas, err := r.send(pending)
	if problem.CodeOf(err) == problem.OutcomeUnknown {
		r.env.Log.Error().Err(err).Msg("failed to learn the outcome of Redis writes")
	}

	for _, u := range pending {
		if u.isValid {
			r.succeed(u, replicas)
		} else {
			r.handleFailure(u, err)
		}
	}
	for _, b := range r.blocked {
		// A full map or a read-only login cannot place intents. If there were units, one of them may be the cause instead.
		b.report(retry.Attempt{Outcome: retry.Blocked, IntentsRejected: resp.IsRejection(err) && len(pending) == 0})
	}
	return err
}

// mayPatch reports whether the round's commit may contain patches.
func (r *round) mayPatch() bool {
	needsWholeValues := func(b *batch) bool { return b.retry.Plan().WholeValues }
	return !slices.ContainsFunc(r.executed, needsWholeValues)
}

// send sends the round's transaction, if it needs one, and sets isValid of the units that it has applied.
func (r *round) send(pending []*commitUnit) (replicas int, err error) {
	var puts []kv.Op
	for _, b := range r.blocked {
		if !r.isMapFull || b.reserveShare != kv.NoReserve { // Workers would wait for the turn of a push that then fails.
			puts = r.intents.appendPuts(puts, b)
		}
	}

	// After a failover, the response to a huge transaction tells only whether its own conditions held. Such a commit has
	// a single unit, which is therefore not nested.
	t := &kv.Txn{Map: r.mapID, Reserve: r.reserveClaim()}
	if len(pending) == 1 {
		only := pending[0].txn
		t.If, t.Then, t.Else = only.If, only.Then, append(only.Else, puts...)
	} else {
		for _, u := range pending {
			t.Then = append(t.Then, executor.NestedOp(u.txn))
		}
	}
	t.Then = append(t.Then, puts...)

	switch {
	case len(pending) == 0 && (len(t.Then) == 0 || r.lock != nil):
		return 0, nil
	case r.lock != nil:
		t.If = append(t.If, r.lock.isHeld())
		t.Then = append(t.Then, releaseLockOp())
	case len(pending) > 0 && t.Writes():
		t.If = append(t.If, NotLocked)
	}

	r.hasCommitted = true
	res, err := r.env.Commit(r.ctx, t)
	switch {
	case err != nil || !res.Succeeded:
		return 0, err
	case res.Truncated && len(pending) > 1:
		return 0, ErrRepliesLost
	case r.lock != nil:
		r.lock.noteCommit()
	}

	for i, u := range pending {
		u.isValid = len(pending) == 1 || res.Op(i).Txn.Succeeded
	}
	return res.Replicas, nil
}

// formUnits divides the executed batches into the connected components of "uses the same modified key".
func (r *round) formUnits() []*commitUnit {
	users := map[*executor.Item]*batch{}
	units := make([]*commitUnit, len(r.executed))
	for i, b := range r.executed {
		b.unit = &commitUnit{batches: []*batch{b}}
		units[i] = b.unit

		for _, access := range b.accesses {
			if other := users[access.Item]; other != nil {
				other.unit.absorb(b.unit)
			} else if access.Item.Writes() > 0 {
				users[access.Item] = b
			}
		}
	}
	return slices.DeleteFunc(units, func(u *commitUnit) bool { return len(u.batches) == 0 })
}

func (u *commitUnit) absorb(other *commitUnit) {
	if other == u {
		return
	}
	for _, b := range other.batches {
		b.unit = u
	}
	u.batches = append(u.batches, other.batches...)
	other.batches = nil
}

// needsCommit reports whether a prepared unit must be sent to the primary.
//
// The snapshot was read after the batches had arrived, so a unit that writes nothing and has used nothing else takes
// effect there. Under a read lease, that holds only if no clock has stopped. Reads accept this risk, but a command that
// could have written does not: on a stale set, SREM would find nothing to remove, and be acknowledged and lost.
func (r *round) needsCommit(u *commitUnit) bool {
	if len(u.txn.Then) > 0 || r.lane == retry.WideLane {
		return true
	}
	return len(u.txn.If) > 0 && slices.ContainsFunc(u.batches, r.mayBeStale)
}

// mayBeStale reports whether b needs validation even if it has written nothing.
func (r *round) mayBeStale(b *batch) bool {
	return b.hasLateItems() ||
		(r.snapshot.allowsReadLease && slices.ContainsFunc(b.programs[:b.executed], (*Program).MayWrite))
}

func (b *batch) hasLateItems() bool {
	return slices.ContainsFunc(b.accesses, func(access executor.Access) bool { return isLate(access.Item.Stored) })
}

// prepare builds the transaction that validates and applies a unit. It fails if that is far too large, or if pages
// cannot be staged.
func (r *round) prepare(u *commitUnit) error {
	// Subscribers get messages in the order of the operations.
	slices.SortFunc(u.batches, func(x, y *batch) int { return x.index - y.index })

	t := new(kv.Txn)
	if err := r.addItems(t, u); err != nil {
		u.txn = t
		return err
	}
	if err := r.staged.addChanges(t, u.changes); err != nil {
		return err
	}
	r.summarizeConditions(t)

	// Only writers place intents, because a read-only login could not.
	writes := len(t.Then) > 0
	for _, b := range u.batches {
		t.Then = r.intents.appendReleases(t.Then, b)
		if writes && r.lock == nil {
			b.guessContended(r.Items)
			t.Else = r.intents.appendPuts(t.Else, b)
		}
	}
	u.txn = t
	return nil
}

// addItems adds the conditions and writes of a unit to t, except for its pages. It saves the memory for those that are not
// needed, or cannot be sent.
func (r *round) addItems(t *kv.Txn, u *commitUnit) error {
	const maxConditions = kv.MaxTxn / 40 // Each is larger than that.

	if r.lane == retry.WideLane {
		r.addIndex(t)
	} else if !slices.ContainsFunc(u.batches, func(b *batch) bool { return len(b.writeSet) > 0 || r.mayBeStale(b) }) {
		return nil
	}

	included := map[*executor.Item]bool{}
	for _, b := range u.batches {
		for _, access := range b.accesses {
			if it := access.Item; !included[it] {
				included[it] = true
				r.addItem(t, u, it)
			}
			if len(t.If) <= maxConditions {
				continue
			}

			if r.summarizeConditions(t); t.Size() > kv.MaxTxn {
				return problem.Errorf(problem.TooLarge, "the commit is too large")
			}
		}
	}
	return nil
}

// addItem adds an item's conditions and writes to the transaction of s, except for its pages.
func (r *round) addItem(t *kv.Txn, u *commitUnit, it *executor.Item) {
	if r.lock != nil && it.IsOnlyDeleted() {
		r.addDeletedItem(t, it)
		return
	}
	if r.lane == retry.WideLane && mayExpireDuringRun(it) {
		r.addExpiringItem(t, it)
		return
	}

	t.If = appendUnchanged(t.If, it, r.Revision)
	if it.Writes() == 0 {
		return
	}

	if r.lock == nil {
		t.If = append(t.If, noIntent(it.Key, r.priorities[it.Key]))
	}

	var change *executor.Change
	if t.Then, change = r.AppendWrite(t.Then, it); change != nil {
		u.changes = append(u.changes, change)
	}
}

// appendUnchanged appends the conditions that the stored key is as it was read in the snapshot of that revision. A key that
// has expired fails them too.
func appendUnchanged(conditions []kv.Cond, i *executor.Item, snapshot kv.Revision) []kv.Cond {
	if i.IsBlind() {
		return conditions
	}
	if i.Stored.IsPartial {
		return append(conditions, kv.Exists(i.Key))
	}

	if i.IsWatched() && !i.Stored.Exists {
		return append(conditions, kv.UnchangedSince(i.Key, "", snapshot))
	}

	equals := func(target kv.Target, n uint64) kv.Cond {
		return kv.Cond{Key: i.Key, Target: target, Numbers: []uint64{n}}
	}
	read := i.Stored.Version
	conditions = append(conditions, equals(kv.TargetMod, uint64(read.Revision)))
	if read.Deadline != 0 { // A key's first deadline does change its revision.
		conditions = append(conditions, equals(kv.TargetDeadline, uint64(read.Deadline)))
	}
	return conditions
}

// addDeletedItem is like [round.addItem] for a key that was only deleted, under the write lock. It is no conflict if the key
// has expired or been evicted, because among thousands of cached keys that happens to some in every run.
func (r *round) addDeletedItem(t *kv.Txn, it *executor.Item) {
	t.If = append(t.If, r.snapshot.isUnwritten(it.Key, ""))
	t.Then = it.AppendWrite(t.Then, "")
}

func (r *round) succeed(u *commitUnit, replicas int) {
	for _, change := range u.changes {
		r.runner.pages.Apply(r.Owner, change.Change)
	}

	for _, b := range u.batches {
		if len(b.writeSet) > 0 || r.lane == retry.WideLane {
			b.replicas = replicas
		}
		for _, p := range b.programs[:b.executed] {
			p.large = largeState{} // A blocked pop runs again, and may then find a small element.
		}

		r.timer.charge(b)
		b.finish(b.executed, nil)
	}
}

// handleFailure handles a unit that had a conflict, if err is nil, or whose transaction failed with err.
func (r *round) handleFailure(u *commitUnit, err error) {
	for _, b := range u.batches {
		if err == nil || resp.IsRejection(err) {
			r.timer.charge(b)
		}

		if err == nil {
			b.report(retry.Attempt{
				Outcome:      retry.Conflict,
				Wrote:        len(b.writeSet) > 0,
				ReadLate:     b.hasLateItems(),
				UsesManyKeys: b.usedManyKeys(),
			})
			continue
		}
		b.reportError(retry.Attempt{
			Outcome:          retry.CommitRejected,
			Wrote:            len(b.writeSet) > 0,
			ReadLate:         b.hasLateItems(),
			PutsTooLarge:     u.txn != nil && putBytes(u.txn.Then) > kv.MaxTxn,
			IntentsRejected:  u.txn != nil && len(u.txn.Else) > 0,
			UsedPatches:      r.Differ != nil,
			ReserveUnclaimed: !r.isMapFull && b.reserveShare != kv.NoReserve,
		}, err)
	}
}
