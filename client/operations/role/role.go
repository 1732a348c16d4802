// Package role implements understudy node on-role, which runs a command whenever a node's role changes.
//
// Start with [Run], which runs the command. watcher.go determines the node's role.
//
// The package may import pkg and the CLI's other packages, except cli.
package role

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/client/operations/program"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

const (
	// DefaultTimeout is the default timeout for one run of the command.
	DefaultTimeout = time.Minute
	// staleRunTimeout is how long a run may continue after the role changes again.
	staleRunTimeout = 5 * time.Second
	// The backoff after a failed run doubles from initialRetryDelay up to maxRetryDelay.
	initialRetryDelay = time.Second
	maxRetryDelay     = 30 * time.Second
)

// Options describes a node and its command. All fields but Address are required.
type Options struct {
	// Node is the name of the node to watch.
	Node string
	// Address is the node's host:port. If empty, it is looked up from the monitors.
	Address string
	// Map is the map in which the role is watched.
	Map string
	// Monitors lists the host:port of at least one monitor.
	Monitors []string
	// Timeout bounds one run of the command, after which its processes get SIGTERM.
	Timeout time.Duration

	// HTTP is the client for requests to the node and the monitors.
	HTTP *http.Client
	// Start starts the command.
	Start program.Start
	// Notify prints a message for the user. It must be safe for concurrent use.
	Notify func(notice string)
}

// roleInEpoch identifies what the command is run for. A new epoch counts as a role change, because the primary may have
// moved away and back unobserved, and the command on another machine may have undone this one's work.
type roleInEpoch struct {
	role  protocol.Role
	epoch protocol.Epoch // 0 for RoleNone, or if the node rejects the user's credentials
}

// state is an immutable role, together with the strings passed to the command. Every role change allocates a new state,
// so comparing pointers detects a change even if the role has since changed back.
type state struct {
	roleInEpoch
	event  string // "start" or "role-change"; Run may substitute "epoch-change"
	detail string // human-readable description
}

// latestState passes the role from the watcher goroutine to the one that runs the command. The watcher stores a state
// and then notifies changed.
type latestState struct {
	atomic.Pointer[state]
	changed wake.Notifier
}

// Run runs the command for the current role and after each change, until ctx is done. It fails only before the first
// run, if the node or map does not exist or the user is rejected.
//
// The goal is for the machine to converge on the node's current role:
//
//   - Runs are serialized, and each is for the latest role. Intermediate roles are skipped, because queueing them would
//     start services for roles that ended long ago.
//   - The same role in a new epoch triggers another run; see [roleInEpoch].
//   - A run that fails or times out is retried with backoff until it succeeds or the role changes.
//   - A failed run may have been partially applied, so the next role is run even if it equals the last successful one.
//   - A run for an outdated role gets a few more seconds, since killing it immediately could leave a service half
//     started.
//
// There are two goroutines and no locks. The [watcher] polls the node, even during a run, and publishes changes to a
// [latestState]. The caller's goroutine runs the command.
//
// Run does not provide mutual exclusion. The old primary's machine takes a few seconds to notice a change and run its
// command, and the new primary's may be faster. Use package lock for programs that must never run concurrently.
func Run(ctx context.Context, o Options) error {
	w := &watcher{Options: o, address: o.Address, latest: &latestState{changed: wake.NewNotifier()}}
	if err := w.checkNames(ctx); err != nil {
		return err
	}

	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { w.watch(ctx) })

	var applied roleInEpoch // role of the last run; zero if it failed or there was none
	var retry <-chan time.Time
	retryDelay := initialRetryDelay
	for {
		select {
		case <-w.latest.changed:
			retryDelay = initialRetryDelay
		case <-retry:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return nil
		}

		s := w.latest.Load()
		if s.roleInEpoch == applied {
			continue
		}

		// The watcher cannot decide this, because the run for its previous role may have been skipped or failed.
		event := s.event
		if s.role == applied.role {
			event = "epoch-change"
		}

		err := o.runCommand(ctx, s, event, w.latest)
		applied = roleInEpoch{}
		retry = nil
		switch {
		case err == nil:
			applied = s.roleInEpoch
			o.Notify(fmt.Sprintf("command for role %s succeeded", s.role))
		case ctx.Err() != nil || w.latest.Load() != s:
			// The process is exiting or a newer role is pending, so do not retry.
			o.Notify(fmt.Sprintf("command for role %s failed: %v", s.role, err))
		default:
			o.Notify(fmt.Sprintf("command for role %s failed: %v; retrying in %s", s.role, err, retryDelay))
			retry = time.After(retryDelay)
			retryDelay = min(2*retryDelay, maxRetryDelay)
		}

		// runCommand may have consumed the change notification, so resend it for the select above.
		if w.latest.Load() != s {
			w.latest.changed.Notify()
		}
	}
}

// runCommand runs the command once for s and waits for it to exit. The command is terminated on timeout, when ctx is
// done, or staleRunTimeout after a newer state appears in latest.
func (o Options) runCommand(ctx context.Context, s *state, event string, latest *latestState) error {
	deadline := time.Now().Add(o.Timeout)
	reason := fmt.Sprintf("it ran longer than %s (--timeout)", o.Timeout)
	run, err := o.Start(deadline.Add(program.GracePeriod),
		"UNDERSTUDY_ROLE="+string(s.role),
		fmt.Sprintf("UNDERSTUDY_EPOCH=%d", s.epoch),
		"UNDERSTUDY_EVENT="+event,
		"UNDERSTUDY_MAP="+o.Map,
		"UNDERSTUDY_NODE="+o.Node,
		"UNDERSTUDY_DETAIL="+s.detail,
	)
	if err != nil {
		return err
	}
	for time.Now().Before(deadline) {
		select {
		case code := <-run.Done():
			if code != 0 {
				return fmt.Errorf("exit code %d", code)
			}
			return nil
		case <-time.After(time.Until(deadline)):
		case <-ctx.Done():
			deadline, reason = time.Now(), "this process is exiting"
		case <-latest.changed:
			if staleDeadline := time.Now().Add(staleRunTimeout); latest.Load() != s && staleDeadline.Before(deadline) {
				deadline, reason = staleDeadline, fmt.Sprintf("the role or the epoch changed %s ago", staleRunTimeout)
			}
		}
	}
	run.Terminate()
	run.KillAt(time.Now().Add(program.GracePeriod))
	<-run.Done()
	return fmt.Errorf("terminated because %s", reason)
}
