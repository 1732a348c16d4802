package replica

import (
	"context"
	"slices"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file implements the lease clock, lease requests and the primary's housekeeping writes. These are the leases to
// which clients attach keys, as in etcd. They are unrelated to the read leases of read_lease.go.

const (
	// maxLeaseStep caps how far one read-index round advances the lease clock.
	maxLeaseStep = 200 * time.Millisecond
	// leaseTickInterval is how often a round is started to drive the clock while leases exist.
	leaseTickInterval = 100 * time.Millisecond
	// leaseRoundTimeout is the maximum duration of a round that still advances the clock. Leases must expire under
	// any backlog that an in-sync standby may have. A longer round indicates a stall, which delays renewals too.
	leaseRoundTimeout = protocol.MaxCommitDelay
	// maxExpiredPerBatch limits the number of leases revoked in one batch.
	maxExpiredPerBatch = 1000
)

// leaseClock determines when leases expire. It exists only on the primary, in memory. Grants and revocations are
// journaled, as is a lease's first renewal, but later renewals are not.
//
// Invariant: a lease never expires early. It lasts at least its TTL from its grant or last renewal; otherwise two
// clients could hold the same lock. In addition, a period in which the primary could not serve renewals counts as at
// most 200 ms.
//
// A plain timer per lease would keep running while the primary is frozen, partitioned from a standby, quiesced for a
// switchover or blocked on a disk. No renewals are served during such a period, so afterwards all leases would expire
// together even though their holders are alive. Instead, the clock advances only on proof that the primary is
// functioning:
//   - On each tick, the control loop joins a read-index round and records the current time and the end of the journal.
//     In the round, the standbys confirm that this replica is still the primary, as in Raft's ReadIndex.
//   - Once the round is confirmed and the recorded seq is committed, the clock advances to the recorded time.
//   - Each step is capped at maxLeaseStep, so a long pause counts as a single step.
//   - Rounds that take longer than leaseRoundTimeout do not count, nor does time spent quiesced.
//
// The clock thus lags real time by the rounds that have not yet been counted. A new lease must not be charged for that
// time, which passed before it started, so a lease starts at upperBound and is checked against elapsed. Both choices
// can only delay expiry.
//
// A new primary does not know when leases were last renewed, so each epoch restarts renewed leases with their full TTL.
// Unrenewed leases carry over; see key_lease_checkpoint.go.
//
// The fields are guarded by the core lock. Request goroutines renew leases, the goroutine that completes a round
// advances the clock, and only the writer revokes leases. Because a renewal can arrive after the writer has selected a
// lease for revocation, the writer atomically rechecks and removes the timer just before executing the revocation
// (claimExpired). A renewal either precedes that step and saves the lease, or finds no timer. See "Deadlines and leases"
// in pkg/kv/DESIGN.md.
type leaseClock struct {
	elapsed      time.Duration // the clock's value: the total time counted so far
	countedUntil time.Time     // real time up to which time has been counted or skipped
	rounds       []leaseRound  // pending rounds, in order
	confirmed    uint64        // latest confirmed round as of the previous tick
	leases       map[kv.LeaseID]leaseTimer
	deadlines    *btree.BTreeG[leaseDeadline] // one for each timer
	loading      *leaseLoad                   // nil once every lease has a timer
	loadSeq      protocol.Seq                 // the state from which the timers were last loaded
	lastEndSeq   protocol.Seq                 // last record that may have ended a lease; "no such lease" waits for it to commit
}

// leaseRound is a read-index round that can advance the clock.
type leaseRound struct {
	number    uint64
	startedAt time.Time    // the round's confirm is sent after this time
	lastSeq   protocol.Seq // end of the journal at startedAt
}

// leaseTimer tracks the expiry of one lease.
type leaseTimer struct {
	ttl          time.Duration
	startedAt    time.Duration // the clock's upper bound when the timer was last started
	indexedAt    uint64        // the deadline in the index, which a restart leaves too early
	grantSeq     protocol.Seq  // the record that granted the lease, or a later one
	nonRenewable bool          // the lease predates a forced failover and cannot be renewed
	// mayHoldLock is set if a lock may depend on the lease. Such a lease lasts slightly longer than its TTL, because
	// the holder's clock may run slow.
	mayHoldLock bool
}

func (t leaseTimer) lifetime() time.Duration { return store.LeaseLifetime(t.ttl, t.mayHoldLock) }

// fullTimer returns a timer with the full TTL plus the lock margin, for a lease that exists in the state at seq.
func (c *leaseClock) fullTimer(l store.LeaseTime, seq protocol.Seq, now time.Time) leaseTimer {
	return leaseTimer{ttl: l.TTL, startedAt: c.upperBound(now), grantSeq: seq, nonRenewable: l.NonRenewable, mayHoldLock: true}
}

// start starts or restarts a lease with its full TTL.
func (c *leaseClock) start(id kv.LeaseID, t leaseTimer, now time.Time) {
	if len(c.leases) == 0 { // No rounds advance the clock while there are no leases.
		c.skipTo(now)
	}
	t.startedAt = c.upperBound(now)
	c.set(id, t)
}

// extend restarts a lease's timer unless that would shorten it. The upper bound falls when time is skipped, and an earlier
// deadline would have to be indexed immediately.
func (c *leaseClock) extend(id kv.LeaseID, now time.Time) {
	if t, ok := c.leases[id]; ok && t.startedAt < c.upperBound(now) {
		c.start(id, t, now)
	}
}

// upperBound returns the maximum value elapsed can reach once all time up to now has been counted. Each pending round,
// and the next one, can add maxLeaseStep.
func (c *leaseClock) upperBound(now time.Time) time.Duration {
	return c.elapsed + min(now.Sub(c.countedUntil), time.Duration(len(c.rounds)+1)*maxLeaseStep)
}

// skipTo discards any uncounted time up to now.
func (c *leaseClock) skipTo(now time.Time) { c.countedUntil, c.rounds = now, nil }

// addRound adds a pending round. If an earlier tick joined the same round, r replaces that entry.
func (c *leaseClock) addRound(r leaseRound) {
	if n := len(c.rounds); n > 0 && c.rounds[n-1].number == r.number {
		c.rounds[n-1] = r
		return
	}
	c.rounds = append(c.rounds, r)
}

// dropStalledRound removes the latest pending round if it is unconfirmed, and no round has been confirmed since the
// previous tick. The caller adds a later round in its place. Rounds overlap, so each tick of a stall would otherwise
// add its own, and the whole stall would count when they are all confirmed.
func (c *leaseClock) dropStalledRound(confirmed uint64) {
	if n := len(c.rounds); n > 0 && c.rounds[n-1].number > confirmed && confirmed == c.confirmed {
		c.rounds = c.rounds[:n-1]
	}
	c.confirmed = confirmed
}

// advance counts the time up to the start of each confirmed round whose lastSeq is committed. It skips the time of
// rounds that have timed out.
func (c *leaseClock) advance(confirmed uint64, commit protocol.Seq, now time.Time) {
	for len(c.rounds) > 0 {
		r := c.rounds[0]
		timedOut := now.Sub(r.startedAt) > leaseRoundTimeout
		if !timedOut && (r.number > confirmed || r.lastSeq > commit) {
			return
		}
		if !timedOut {
			c.elapsed += min(r.startedAt.Sub(c.countedUntil), maxLeaseStep)
		}
		c.countedUntil, c.rounds = r.startedAt, c.rounds[1:]
	}
}

// isExpired reports whether t's lifetime has elapsed on the clock.
func (c *leaseClock) isExpired(t leaseTimer) bool { return c.elapsed-t.startedAt >= t.lifetime() }

// remaining returns how much longer the holder can rely on the lease.
func (c *leaseClock) remaining(t leaseTimer, now time.Time) time.Duration {
	return min(t.ttl, max(0, t.ttl-(c.upperBound(now)-t.startedAt)))
}

// beginLeaseRound joins a read-index round to drive the clock if any leases exist. The control loop calls it on every
// tick.
func (e *primaryEpoch) beginLeaseRound(core *lockedCore) {
	now := time.Now() // The tick's timestamp could precede the start of a lease.
	switch {
	case len(e.leaseClock.leases) == 0:
		return
	case !core.Serving() || e.resumeC != nil:
		e.leaseClock.skipTo(now)
		return
	}
	lastSeq := core.Last().Seq
	if e.inFlight != nil {
		lastSeq = e.inFlight.chunk.last
	}
	if e.open != nil {
		lastSeq = e.open.chunk.last
	}
	e.leaseClock.dropStalledRound(core.Primary().AckedRound())
	e.leaseClock.addRound(leaseRound{e.joinRound(core).number, now, lastSeq})
}

// advanceLeaseClock counts completed rounds and wakes the writer if a lease may have expired or a lease checkpoint is
// due.
func (e *primaryEpoch) advanceLeaseClock(core *lockedCore, confirmed uint64) {
	c := &e.leaseClock
	if len(c.rounds) == 0 || e.resumeC != nil {
		return
	}
	c.advance(confirmed, core.Commit(), time.Now())
	if c.hasDueTimer() || e.published.view.Load().IsCheckpointDue(c.elapsed) {
		e.wake.Notify()
	}
}

// claimExpired removes the timer of an expired lease that the record at seq is about to revoke. It returns false if
// the lease has been renewed or revoked in the meantime, in which case the writer must not revoke it.
func (e *primaryEpoch) claimExpired(id kv.LeaseID, seq protocol.Seq) bool {
	core := e.core.lock()
	defer core.unlock()
	t, ok := e.leaseClock.leases[id]
	if !ok || !e.leaseClock.isExpired(t) {
		return false
	}
	e.leaseClock.remove(id)
	e.changedLeases = append(e.changedLeases, id)
	e.leaseClock.lastEndSeq = seq
	return true
}

// trackLeases updates the clock with the leases that a transaction granted, used for a lock or revoked. The writer
// calls it after each transaction, passing the seq of its record.
func (e *primaryEpoch) trackLeases(a *store.Applied, seq protocol.Seq) {
	if len(a.Granted)+len(a.Locks) > 0 || a.Swapped {
		e.trackGrants(a, seq)
	}

	// Deleting a prefix can end millions of leases.
	e.changedLeases = append(e.changedLeases, a.Revoked...)
	inLockedChunks(e, a.Revoked, func(ids []kv.LeaseID) {
		for _, id := range ids {
			e.leaseClock.remove(id)
		}
		e.leaseClock.lastEndSeq = seq
	})
}

// trackGrants starts the timers of the leases that a transaction granted or restored, and marks those used for a lock.
func (e *primaryEpoch) trackGrants(a *store.Applied, seq protocol.Seq) {
	if a.Swapped { // A restore replaced the entire map.
		core := e.core.lock()
		e.leaseClock.restartAll(e.latest, time.Now())
		core.unlock()
		e.core.wake.Notify()
	}

	inLockedChunks(e, a.Granted, func(granted []store.Grant) {
		now := time.Now()
		for _, l := range granted {
			e.leaseClock.start(l.ID, leaseTimer{ttl: l.TTL, grantSeq: seq}, now)
			e.changedLeases = append(e.changedLeases, l.ID)
			e.core.wake.Notify() // The control loop must start ticking to drive the clock.
		}
	})

	inLockedChunks(e, a.Locks, func(ids []kv.LeaseID) {
		for _, id := range ids {
			if t, ok := e.leaseClock.leases[id]; ok {
				t.mayHoldLock = true
				e.leaseClock.set(id, t)
			}
		}
	})
}

// restartGranted restarts new leases once their grant commits. Holders measure the TTL from the response, so commit
// latency must not shorten a lease.
func (e *primaryEpoch) restartGranted(_ *lockedCore, granted []store.Grant) {
	now := time.Now()
	for i := range granted {
		e.leaseClock.extend(granted[i].ID, now)
	}
}

// lease renews or describes one lease, or lists all leases if r.ID is 0. Because the clock reflects uncommitted grants
// and revocations, the response waits for the record it depends on to commit and, if there are standbys, for a
// read-index round. A lease's first renewal also waits for its own record. Only a rejected renewal of a non-renewable
// lease returns immediately, since such a lease never becomes renewable.
func (p *primary) lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	eval, err := p.evaluateLease(ctx, r)
	if err != nil {
		return nil, err
	}
	if err := p.awaitLease(ctx, &eval); err != nil {
		return nil, err
	}

	view := p.published.view.Load()
	res := &kv.LeaseResult{Header: p.published.header(view)}
	read := p.opts.Shared.beginRead(ctx, p.settings.requestTimeout())
	defer read.end()
	if r.ID == 0 {
		if res.Leases, err = eval.epoch.listLeases(view, eval.clock, &read.meter); err != nil {
			return nil, err
		}
		return res, nil
	}
	lease, ok := view.Lease(r.ID, false)
	if !ok {
		return nil, kv.LeaseNotFound(r.ID)
	}
	if r.Keys {
		if lease.Keys, err = read.withView(view).LeaseKeys(r.ID); err != nil {
			return nil, err
		}
	}
	if !eval.hasTimer { // The lease exists, but its timer was claimed for a revocation that is not in the state.
		return nil, problem.RetryLater(problem.Overloaded, "failed to write the lease revocation")
	}
	l := view.LeaseTime(r.ID)
	if r.Renew && !view.CoversRenewal(r.ID, eval.ackedSeq) {
		return nil, problem.RetryLater(problem.Overloaded, "lease renewal has not been written yet")
	}
	lease.Remaining = min(eval.remaining, remainingInAnyEpoch(l, eval.clock))
	res.Leases = []kv.Lease{lease}
	return res, nil
}

// leaseEvaluation holds the result of a lease request and the events that the response must wait for.
type leaseEvaluation struct {
	epoch     *primaryEpoch
	hasTimer  bool            // the requested lease has a timer
	remaining time.Duration   // remaining time according to that timer
	clock     time.Duration   // the clock's upper bound at evaluation
	seq       protocol.Seq    // must be committed before responding
	ackedSeq  protocol.Seq    // for a renewal, the published seq at evaluation
	round     *readIndexRound // nil if the primary is alone
	renewal   *write          // nil if no renewal record is needed
}

const (
	// leaseSteps is the cost per lease of each listing pass, in [store.Meter] steps.
	leaseSteps = 4
	// leasesPerLock is the number of timers that are visited per acquisition of the core lock.
	leasesPerLock = 1024
	// maxListedLeases bounds the list of all leases, which has no pages in the etcd API.
	maxListedLeases = 200_000
)

// listLeases returns the leases in view with their remaining TTLs. clock comes from the [leaseEvaluation].
//
// Reading all timers in one critical section would block heartbeats on the core lock, so they are read in chunks,
// after the read-index round. A renewal that arrived after the evaluation is unconfirmed, so it is counted only from
// the time of the evaluation.
func (e *primaryEpoch) listLeases(view *store.ReadView, clock time.Duration, meter *store.Meter) ([]kv.Lease, error) {
	if view.LeaseCount() > maxListedLeases {
		return nil, problem.Errorf(problem.TooLarge,
			"the map has %d leases, and at most %d can be listed: list its keys instead", view.LeaseCount(), maxListedLeases)
	}

	var leases []kv.Lease
	view.Leases(func(id kv.LeaseID, l store.LeaseTime) bool {
		leases = append(leases, kv.Lease{ID: id, TTL: l.TTL, Remaining: remainingInAnyEpoch(l, clock)})
		return meter.Pace(leaseSteps)
	})
	for chunk := range slices.Chunk(leases, leasesPerLock) {
		if !meter.Pace(leaseSteps * int64(len(chunk))) {
			return nil, meter.Err()
		}
		if err := e.limitByTimers(chunk, clock); err != nil {
			return nil, err
		}
	}
	return leases, nil
}

// limitByTimers caps each lease's remaining TTL at that of its timer, or at 0 if it has no timer.
func (e *primaryEpoch) limitByTimers(leases []kv.Lease, clock time.Duration) error {
	core := e.core.lock()
	defer core.unlock()
	if e.hasEnded(core) {
		return problem.RetryLater(problem.NotPrimary, "%s was deposed while listing leases", e.opts.Name)
	}
	now := time.Now()
	for i := range leases {
		t, _ := e.leaseClock.timer(leases[i].ID, now)
		t.startedAt = min(t.startedAt, clock)
		leases[i].Remaining = min(leases[i].Remaining, e.leaseClock.remaining(t, now))
	}
	return nil
}

// awaitLease blocks until it is safe to respond to an evaluated request.
func (p *primary) awaitLease(ctx context.Context, eval *leaseEvaluation) error {
	if eval.round != nil {
		select {
		case <-eval.round.done:
		case <-ctx.Done():
			return problem.RetryLater(problem.NoPrimary,
				"request canceled before %s confirmed that it is still the primary", p.opts.Name)
		}
		if eval.round.err != nil {
			return eval.round.err
		}
	}
	if err := awaitRenewalRecord(ctx, eval.renewal); err != nil {
		return err
	}
	if !p.published.awaitSeq(ctx, eval.seq, p.settings.requestTimeout()) {
		return problem.RetryLater(problem.Overloaded, "the lease depends on writes that are not committed yet")
	}
	return nil
}

// evaluateLease performs the part of lease that requires the lock, renewing the lease if r.Renew is set.
func (p *primary) evaluateLease(ctx context.Context, r *kv.LeaseRequest) (eval leaseEvaluation, err error) {
	core := p.lockUnquiesced(ctx)
	defer core.unlock()
	e := p.current
	if e == nil || !core.Serving() {
		return eval, core.notServingError()
	}
	if !core.Primary().IsAlone() {
		eval.round = e.joinRound(core)
	}
	c, now := &e.leaseClock, time.Now()
	eval.epoch, eval.clock = e, c.upperBound(now)
	if r.ID == 0 {
		return eval, nil
	}
	t, ok := c.timer(r.ID, now)
	eval.hasTimer = ok
	switch {
	case !ok:
		eval.seq = c.lastEndSeq
		return eval, nil
	case !r.Renew:
		eval.remaining, eval.seq = c.remaining(t, now), t.grantSeq
		return eval, nil
	case t.nonRenewable:
		return eval, kv.LeaseNotFound(r.ID)
	}
	t.mayHoldLock = true
	c.start(r.ID, t, now)
	eval.remaining, eval.seq = t.ttl, t.grantSeq
	// Until the grant is published, the read view cannot show whether the lease is unrenewed. Queue a renewal record
	// anyway; leaseRecord omits it if it turns out to be unnecessary.
	eval.ackedSeq = p.records.publishedSeq(core)
	if t.grantSeq > eval.ackedSeq || p.published.view.Load().LeaseTime(r.ID).Unrenewed {
		eval.renewal = newLeaseWrite(r.ID)
		err = e.addToQueue(core, eval.renewal)
	}
	return eval, err
}

const (
	// restoreTimeout is how long a restore's staged keys are retained after its last step. It is long because a cluster
	// restore loads all other maps between two steps of the first map.
	restoreTimeout = 24 * time.Hour
)

// housekeeping returns the internal writes that are due: evicting, revoking expired leases, aborting abandoned restores
// and compacting the history. Each is an ordinary transaction. The writer calls it before every batch.
//
// It returns nil while the disk is full, because the writer would retry the writes in a busy loop. Housekeeping resumes
// when [Replica.CheckDiskSpace] or a client write finds free space.
func (e *primaryEpoch) housekeeping() (writes []*write) {
	if e.space.full.Load() {
		return nil
	}

	writes = e.evictions()
	add := func(op kv.Op) {
		w := newWrite(&kv.Txn{Map: e.opts.Map, Then: []kv.Op{op}})
		w.internal = true
		writes = append(writes, w)
	}
	if e.latest.LeaseCount() > 0 {
		core := e.core.lock()
		expired := e.leaseClock.expired()
		if len(expired) == 0 && e.leaseClock.hasDueTimer() {
			e.wake.Notify() // Only restarted timers were visited, and expired ones may follow.
		}
		core.unlock()
		for _, id := range expired {
			add(kv.Op{Kind: kv.OpRevoke, Lease: id})
		}
	}
	if id := abandonedRestore(e.latest, &e.mapClock); id != 0 {
		add((&kv.Restore{Step: kv.StepAbort, ID: id}).Op())
	}
	if at := e.compactionTarget(time.Now()); at > 0 {
		add(kv.Op{Kind: kv.OpCompact, At: at, Auto: true})
	} else if e.mustDiscardLatestChanges() {
		add(kv.Op{Kind: kv.OpAdvance, At: e.latest.Revision() + 1, Auto: true})
	}
	return writes
}

// housekeepingTimer returns a channel that wakes an idle writer for housekeeping, or nil if the map has no key,
// history or restore that could expire or be evicted.
func (e *primaryEpoch) housekeepingTimer() <-chan time.Time {
	wait, hasSweep := e.untilSweep()
	if e.latest.CacheBytes() > 0 && (!hasSweep || wait > cacheCheckInterval) {
		return time.After(cacheCheckInterval)
	}
	if hasSweep { // It is shorter than revisionSampleInterval.
		return time.After(wait)
	}

	stage, _, _ := e.latest.Stage()
	if from, _ := e.latest.History(); from == e.latest.Revision() && stage.ID == 0 && !e.latest.HasPreviousValues() {
		return nil
	}
	return time.After(revisionSampleInterval)
}

// abandonedRestore returns the ID of an unfinished restore that has been inactive for restoreTimeout, or 0.
func abandonedRestore(m *store.Map, c *mapClock) uint64 {
	stage, _, lastStep := m.Stage()
	if stage.ID != 0 && !stage.Swapped && time.Duration(c.now()-lastStep) > restoreTimeout {
		return stage.ID
	}
	return 0
}

// mapClock supplies the timestamps for an epoch's records. It continues from the last record's timestamp using the
// monotonic clock, so map time never goes backward regardless of the primaries' wall clocks. It is independent of the
// lease clock and owned by the writer.
type mapClock struct {
	base  int64 // map time at since, in Unix nanoseconds; 0 if not yet initialized
	since time.Time
}

func newMapClock(base int64) mapClock { return mapClock{base: base, since: time.Now()} }

// now returns the map time in Unix nanoseconds.
func (c *mapClock) now() int64 {
	now := time.Now()
	if c.base == 0 {
		// The wall clock is used only once, to initialize a new map's time.
		c.base, c.since = now.UnixNano(), now
	}
	return c.base + int64(now.Sub(c.since))
}
