package replica

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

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

// Lease implements [kv.Service]. Only the primary answers.
func (r *Replica) Lease(ctx context.Context, q *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := q.Check(); err != nil {
		return nil, err
	}
	return r.primary.lease(ctx, q)
}
