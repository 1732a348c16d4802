package engine

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"understudy.example/client/redis/rounds"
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

	polls := slices.Collect(maps.Keys(e.polls.take()))
	programs := make([]*rounds.Program, len(polls))
	for i, p := range polls {
		programs[i] = &NewProgram(p.Call()).Program
	}
	client := impatient{deadline: time.Now().Add(maxPollPassTime)}

	ok = true
	for i, err := range e.rounds.ExecuteAside(ctx, id, client, programs) {
		if resp.IsOutage(err) || errors.Is(err, rounds.ErrClientLeft) { // Its next poll may be minutes away.
			e.polls.add(polls[i])
		}
		ok = ok && err == nil && !programs[i].HasFailed()
	}
	return ok
}

// impatient is the [rounds.Client] of background programs that are withdrawn at a deadline.
type impatient struct {
	detached
	deadline time.Time
}

func (c impatient) IsWanted(time.Time) bool { return time.Now().Before(c.deadline) }
