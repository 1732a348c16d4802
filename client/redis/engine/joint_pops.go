package engine

import (
	"context"
	"slices"
	"time"

	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/transport/routing"
)

// If each waiter popped for itself, a push that wakes 1,000 of them would take 1,000 commits in a row. They cannot simply
// wake together, because their requests could overtake each other. The oldest therefore borrows the programs of the next
// ones, and makes one offer of them all, which the primary runs in order.
//
// That offer is only a shortcut. It is made once, and is withdrawn in an outage, because only a connection's own
// goroutine can tell whether its client is still there. A program that has not run keeps its place. Each connection delivers
// its own reply, and puts the element back if its client has left.

// maxJointPops limits the programs of that offer. If the elements are large, the primary runs only the first few.
const maxJointPops = 64

// OfferJointly tries to execute the program together with those of the next waiters, and reports whether it has run. If
// not, the caller must execute it. It may be called after [Waiter.Wait] has returned true.
func (w *Waiter) OfferJointly(ctx context.Context) (hasRun bool) {
	c := w.conn
	if !c.engine.MakesOffers() {
		return false
	}

	borrowed := w.borrowNext()
	if len(borrowed) == 0 {
		return false
	}
	defer w.table.giveBack(borrowed)

	programs, conns := []*Program{w.program}, []*Conn{c}
	for _, b := range borrowed {
		programs = append(programs, b.program)
		conns = append(conns, b.conn)
	}

	client := hurried{since: time.Now()}
	id, err := c.FindMap(ctx)
	if err != nil || time.Since(client.since) >= routing.StallTime {
		return false
	}
	f, t := c.newFlight(id, c.engine.offerable(programs), false)
	if f == nil {
		return false
	}

	f.conns = conns
	c.engine.launch(routing.WithWantedFunc(ctx, client.IsWanted), client, f, t)()
	_, _ = c.settle(f) // An outage recurs when the caller executes its program.
	return TakeFinished(programs) > 0
}

// borrowedWaiter is a waiter, and what was received from its idle channel.
type borrowedWaiter struct {
	*Waiter
	ctx context.Context
}

// borrowNext takes the waiters that directly follow w, as far as there are elements for them and they fit in an offer. None
// may overtake an older waiter for any of its keys, because its command takes from the first key that has an element.
func (w *Waiter) borrowNext() (borrowed []borrowedWaiter) {
	w.table.mu.Lock()
	defer w.table.mu.Unlock()

	i := slices.IndexFunc(w.watches, func(k *keyWatch) bool { return k.unclaimed > 1 && len(k.waiters) > 1 })
	if i < 0 {
		return nil
	}
	watch := w.watches[i]

	joined := map[*Waiter]bool{w: true}
	if !w.followsOnly(joined) {
		return nil
	}

	size := w.program.encodable().Size()
	for _, next := range watch.waiters[1:min(len(watch.waiters), watch.unclaimed, maxJointPops)] {
		if !next.followsOnly(joined) {
			break
		}
		ctx := next.tryBorrow()
		if ctx == nil {
			break
		}

		size += next.program.encodable().Size()
		if size > offer.MaxBytes || ctx.Err() != nil || !next.program.IsBlocked() {
			next.idle <- ctx
			break
		}
		borrowed = append(borrowed, borrowedWaiter{next, ctx})
		joined[next] = true
	}

	watch.unclaimed -= 1 + len(borrowed)
	return borrowed
}

// followsOnly reports whether each of w's keys has no waiter directly before w, or one of others.
func (w *Waiter) followsOnly(others map[*Waiter]bool) bool {
	for _, watch := range w.watches {
		if i := slices.Index(watch.waiters, w); i > 0 && !others[watch.waiters[i-1]] {
			return false
		}
	}
	return true
}

// tryBorrow receives from w.idle, or returns nil if w is not waiting.
func (w *Waiter) tryBorrow() context.Context {
	select {
	case ctx := <-w.idle:
		return ctx
	default:
		return nil
	}
}

// giveBack returns the borrowed waiters to their connections, and wakes those that have their reply.
func (t *waiterTable) giveBack(borrowed []borrowedWaiter) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, b := range borrowed {
		if b.program.IsBlocked() {
			b.revision = b.program.Wait.Revision
		} else {
			b.ready.Notify()
		}
		b.idle <- b.ctx
	}
}
