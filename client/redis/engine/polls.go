package engine

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/wake"
)

// Applications discard the backlog of a consumer that XINFO shows as idle, so a poll that finds nothing must update the
// consumer too. If the poll wrote that itself, it would fail or stall whenever the map cannot be written, and so would
// any poll that shared a committer with the write. A poll is therefore only noted, and a background task records it in
// rounds of its own.

const (
	// maxNotedPolls limits the consumers that wait for an update. Any other is noted at its next poll.
	maxNotedPolls = 4096

	// A pass collects polls for pollGatherTime, so that they share a commit. It starts no round after maxPollPassTime,
	// and is followed by pollFailurePause unless it has recorded them all.
	pollGatherTime   = 100 * time.Millisecond
	maxPollPassTime  = 5 * time.Second
	pollFailurePause = 5 * time.Second
)

// pollSet holds the polls that have yet to be recorded. It is safe for concurrent use.
type pollSet struct {
	added wake.Notifier

	mu    sync.Mutex // guards polls
	polls map[executor.Poll]bool
}

func (s *pollSet) add(polls ...executor.Poll) {
	for _, p := range polls {
		s.mu.Lock()
		if len(s.polls) < maxNotedPolls {
			s.polls[p] = true
			s.added.Notify()
		}
		s.mu.Unlock()
	}
}

func (s *pollSet) take() map[executor.Poll]bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	polls := s.polls
	s.polls = map[executor.Poll]bool{}
	return polls
}

// RecordPolls updates the consumers of [executor.Call.NotePoll] until ctx is done. It reports no errors, because a consumer
// that it could not update is noted again at its next poll.
func (e *Engine) RecordPolls(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.polls.added:
		}

		if wake.Sleep(ctx, pollGatherTime) == nil && !e.recordNotedPolls(ctx) {
			_ = wake.Sleep(ctx, pollFailurePause)
		}
	}
}

// recordNotedPolls makes one pass, and reports whether it has succeeded.
func (e *Engine) recordNotedPolls(ctx context.Context) (ok bool) {
	id, err := e.options.FindMap(ctx)
	if err != nil {
		e.polls.added.Notify()
		return false
	}

	client := impatient{deadline: time.Now().Add(maxPollPassTime)}
	polls := map[*batch]executor.Poll{}
	for p := range e.polls.take() {
		b := &batch{ctx: ctx, client: client, programs: []*Program{NewProgram(p.Call())}, done: make(chan struct{})}

		// The first conflict is often with another proxy's update of the same consumer, which leaves nothing to do.
		// A reservation and its release would then triple the commits.
		b.retry.DeferReservations()
		polls[b] = p
	}
	e.runRounds(ctx, id, slices.Collect(maps.Keys(polls)))

	ok = true
	for b, p := range polls {
		if resp.IsOutage(b.err) || errors.Is(b.err, ErrClientLeft) { // Its next poll may be minutes away.
			e.polls.add(p)
		}
		ok = ok && b.err == nil && !b.programs[0].hasFailed
	}
	return ok
}

// runRounds executes batches on the caller's goroutine until they or ctx are done. Unlike a committer, it never takes
// the write lock.
func (e *Engine) runRounds(ctx context.Context, id kv.MapID, batches []*batch) {
	for len(batches) > 0 && ctx.Err() == nil {
		chosen, others, reads := chooseBatches(batches, true)
		r := newRound(ctx, e, id, chosen)
		r.run(reads)

		batches = dropFinished(append(others, chosen...))
		if len(r.blocked) > 0 {
			_ = wake.Sleep(ctx, lockPollInterval)
		}
	}
}

// impatient is the [Client] of background programs that are withdrawn at a deadline.
type impatient struct {
	detached
	deadline time.Time
}

func (c impatient) IsWanted(time.Time) bool { return time.Now().Before(c.deadline) }
