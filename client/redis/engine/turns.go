package engine

import (
	"context"
	"time"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/sys/wake"
)

// If jobs arrive singly, the proxies race for each. The one on the primary's machine would always win, and its workers would
// run all jobs while the others idle. A proxy that has won the previous job therefore gives the others a head start.
//
// If it wins anyway, nobody else is waiting, and the pause has only delayed the job. It then skips the pause for a doubling
// number of jobs.

const (
	// headStart exceeds the round trip between two machines of one site.
	headStart = 3 * time.Millisecond
	// maxSkippedPauses limits how many jobs it takes to notice another proxy's workers.
	maxSkippedPauses = 128
	// maxTurns limits the consumer groups of one stream that take turns.
	maxTurns = 64
)

// arrivals counts the jobs that a watch has seen, and remembers who won them.
type arrivals struct {
	count  int
	length int                 // of a list or a sorted set
	lastID collection.StreamID // of a stream
	turns  map[string]*turn    // by consumer group, or under "" for a list or a sorted set
}

func (a *arrivals) update(length int, lastID collection.StreamID) {
	if length > a.length || lastID.Compare(a.lastID) > 0 {
		a.count++
	}
	a.length, a.lastID = length, lastID
}

// turn records the races of a proxy for one queue. Jobs are identified by [arrivals.count].
type turn struct {
	entered, won  int // the latest such job
	skip, skipped int // how many more pauses to skip, and how many that were at first
}

// contest is a waiter's attempt to get a job that has just arrived.
type contest struct {
	*turn
	job       int
	hasPaused bool
}

// awaitTurn may pause before a woken waiter's attempt. That follows even if ctx is canceled, because the job has
// arrived in time.
func (w *Waiter) awaitTurn(ctx context.Context) {
	w.table.mu.Lock()
	for _, watch := range w.watches {
		if w.revision < watch.readyAt {
			w.enterContestLocked(watch)
		}
	}
	// With several jobs, there is one for everybody.
	pauses := len(w.contests) == 1 && w.contests[0].hasPaused
	w.table.mu.Unlock()

	if pauses {
		_ = wake.Sleep(ctx, headStart)
	}
}

func (w *Waiter) enterContestLocked(watch *keyWatch) {
	var group string
	if w.consumerGroup != nil {
		group = *w.consumerGroup
	} else if watch.kind == collection.TypeStream { // XREAD takes nothing from others.
		return
	}

	t := watch.turns[group]
	if t == nil {
		if len(watch.turns) == maxTurns {
			return
		}
		if watch.turns == nil {
			watch.turns = map[string]*turn{}
		}
		t = new(turn)
		watch.turns[group] = t
	}
	if t.entered == watch.count { // Another change has woken it, such as XACK, or the previous waiter's success.
		return
	}

	t.entered = watch.count
	hasWonPrevious := t.won > 0 && t.won == watch.count-1
	pauses := hasWonPrevious && t.skip == 0 && watch.length <= 1
	t.skip = max(0, t.skip-1)
	w.contests = append(w.contests, contest{turn: t, job: watch.count, hasPaused: pauses})
}

// finishContestsLocked records the outcome of the latest attempt.
func (w *Waiter) finishContestsLocked() {
	if len(w.contests) == 1 { // Of several, it is unknown which it has won.
		c := w.contests[0]
		switch isServed := w.isServed(); {
		case isServed && c.hasPaused:
			c.skipped = min(max(1, 2*c.skipped), maxSkippedPauses)
			c.skip = c.skipped
			c.won = c.job
		case isServed:
			c.won = c.job
		default:
			c.skip, c.skipped = 0, 0
		}
	}
	w.contests = w.contests[:0]
}
