package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"
)

const (
	leaderTimeout      = 15 * time.Second
	leaderPollInterval = 10 * time.Millisecond
)

// KillWithLeader kills a node and the leader together. The first monitor, which clients use, must not be the leader;
// see [subject.EnsureFollower].
func (s subject) KillWithLeader(ctx context.Context, node string) error {
	status, err := s.Status(ctx)
	if err != nil {
		return err
	}
	if status.Leader == "" || status.Leader == s.firstMonitor() {
		return fmt.Errorf("the leader is %q, expected a monitor other than %s", status.Leader, s.firstMonitor())
	}
	return errors.Join(s.Kill(status.Leader), s.Kill(node))
}

// RestartExited restarts every process that has exited.
func (s subject) RestartExited() error {
	var errs []error
	for _, p := range s.Processes() {
		if p.PID == 0 {
			errs = append(errs, s.Start(p.Name))
		}
	}
	return errors.Join(errs...)
}

// EnsureFollower ensures that the first monitor, which clients use, is not the leader.
func (s subject) EnsureFollower(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()
	killed := false
	for {
		status, err := s.Status(ctx)
		switch {
		case err == nil && status.Leader != "" && status.Leader != s.firstMonitor():
			if killed {
				err = s.Start(s.firstMonitor())
			}
			if err != nil {
				return err
			}
			return errors.Join(s.WaitReady(ctx), s.awaitFirstMonitor(ctx))
		case err == nil && status.Leader == s.firstMonitor() && !killed:
			if err := s.Kill(s.firstMonitor()); err != nil {
				return err
			}
			killed = true
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("no monitor other than %s became leader (%w)", s.firstMonitor(), ctx.Err())
		case <-time.After(leaderPollInterval):
		}
	}
}

// awaitFirstMonitor waits until the first monitor is ready.
func (s subject) awaitFirstMonitor(ctx context.Context) error {
	for {
		err := s.call(ctx, http.MethodGet, "/readyz", nil)
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready: %w", s.firstMonitor(), err)
		case <-time.After(leaderPollInterval):
		}
	}
}

// firstMonitor returns the name of the monitor that clients use.
func (s subject) firstMonitor() string { return s.Processes()[0].Name }
