package replica

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

const (
	// leaseStep is the most by which one confirm round moves the clock of the leases.
	leaseStep = 200 * time.Millisecond
	// leaseTick is how often a round is begun for it.
	leaseTick = 100 * time.Millisecond
	// leaseWait is the longest that a round may take to count. If writes take longer to be committed,
	// renewals cannot be answered in time either.
	leaseWait = time.Second
	// leaseScan is how often all leases are searched for those that have ended, at least. A bound
	// keeps the sums below the highest duration: the longest lease lasts nearly as long.
	leaseScan = time.Hour
	// maxEnded bounds the leases that end in one batch.
	maxEnded = 1000
)

// leaseClock tells the primary when leases end. It moves only while confirm rounds prove that this
// replica is the primary and commits what is written: time that passes otherwise does not count, since
// a holder could not have renewed its lease. Each epoch begins with the full time for all leases.
//
// The lock of the core guards the fields.
type leaseClock struct {
	now    time.Duration
	moved  time.Time    // up to which now has counted
	rounds []leaseRound // that may still count, in order
	leases map[kv.LeaseID]leaseTime
	next   time.Duration // no lease ends before
	ended  protocol.Seq  // the newest record that has ended a lease
}

// leaseRound is a confirm round that moves the clock.
type leaseRound struct {
	number  uint64
	began   time.Time    // its confirm is sent after that
	written protocol.Seq // the newest record at that time
}

type leaseTime struct {
	ttl     time.Duration
	began   time.Duration // by the clock
	granted protocol.Seq  // the record
	final   bool          // it cannot be renewed any more
	// lock: a lock can hang on it. Its holder may count on it for longer than is right.
	lock bool
}

func (t leaseTime) lasts() time.Duration { return store.Lasts(t.ttl, t.lock) }

// begin starts the full time of all leases of a map. A new primary knows neither when they were
// renewed, nor which of them are locks.
func (c *leaseClock) begin(m *store.Map, now time.Time) {
	c.leases = nil
	c.skip(now)
	c.follow(m, now)
}

// follow takes the leases of a map. Those that the clock does not know have their full time. All others
// have ended with the newest record at the latest.
func (c *leaseClock) follow(m *store.Map, now time.Time) {
	had, at := c.leases, m.Position().Seq
	c.leases, c.next, c.ended = make(map[kv.LeaseID]leaseTime, m.LeaseCount()), 0, at
	m.Leases(func(id kv.LeaseID, ttl time.Duration, final bool) bool {
		t, known := had[id]
		if !known || t.granted > at {
			t = leaseTime{ttl: ttl, began: c.present(now), granted: at, final: final, lock: true}
		}
		c.leases[id] = t
		return true
	})
}

// start starts the full time of a lease.
func (c *leaseClock) start(id kv.LeaseID, t leaseTime, now time.Time) {
	if len(c.leases) == 0 { // the clock has stood still
		c.skip(now)
		c.next = c.now + leaseScan
	}
	t.began = c.present(now)
	c.next = min(c.next, c.now+min(t.lasts(), leaseScan))
	c.leases[id] = t
}

// present returns the highest value that the clock can get for this moment. A lease that began at the
// lower value of now would end early.
func (c *leaseClock) present(now time.Time) time.Duration {
	return c.now + min(now.Sub(c.moved), time.Duration(len(c.rounds)+1)*leaseStep)
}

// skip leaves out the time up to now.
func (c *leaseClock) skip(now time.Time) { c.moved, c.rounds = now, nil }

// joined notes a confirm round that begins after now.
func (c *leaseClock) joined(r leaseRound) {
	if n := len(c.rounds); n > 0 && c.rounds[n-1].number == r.number {
		c.rounds[n-1] = r
		return
	}
	c.rounds = append(c.rounds, r)
}

// count moves the clock to the beginning of each round that is confirmed, once all that had been
// written before is committed.
func (c *leaseClock) count(confirmed uint64, commit protocol.Seq, now time.Time) {
	for len(c.rounds) > 0 {
		r := c.rounds[0]
		late := now.Sub(r.began) > leaseWait
		if !late && (r.number > confirmed || r.written > commit) {
			return
		}
		if !late {
			c.now += min(r.began.Sub(c.moved), leaseStep)
		}
		c.moved, c.rounds = r.began, c.rounds[1:]
	}
}

// isOver reports whether a lease has ended.
func (c *leaseClock) isOver(t leaseTime) bool { return c.now-t.began >= t.lasts() }

// runOut returns leases that have ended.
func (c *leaseClock) runOut() (ids []kv.LeaseID) {
	if len(c.leases) == 0 || c.now < c.next {
		return nil
	}
	c.next = c.now + leaseScan
	for id, t := range c.leases {
		if c.isOver(t) && len(ids) < maxEnded {
			ids = append(ids, id)
		}
		c.next = min(c.next, c.now+min(t.lasts()-(c.now-t.began), leaseScan))
	}
	return ids
}

// left returns for how long the holder of a lease can count on it.
func (c *leaseClock) left(t leaseTime, now time.Time) time.Duration {
	return min(t.ttl, max(0, t.ttl-(c.present(now)-t.began)))
}

// moveLeases begins a confirm round that moves the clock, if there are leases.
func (g *ownEpoch) moveLeases(core *locked) {
	now := time.Now() // a lease may have begun since the tick
	switch {
	case len(g.leases.leases) == 0:
		return
	case !core.Serving() || g.opened != nil:
		g.leases.skip(now)
		return
	}
	written := core.Last().Seq
	if g.writing != nil {
		written = g.writing.chunk.last
	}
	g.leases.joined(leaseRound{g.joinRound(core).number, now, written})
}

// countLeases moves the clock by the rounds that are complete.
func (g *ownEpoch) countLeases(core *locked, confirmed uint64) {
	c := &g.leases
	if len(c.rounds) == 0 || g.opened != nil {
		return
	}
	if c.count(confirmed, core.Commit(), time.Now()); c.now >= c.next {
		g.wake.Ring()
	}
}

// endLease takes the lease of such a write from the clock. It reports false if the lease was
// renewed meanwhile.
func (g *ownEpoch) endLease(id kv.LeaseID, at protocol.Seq) bool {
	core := g.core.lock()
	defer core.unlock()
	t, ok := g.leases.leases[id]
	if !ok || !g.leases.isOver(t) {
		return false
	}
	delete(g.leases.leases, id)
	g.leases.ended = at
	return true
}

// noteLeases has the clock follow what the record at seq has changed.
func (g *ownEpoch) noteLeases(a *store.Applied, at protocol.Seq) {
	if len(a.Granted)+len(a.Ended)+len(a.Locks) == 0 && !a.Swapped {
		return
	}
	core := g.core.lock()
	defer core.unlock()
	now := time.Now()
	if a.Swapped {
		g.leases.begin(g.newest, now)
		g.core.wake.Ring()
	}
	for _, l := range a.Granted {
		g.leases.start(l.ID, leaseTime{ttl: l.TTL, granted: at}, now)
		g.core.wake.Ring() // the control loop moves the clock
	}
	for _, id := range a.Locks {
		if t, ok := g.leases.leases[id]; ok {
			t.lock = true
			g.leases.leases[id] = t
		}
	}
	for _, id := range a.Ended {
		delete(g.leases.leases, id)
		g.leases.ended = at
	}
}

// startGranted starts the time of new leases when they are answered: their holders count from then on.
func (g *ownEpoch) startGranted(_ *locked, granted []kv.Lease) {
	now := time.Now()
	for i := range granted {
		id := granted[i].ID
		if t, ok := g.leases.leases[id]; ok {
			g.leases.start(id, t, now)
		}
	}
}

// lease answers a request for leases. It judges a renewal on the newest state, and answers when
// that is committed, and a confirm round has shown that this replica is still the primary.
func (l *primary) lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	left, seq, rd, err := l.judgeLease(ctx, r)
	if err != nil {
		return nil, err
	}
	if rd != nil {
		select {
		case <-rd.done:
		case <-ctx.Done():
			return nil, problem.RetryLater(problem.NoPrimary, "the caller went away before %s had confirmed that it is still the primary", l.opts.Name)
		}
		if rd.err != nil {
			return nil, rd.err
		}
	}
	if !l.published.awaitSeq(ctx, seq, l.settings.hold()) {
		return nil, problem.RetryLater(problem.Overloaded, "the lease depends on writes that are not committed yet")
	}
	view := l.published.view.Load()
	res := &kv.LeaseResult{Header: l.published.header(view)}
	if r.ID == 0 {
		view.Leases(func(id kv.LeaseID, ttl time.Duration, _ bool) bool {
			res.Leases = append(res.Leases, kv.Lease{ID: id, TTL: ttl, Left: left[id]})
			return true
		})
		return res, nil
	}
	found, ok := view.Lease(r.ID, r.Keys)
	if !ok {
		return nil, kv.NoLease(r.ID)
	}
	if size := keysSize(found.Keys); size > store.MaxRead {
		return nil, problem.Errorf(problem.TooLarge, "the keys of the lease take %d bytes: at most %d can be returned", size, store.MaxRead)
	}
	if found.Left, ok = left[r.ID]; !ok {
		return nil, problem.RetryLater(problem.Overloaded, "the end of the lease could not be written")
	}
	res.Leases = []kv.Lease{found}
	return res, nil
}

// judgeLease renews a lease, or reads how much time leases have left. The answer must wait for the
// record at seq, and for a confirm round, unless that is nil.
func (l *primary) judgeLease(ctx context.Context, r *kv.LeaseRequest) (left map[kv.LeaseID]time.Duration, seq protocol.Seq, rd *round, err error) {
	core := l.lockOpen(ctx)
	defer core.unlock()
	g := l.current
	if g == nil || !core.Serving() {
		return nil, 0, nil, core.notServing()
	}
	if !core.Primary().Alone() {
		rd = g.joinRound(core)
	}
	c, now := &g.leases, time.Now()
	if r.ID == 0 {
		left = make(map[kv.LeaseID]time.Duration, len(c.leases))
		for id, t := range c.leases {
			left[id] = c.left(t, now)
		}
		return left, 0, rd, nil
	}
	t, ok := c.leases[r.ID]
	if !ok {
		return nil, c.ended, rd, nil
	}
	if r.Renew && t.final {
		return nil, 0, nil, kv.NoLease(r.ID)
	}
	if r.Renew {
		t.lock = true
		c.start(r.ID, t, now)
		return map[kv.LeaseID]time.Duration{r.ID: t.ttl}, t.granted, rd, nil
	}
	return map[kv.LeaseID]time.Duration{r.ID: c.left(t, now)}, t.granted, rd, nil
}

func keysSize(keys []string) (n int) {
	for _, k := range keys {
		n += len(k) + 16
	}
	return n
}

const (
	// markEvery is how often a primary notes which revision the map has.
	markEvery = 30 * time.Second
	// keepStage is how long the keys of a restore stay after its last step. The restore of a cluster
	// fills all other maps between two steps of the first one.
	keepStage = 24 * time.Hour
)

// mark is the revision of the map at a time.
type mark struct {
	at       time.Time
	revision kv.Revision
}

// housekeeping returns what the primary writes by itself: the ends of leases and of abandoned restores, and compactions. Each is a
// transaction like those of clients. On a full disk it waits until [Replica.CheckRoom] or a client finds room:
// the writer would try again and again.
func (g *ownEpoch) housekeeping() (writes []*write) {
	if g.room.full.Load() {
		return nil
	}
	add := func(op kv.Op) {
		t := &kv.Txn{Map: g.opts.Map, Then: []kv.Op{op}}
		writes = append(writes, &write{txn: t, size: t.Size() + idCost, at: time.Now(), done: make(chan result, 1), own: true})
	}
	if g.newest.LeaseCount() > 0 {
		core := g.core.lock()
		ended := g.leases.runOut()
		core.unlock()
		for _, id := range ended {
			add(kv.Op{Kind: kv.OpRevoke, Lease: id})
		}
	}
	if id := abandoned(g.newest, &g.clock); id != 0 {
		add((&kv.Restore{Step: kv.StepAbort, ID: id}).Op())
	}
	if at := g.outdated(time.Now()); at > 0 {
		add(kv.Op{Kind: kv.OpCompact, At: at, Auto: true})
	}
	return writes
}

// aging tells the writer of a map that is idle to look at its history and its stage again, as long as there is one.
func (g *ownEpoch) aging() <-chan time.Time {
	stage, _, _ := g.newest.Stage()
	if from, _ := g.newest.History(); from == g.newest.Revision() && stage.ID == 0 {
		return nil
	}
	return time.After(markEvery)
}

// abandoned returns the id of a restore whose keys are to be discarded, or 0.
func abandoned(m *store.Map, c *clock) uint64 {
	if stage, _, used := m.Stage(); stage.ID != 0 && !stage.Swapped && time.Duration(c.mapTime()-used) > keepStage {
		return stage.ID
	}
	return 0
}

// outdated returns the revision at which the history is to begin; 0: it is fine as it is. It forgets much
// in several steps.
func (g *ownEpoch) outdated(now time.Time) kv.Revision {
	from, bytes := g.newest.History()
	if n := len(g.marks); n == 0 || now.Sub(g.marks[n-1].at) >= markEvery {
		g.marks = append(g.marks, mark{now, g.newest.Revision()})
	}
	for now.Sub(g.marks[0].at) > store.KeepHistory {
		g.forget, g.marks = g.marks[0].revision, g.marks[1:]
	}
	to := g.forget
	// The memory counts once a compaction is published. Until then, another one would be too much.
	if shown, _ := g.published.view.Load().History(); shown == from && g.opts.Siblings.tooMuchHistory(bytes) {
		to = max(to, g.newest.Excess(bytes/4))
	}
	if to <= from {
		return 0
	}
	return g.newest.Step(to)
}

// clock is the map time of an epoch: the time of the last record, plus what the
// monotonic clock has run since. It never goes back, whatever the wall clock does. The
// writer owns it.
type clock struct {
	base  int64 // Unix nanoseconds; 0: the map has no time yet
	since time.Time
}

func newClock(base int64) clock { return clock{base: base, since: time.Now()} }

// mapTime returns the map's time now, in Unix nanoseconds.
func (c *clock) mapTime() int64 {
	now := time.Now()
	if c.base == 0 {
		// The birth of the map is the one moment when a wall clock is read.
		c.base, c.since = now.UnixNano(), now
	}
	return c.base + int64(now.Sub(c.since))
}
