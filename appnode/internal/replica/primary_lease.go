package replica

import (
	"context"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file has the lease clock, the requests for leases, and the writes that a primary makes by itself.

const (
	// maxLeaseStep is the most by which one confirm round advances the lease clock.
	maxLeaseStep = 200 * time.Millisecond
	// leaseTickInterval is how often a round is begun for the clock, while there are leases.
	leaseTickInterval = 100 * time.Millisecond
	// leaseRoundTimeout is how long a round may take and still count. If confirms or commits take longer, renewals
	// are not answered in time either.
	leaseRoundTimeout = time.Second
	// leaseScanInterval is the longest time between two searches for expired leases. It prevents an overflow: the
	// longest lease lasts nearly the highest time.Duration.
	leaseScanInterval = time.Hour
	// maxExpiredPerBatch bounds the leases that end in one batch.
	maxExpiredPerBatch = 1000
)

// leaseClock decides when leases expire. Only the primary has one, in memory. Grants and ends of leases are records of
// the journal. So is the first renewal of a lease, but no later one.
//
// The invariant is that a lease never ends early: it lasts at least its TTL from its grant or its last renewal.
// Otherwise two clients could hold the same lock. And a time in which the primary could answer no renewal counts for
// 200 ms at most.
//
// A timer for each lease would be the obvious way. But it runs on while the primary is frozen, cut off from a standby,
// sealed for a switchover, or waiting for a disk. No renewal is answered in such a time, so afterwards all leases
// would end at once, although their holders are alive. Instead, the clock advances only on proof that the primary
// works:
//   - On each tick, the control loop joins a confirm round, and notes the time and the end of the journal. In such a
//     round the standbys confirm that this replica is still the primary, as for Raft's ReadIndex.
//   - When the round is confirmed and that end is committed, the clock advances to the noted time.
//   - It advances by maxLeaseStep at most, so a long pause counts as one step.
//   - A round that takes longer than leaseRoundTimeout does not count, nor does the time under a seal.
//
// So the clock lags behind real time by the rounds that have not counted yet. A lease must not be charged for that
// time, which passed before it started. Therefore a lease starts at upperBound, and is tested against elapsed. Both
// choices can only make it end later.
//
// A new primary does not know the last renewals, so each epoch starts the renewed leases with their full time. The
// others go on: see primary_lease_checkpoint.go.
//
// The core's lock guards the fields. Callers renew leases, the goroutine that completes a round advances the clock,
// and only the writer ends leases. A renewal can arrive after the writer has chosen a lease to end. So the writer
// checks again and removes the timer under one lock, just before it executes the revocation (claimExpired). A renewal
// either comes before that and saves the lease, or finds no timer. See pkg/kv/DESIGN.md, section 4.
type leaseClock struct {
	elapsed      time.Duration // the clock's value: the sum of all time that has counted
	countedUntil time.Time     // the real time up to which time is counted or skipped
	rounds       []leaseRound  // the rounds that may still count, in order
	confirmed    uint64        // the latest round that was confirmed at the previous tick
	leases       map[kv.LeaseID]leaseTimer
	nextExpiry   time.Duration // no lease expires before elapsed has reached it
	lastEndSeq   protocol.Seq  // the newest record that may have ended a lease; "no such lease" waits for its commit
}

// leaseRound is a confirm round that can advance the clock.
type leaseRound struct {
	number    uint64
	startedAt time.Time    // the round's confirm is sent after this time
	lastSeq   protocol.Seq // the end of the journal at that time
}

// leaseTimer is the time of one lease.
type leaseTimer struct {
	ttl       time.Duration
	startedAt time.Duration // the clock's upper bound when the lease's time last began
	grantSeq  protocol.Seq  // the record that granted the lease, or a later one
	final     bool          // the lease is from before a forced failover, and cannot be renewed
	// mayHoldLock is set if a lock can depend on the lease. It then lasts a little longer than its TTL, because the
	// holder's clock may be slower.
	mayHoldLock bool
}

func (t leaseTimer) lifetime() time.Duration { return store.LeaseLifetime(t.ttl, t.mayHoldLock) }

// restartAll starts all leases of a map with their full time, after an override or a restore.
func (c *leaseClock) restartAll(m *store.Map, now time.Time) {
	c.leases = nil
	c.skipTo(now)
	c.reconcile(m, now)
}

// reconcile makes the clock have exactly the leases of m, for example after a batch was undone. A lease whose grant
// is in m keeps its timer, if it has one. The others start with their full time.
func (c *leaseClock) reconcile(m *store.Map, now time.Time) {
	old, at := c.leases, m.Position().Seq
	c.leases, c.nextExpiry, c.lastEndSeq = make(map[kv.LeaseID]leaseTimer, m.LeaseCount()), 0, at
	m.Leases(func(id kv.LeaseID, l store.LeaseTime) bool {
		t, known := old[id]
		if !known || t.grantSeq > at {
			t = c.fullTimer(l, at, now)
		}
		c.leases[id] = t
		return true
	})
}

// fullTimer returns a timer with the full time and the margin, for a lease that the state at the seq at has.
func (c *leaseClock) fullTimer(l store.LeaseTime, at protocol.Seq, now time.Time) leaseTimer {
	return leaseTimer{ttl: l.TTL, startedAt: c.upperBound(now), grantSeq: at, final: l.Final, mayHoldLock: true}
}

// start starts or restarts a lease with its full time.
func (c *leaseClock) start(id kv.LeaseID, t leaseTimer, now time.Time) {
	if len(c.leases) == 0 { // Without leases, no rounds have advanced the clock.
		c.skipTo(now)
		c.nextExpiry = c.elapsed + leaseScanInterval
	}
	t.startedAt = c.upperBound(now)
	c.nextExpiry = min(c.nextExpiry, c.elapsed+min(t.lifetime(), leaseScanInterval))
	c.leases[id] = t
}

// upperBound returns the highest value that elapsed can have once all time up to now is counted. The pending rounds
// and the next one can each add maxLeaseStep.
func (c *leaseClock) upperBound(now time.Time) time.Duration {
	return c.elapsed + min(now.Sub(c.countedUntil), time.Duration(len(c.rounds)+1)*maxLeaseStep)
}

// skipTo discards the time up to now that has not counted yet.
func (c *leaseClock) skipTo(now time.Time) { c.countedUntil, c.rounds = now, nil }

// addRound adds a round that may count. If an earlier tick has joined the same round, the later time replaces its
// entry.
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

// advance counts the time up to the start of each round that is confirmed, and whose lastSeq is committed. It skips
// the time of rounds that have timed out.
func (c *leaseClock) advance(confirmed uint64, commit protocol.Seq, now time.Time) {
	for len(c.rounds) > 0 {
		r := c.rounds[0]
		late := now.Sub(r.startedAt) > leaseRoundTimeout
		if !late && (r.number > confirmed || r.lastSeq > commit) {
			return
		}
		if !late {
			c.elapsed += min(r.startedAt.Sub(c.countedUntil), maxLeaseStep)
		}
		c.countedUntil, c.rounds = r.startedAt, c.rounds[1:]
	}
}

// isExpired reports whether the lifetime of a lease has passed on the clock.
func (c *leaseClock) isExpired(t leaseTimer) bool { return c.elapsed-t.startedAt >= t.lifetime() }

// expired returns up to maxExpiredPerBatch expired leases, and does not remove them. It searches all leases, but only
// when nextExpiry is reached.
func (c *leaseClock) expired() (ids []kv.LeaseID) {
	if len(c.leases) == 0 || c.elapsed < c.nextExpiry {
		return nil
	}
	c.nextExpiry = c.elapsed + leaseScanInterval
	for id, t := range c.leases {
		if c.isExpired(t) && len(ids) < maxExpiredPerBatch {
			ids = append(ids, id)
		}
		c.nextExpiry = min(c.nextExpiry, c.elapsed+min(t.lifetime()-(c.elapsed-t.startedAt), leaseScanInterval))
	}
	return ids
}

// remaining returns for how long the holder of a lease can still rely on it.
func (c *leaseClock) remaining(t leaseTimer, now time.Time) time.Duration {
	return min(t.ttl, max(0, t.ttl-(c.upperBound(now)-t.startedAt)))
}

// beginLeaseRound joins a confirm round for the clock, if there are leases. The control loop calls it on each tick.
func (e *primaryEpoch) beginLeaseRound(core *lockedCore) {
	now := time.Now() // The time of the tick could be before the start of a lease.
	switch {
	case len(e.leaseClock.leases) == 0:
		return
	case !core.Serving() || e.unquiesced != nil:
		e.leaseClock.skipTo(now)
		return
	}
	written := core.Last().Seq
	if e.inFlight != nil {
		written = e.inFlight.chunk.last
	}
	e.leaseClock.dropStalledRound(core.Primary().AckedRound())
	e.leaseClock.addRound(leaseRound{e.joinRound(core).number, now, written})
}

// advanceLeaseClock counts the completed rounds, and wakes the writer if a lease may have expired, or a clock
// record is due.
func (e *primaryEpoch) advanceLeaseClock(core *lockedCore, confirmed uint64) {
	c := &e.leaseClock
	if len(c.rounds) == 0 || e.unquiesced != nil {
		return
	}
	c.advance(confirmed, core.Commit(), time.Now())
	if c.elapsed >= c.nextExpiry || e.published.view.Load().IsCheckpointDue(c.elapsed) {
		e.wake.Notify()
	}
}

// claimExpired removes the timer of an expired lease, which the record with the seq at is about to end. It returns
// false if the lease was renewed or has ended meanwhile. The writer must not revoke it then.
func (e *primaryEpoch) claimExpired(id kv.LeaseID, at protocol.Seq) bool {
	core := e.core.lock()
	defer core.unlock()
	t, ok := e.leaseClock.leases[id]
	if !ok || !e.leaseClock.isExpired(t) {
		return false
	}
	delete(e.leaseClock.leases, id)
	e.leaseClock.lastEndSeq = at
	return true
}

// trackLeases updates the clock with the leases that a transaction has granted, used for a lock, or ended. The writer
// calls it after each transaction, with the seq of its record.
func (e *primaryEpoch) trackLeases(a *store.Applied, at protocol.Seq) {
	if len(a.Granted)+len(a.Ended)+len(a.Locks) == 0 && !a.Swapped {
		return
	}
	core := e.core.lock()
	defer core.unlock()
	now := time.Now()
	if a.Swapped { // A restore has replaced the whole map.
		e.leaseClock.restartAll(e.latest, now)
		e.core.wake.Notify()
	}
	for _, l := range a.Granted {
		e.leaseClock.start(l.ID, leaseTimer{ttl: l.TTL, grantSeq: at}, now)
		e.core.wake.Notify() // The control loop must now tick for the clock.
	}
	for _, id := range a.Locks {
		if t, ok := e.leaseClock.leases[id]; ok {
			t.mayHoldLock = true
			e.leaseClock.leases[id] = t
		}
	}
	for _, id := range a.Ended {
		delete(e.leaseClock.leases, id)
		e.leaseClock.lastEndSeq = at
	}
}

// restartGranted restarts new leases when their grant is committed. The holders count from the answer, so the wait
// for the commit must not shorten the leases.
func (e *primaryEpoch) restartGranted(_ *lockedCore, granted []kv.Lease) {
	now := time.Now()
	for i := range granted {
		id := granted[i].ID
		if t, ok := e.leaseClock.leases[id]; ok {
			e.leaseClock.start(id, t, now)
		}
	}
}

// lease renews or describes one lease, or lists all if r.ID is 0. The clock includes uncommitted grants and ends. So
// the answer waits until the record on which it depends is committed, and for a confirm round if there are standbys.
// The first renewal of a lease also waits for its own record. Only the refusal to renew a final lease waits for
// nothing: such a lease never becomes renewable.
func (p *primary) lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	v, err := p.evaluateLease(ctx, r)
	if err == nil {
		err = p.awaitLease(ctx, &v)
	}
	if err != nil {
		return nil, err
	}
	view := p.published.view.Load()
	res := &kv.LeaseResult{Header: p.published.header(view)}
	work := p.opts.Siblings.beginRead(ctx, p.settings.requestTimeout())
	defer work.end()
	if r.ID == 0 {
		if res.Leases, err = v.epoch.listLeases(view, v.clock, &work.meter); err != nil {
			return nil, err
		}
		return res, nil
	}
	found, ok := view.Lease(r.ID, false)
	if !ok {
		return nil, kv.NoLease(r.ID)
	}
	if r.Keys {
		if found.Keys, err = work.on(view).LeaseKeys(r.ID); err != nil {
			return nil, err
		}
	}
	if !v.hasTimer { // The map has the lease, but its timer was claimed for a record that is not in the state.
		return nil, problem.RetryLater(problem.Overloaded, "failed to write the lease revocation")
	}
	l := view.LeaseTime(r.ID)
	if r.Renew && l.Unrenewed { // The lease was granted again under the same id meanwhile.
		return nil, problem.RetryLater(problem.Overloaded, "lease renewal has not been written yet")
	}
	found.Remaining = min(v.left, remainingInAnyEpoch(l, v.clock))
	res.Leases = []kv.Lease{found}
	return res, nil
}

// leaseEvaluation is the answer to a request for leases, and what it must wait for.
type leaseEvaluation struct {
	epoch    *primaryEpoch
	hasTimer bool            // the lease that the request names has a timer
	left     time.Duration   // its remaining time, according to the timer
	clock    time.Duration   // the clock's upper bound at that moment
	seq      protocol.Seq    // must be committed
	round    *readIndexRound // nil if the primary is alone
	renewal  *write          // nil if no renewal record is needed
}

const (
	// leaseSteps is the work for a lease in each pass of a list, in the steps of a [store.Meter].
	leaseSteps = 4
	// leasesPerLock is how many timers a list reads each time that it holds the core's lock.
	leasesPerLock = 1024
)

// listLeases returns the leases of a view, with their remaining times. clock is that of the [leaseEvaluation].
//
// Reading 200,000 timers at once would keep the core's lock from heartbeats. So they are read in parts, and after the
// confirm round. A renewal that came after the evaluation is not confirmed, so it counts only from the evaluation.
func (e *primaryEpoch) listLeases(view *store.ReadView, clock time.Duration, meter *store.Meter) ([]kv.Lease, error) {
	var all []kv.Lease
	view.Leases(func(id kv.LeaseID, l store.LeaseTime) bool {
		all = append(all, kv.Lease{ID: id, TTL: l.TTL, Remaining: remainingInAnyEpoch(l, clock)})
		return meter.Pace(leaseSteps)
	})
	for part := range slices.Chunk(all, leasesPerLock) {
		if !meter.Pace(leaseSteps * int64(len(part))) {
			return nil, meter.Err()
		}
		if err := e.limitByTimers(part, clock); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// limitByTimers lowers the remaining time of each lease to that of its timer, or to 0 if it has none.
func (e *primaryEpoch) limitByTimers(leases []kv.Lease, clock time.Duration) error {
	core := e.core.lock()
	defer core.unlock()
	if e.hasEnded(core) {
		return problem.RetryLater(problem.NotPrimary, "%s was deposed while listing leases", e.opts.Name)
	}
	now := time.Now()
	for i := range leases {
		t := e.leaseClock.leases[leases[i].ID]
		t.startedAt = min(t.startedAt, clock)
		leases[i].Remaining = min(leases[i].Remaining, e.leaseClock.remaining(t, now))
	}
	return nil
}

// awaitLease waits until an evaluated request may be answered.
func (p *primary) awaitLease(ctx context.Context, v *leaseEvaluation) error {
	if v.round != nil {
		select {
		case <-v.round.done:
		case <-ctx.Done():
			return problem.RetryLater(problem.NoPrimary,
				"request canceled before %s confirmed that it is still the primary", p.opts.Name)
		}
		if v.round.err != nil {
			return v.round.err
		}
	}
	if err := awaitRenewalRecord(ctx, v.renewal); err != nil {
		return err
	}
	if !p.published.awaitSeq(ctx, v.seq, p.settings.requestTimeout()) {
		return problem.RetryLater(problem.Overloaded, "the lease depends on writes that are not committed yet")
	}
	return nil
}

// evaluateLease does the part of lease that needs the lock, and renews the lease if r says so.
func (p *primary) evaluateLease(ctx context.Context, r *kv.LeaseRequest) (v leaseEvaluation, err error) {
	core := p.lockUnquiesced(ctx)
	defer core.unlock()
	e := p.current
	if e == nil || !core.Serving() {
		return v, core.notServingError()
	}
	if !core.Primary().Alone() {
		v.round = e.joinRound(core)
	}
	c, now := &e.leaseClock, time.Now()
	v.epoch, v.clock = e, c.upperBound(now)
	if r.ID == 0 {
		return v, nil
	}
	t, ok := c.leases[r.ID]
	v.hasTimer = ok
	switch {
	case !ok:
		v.seq = c.lastEndSeq
		return v, nil
	case !r.Renew:
		v.left, v.seq = c.remaining(t, now), t.grantSeq
		return v, nil
	case t.final:
		return v, kv.NoLease(r.ID)
	}
	t.mayHoldLock = true
	c.start(r.ID, t, now)
	v.left, v.seq = t.ttl, t.grantSeq
	// If the grant is not published yet, the view cannot show whether the lease is unrenewed. So a renewal record is
	// queued, and leaseRecord leaves it out if it is not needed.
	if t.grantSeq > p.records.publishedSeq(core) || p.published.view.Load().LeaseTime(r.ID).Unrenewed {
		v.renewal = newLeaseWrite(r.ID)
		err = e.addToQueue(core, v.renewal)
	}
	return v, err
}

const (
	// revisionSampleInterval is how often the writer notes the map's revision, to know later how old the history is.
	revisionSampleInterval = 30 * time.Second
	// restoreTimeout is how long the staged keys of a restore are kept after its last step. It is long because the
	// restore of a cluster fills all other maps between two steps of the first one.
	restoreTimeout = 24 * time.Hour
	// maxTailExcess is the excess of history at a node from which a map also compacts its newest changes, in bytes. They
	// usually stay, so that watchers can keep up. But they take up to a megabyte, and a node may have many maps.
	maxTailExcess = 4 << 20
)

// revisionSample is the revision of the map at a time.
type revisionSample struct {
	at       time.Time
	revision kv.Revision
}

// housekeeping returns the internal writes that are needed now. They end expired leases and abandoned restores, and
// compact the history. Each is a transaction like those of clients. The writer calls it before each batch.
//
// On a full disk it returns none, or the writer would retry them in a busy loop. They resume when [Replica.CheckDiskSpace]
// or a client's write finds space.
func (e *primaryEpoch) housekeeping() (writes []*write) {
	if e.space.full.Load() {
		return nil
	}
	add := func(op kv.Op) {
		w := newWrite(&kv.Txn{Map: e.opts.Map, Then: []kv.Op{op}})
		w.internal = true
		writes = append(writes, w)
	}
	if e.latest.LeaseCount() > 0 {
		core := e.core.lock()
		ended := e.leaseClock.expired()
		core.unlock()
		for _, id := range ended {
			add(kv.Op{Kind: kv.OpRevoke, Lease: id})
		}
	}
	if id := abandonedRestore(e.latest, &e.mapClock); id != 0 {
		add((&kv.Restore{Step: kv.StepAbort, ID: id}).Op())
	}
	if at := e.compactionTarget(time.Now()); at > 0 {
		add(kv.Op{Kind: kv.OpCompact, At: at, Auto: true})
	}
	return writes
}

// housekeepingTimer returns a channel that wakes an idle writer for housekeeping. It is nil if the map has neither a
// history nor a restore that could grow old.
func (e *primaryEpoch) housekeepingTimer() <-chan time.Time {
	stage, _, _ := e.latest.Stage()
	if from, _ := e.latest.History(); from == e.latest.Revision() && stage.ID == 0 {
		return nil
	}
	return time.After(revisionSampleInterval)
}

// abandonedRestore returns the id of an unfinished restore that has had no step for restoreTimeout, or 0.
func abandonedRestore(m *store.Map, c *mapClock) uint64 {
	stage, _, lastStep := m.Stage()
	if stage.ID != 0 && !stage.Swapped && time.Duration(c.now()-lastStep) > restoreTimeout {
		return stage.ID
	}
	return 0
}

// compactionTarget returns the revision up to which the history is to be compacted now, or 0. The history is
// compacted if it is too old, or takes too much memory. A large compaction takes several steps.
func (e *primaryEpoch) compactionTarget(now time.Time) kv.Revision {
	from, bytes := e.latest.History()
	if n := len(e.revisionSamples); n == 0 || now.Sub(e.revisionSamples[n-1].at) >= revisionSampleInterval {
		e.revisionSamples = append(e.revisionSamples, revisionSample{now, e.latest.Revision()})
	}
	for now.Sub(e.revisionSamples[0].at) > store.HistoryRetention {
		e.compactTo, e.revisionSamples = e.revisionSamples[0].revision, e.revisionSamples[1:]
	}
	to := e.compactTo
	// The siblings' total shrinks only when a compaction is published. Until then it must not cause another one.
	publishedFrom, _ := e.published.view.Load().History()
	if ofNode, ofMap := e.published.memory.excessHistory(bytes); publishedFrom == from && ofNode > 0 {
		if ofMap > bytes/4 { // A node with less memory has joined. Compact in steps, without a pause between them.
			e.compactTo = max(e.compactTo, e.latest.RevisionToFree(ofMap))
		}
		to = max(e.compactTo, e.latest.RevisionToFree(bytes/4))
		if to <= from && ofNode > maxTailExcess {
			to = e.latest.Revision() - (e.latest.Revision()-from)/2
		}
	}
	if to <= from {
		return 0
	}
	return e.latest.NextCompaction(to)
}

// mapClock gives the times in the records of an epoch. It continues from the time of the last record with the
// monotonic clock. So the map's time never goes back, whatever the wall clocks of its primaries do. It is independent
// of the lease clock, and the writer owns it.
type mapClock struct {
	base  int64 // the map's time at since, in Unix nanoseconds; 0 if the map has none yet
	since time.Time
}

func newMapClock(base int64) mapClock { return mapClock{base: base, since: time.Now()} }

// now returns the map's time in Unix nanoseconds.
func (c *mapClock) now() int64 {
	now := time.Now()
	if c.base == 0 {
		// The wall clock is used only once, for the first time of a new map.
		c.base, c.since = now.UnixNano(), now
	}
	return c.base + int64(now.Sub(c.since))
}
