package consensus

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/protocol/registry"
)

// Apply applies c and returns the state right after it. It sets a zero c.At to the current
// time, and waits at most [ApplyTimeout].
//
// After a command of a failover, the state may also have later ones of these: see [registry.FirstBatch].
//
// If the registry refused the command, the error says why in a [problem.Error]. Otherwise the error
// wraps [ErrNotLeader], [ErrClosed] or [ErrOutcomeUnknown].
// After a timeout the outcome is unknown too.
func (r *Store) Apply(ctx context.Context, c registry.Command) (registry.Registry, error) {
	if c.At.IsZero() {
		c.At = time.Now()
	}
	data, err := encodeCommand(c)
	if err != nil {
		return r.State(), fmt.Errorf("apply command: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	var answer any
	err = r.await(ctx, func(timeout time.Duration) raft.Future {
		return r.raft.Apply(data, timeout)
	}, func(f raft.Future) {
		answer = f.(raft.ApplyFuture).Response()
	})
	if err != nil {
		return r.State(), fmt.Errorf("apply command: %w", err)
	}
	out := answer.(outcome)
	switch {
	case out.err != nil:
		return out.state, fmt.Errorf("apply command: %w", out.err)
	case out.refusal != nil:
		return out.state, out.refusal
	}
	return out.state, nil
}

// await calls Raft and waits for its answer until ctx ends. use is called with the answered
// future before await returns, but not after an error.
func (r *Store) await(ctx context.Context, ask func(time.Duration) raft.Future, use func(raft.Future)) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if !r.begin() {
		return ErrClosed
	}
	timeout := ApplyTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = max(time.Until(deadline), time.Nanosecond) // 0 would wait forever
	}
	type answered struct {
		future raft.Future
		err    error
	}
	done := make(chan answered, 1)
	go func() {
		defer r.pending.Done()
		f := ask(timeout)
		done <- answered{f, f.Error()}
	}()
	select {
	case a := <-done:
		if a.err != nil {
			return translate(a.err)
		}
		use(a.future)
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: %w", ErrOutcomeUnknown, ctx.Err())
	}
}

// begin counts a pending request. It returns false if the registry is closed.
func (r *Store) begin() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return false
	}
	r.pending.Add(1)
	return true
}

// translate maps Raft's errors to those of this package.
func translate(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return ErrNotLeader
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return fmt.Errorf("%w: it took no command in time", ErrNotLeader)
	case errors.Is(err, raft.ErrRaftShutdown):
		return ErrClosed
	}
	// The leadership was lost, or the disk failed, while the command was pending.
	return fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
}
