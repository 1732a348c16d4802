package replica

import (
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
)

// round is what waits for one confirm round: a confirm that every standby in the view is to
// answer, sent after everything here had arrived.
type round struct {
	number  uint64
	since   time.Time
	done    chan struct{}
	err     error    // why it will never be confirmed; set before done is closed
	batches []*batch // committed answers that change nothing
	shared  bool     // several requests wait for it
}

// joinRound returns a round whose confirm is sent after this call. This replica must serve.
func (g *ownEpoch) joinRound(core *locked) *round {
	rd, begun := g.enterRound(core)
	if begun {
		g.streams.ring(core)
	}
	return rd
}

// enterRound is joinRound, but leaves it to the caller to have the confirm sent if the round has just begun.
func (g *ownEpoch) enterRound(core *locked) (_ *round, begun bool) {
	now, before := time.Now(), core.Primary().ConfirmNumber()
	if core.Primary().Rouse(now) {
		g.core.wake.Ring()
	}
	n := core.Primary().JoinRound(now)
	begun = core.Primary().ConfirmNumber() > before
	if k := len(g.rounds); k > 0 && g.rounds[k-1].number == n {
		g.rounds[k-1].shared = true
		return g.rounds[k-1], begun
	}
	rd := &round{number: n, since: now, done: make(chan struct{})}
	g.rounds = append(g.rounds, rd)
	return rd, begun
}

// checkRound ends the rounds that the whole view has answered. It is called whenever an answer came or
// the view changed.
func (l *primary) checkRound(core *locked) {
	before := core.Primary().ConfirmNumber()
	confirmed := core.Primary().EndRound(time.Now())
	if core.Primary().ConfirmNumber() > before {
		l.streams.ring(core)
	}
	if g := l.current; g != nil && core.Serving() {
		for len(g.rounds) > 0 && g.rounds[0].number <= confirmed {
			g.endRound(core, g.rounds[0])
			g.rounds = g.rounds[1:]
		}
		g.countLeases(core, confirmed)
	}
	l.alone.Store(core.Primary().Alone())
}

func (g *ownEpoch) endRound(core *locked, rd *round) {
	for _, b := range rd.batches {
		g.tell(core, b)
	}
	g.crowded = rd.shared
	close(rd.done)
}

// failRounds ends all rounds: the epoch is over, and none will be confirmed.
func (g *ownEpoch) failRounds(_ *locked) {
	for _, rd := range g.rounds {
		rd.fail(problem.RetryLater(problem.NotPrimary, "%s was deposed before the answer was confirmed", g.opts.Name))
	}
	g.rounds = nil
}

// expireRounds ends the rounds that have lasted for longer than hold.
func (g *ownEpoch) expireRounds(_ *locked, now time.Time, hold time.Duration) {
	for len(g.rounds) > 0 && now.Sub(g.rounds[0].since) >= hold {
		g.rounds[0].fail(problem.RetryLater(problem.NoPrimary, "%s could not confirm within %s that it is still the primary", g.opts.Name, hold))
		g.rounds = g.rounds[1:]
	}
}

// fail answers everything that waits for the round.
func (rd *round) fail(err error) {
	for _, b := range rd.batches {
		b.fail(err)
	}
	rd.err = err
	close(rd.done)
}

// read returns the applied state as soon as every standby in the view has confirmed, after
// this call began, that it still follows this primary.
func (l *primary) read(ctx context.Context) (*store.View, error) {
	if l.alone.Load() {
		// In this order: a state taken before could be of an earlier epoch, and the
		// one taken now is not older than what was applied while alone.
		return l.published.view.Load(), nil
	}
	core := l.lockOpen(ctx)
	if l.current == nil || !core.Serving() {
		err := core.notServing()
		core.unlock()
		return nil, err
	}
	view := l.published.view.Load()
	if core.Primary().Alone() {
		core.unlock()
		return view, nil
	}
	rd, begun := l.current.enterRound(core)
	lone := begun && !l.current.crowded
	if begun && !lone {
		l.streams.ring(core) // the senders let other reads go first
	}
	core.unlock()
	if lone {
		l.streams.push()
	}
	<-rd.done // after the hold at the latest: to watch for the end of the caller costs more
	return view, rd.err
}
