// Package lock implements understudy lock, which runs a command while holding a distributed lock.
//
// [Run] is the entry point. The lock itself is [understudy.Lock], and package program manages the command's processes.
//
// The package may import pkg and the CLI's other packages, except cli.
package lock

import (
	"context"
	"errors"
	"fmt"
	"time"

	"understudy.example/client/operations/program"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// Defaults and limits for [Options].
const (
	DefaultTTL = understudy.DefaultLockTTL
	MinTTL     = understudy.MinLockTTL // any shorter, and SIGKILL would not follow SIGTERM
	MaxTTL     = understudy.MaxLockTTL
	MaxHold    = understudy.MaxLockAtLeast
	MaxName    = understudy.MaxLockName
)

// killMargin is how long before lease expiry the command receives SIGKILL.
const killMargin = 2 * time.Second

// Options describes a lock and its command. The first group of fields comes from the command line; see
// client/cli/keys/lock.go. The second group is required, except for Holder.
type Options struct {
	// Name is the lock name, 1 to MaxName bytes long.
	Name string
	// TTL is the lease TTL, in whole seconds. The lock outlives a lost machine by about this long.
	TTL time.Duration
	// NoWait makes Run fail immediately if the lock is held.
	NoWait bool
	// Wait limits how long Run waits for the lock. 0 means no limit.
	Wait time.Duration
	// Skip makes Run succeed silently if the lock is held. Run then waits only if Wait is set.
	Skip bool
	// Hold is the minimum time the lock stays held after the command starts, in whole seconds. Run does not wait for it
	// to elapse.
	Hold time.Duration

	// Client is a client for the map that stores the lock.
	Client *understudy.Client
	// Holder is the value of the lock key, which other contenders print to show where the command is running. It
	// defaults to the process and host.
	Holder string
	// Start starts the command.
	Start program.Start
	// Notify prints a message for the user.
	Notify func(notice string)
}

// Validate checks the name and durations.
func (o Options) Validate() error {
	switch {
	case o.Name == "" || len(o.Name) > MaxName:
		return fmt.Errorf("lock name is %d bytes: must be 1 to %d", len(o.Name), MaxName)
	case o.TTL < MinTTL || o.TTL > MaxTTL || o.TTL%time.Second != 0:
		return fmt.Errorf("invalid --ttl %s: must be whole seconds, from %s to %s", o.TTL, MinTTL, MaxTTL)
	case o.Hold < 0 || o.Hold > MaxHold || o.Hold%time.Second != 0:
		return fmt.Errorf("invalid --hold %s: must be whole seconds, up to %s", o.Hold, MaxHold)
	}
	return nil
}

// Run acquires the lock, runs the command, releases the lock, and returns the command's exit code. ctx cancels only the
// acquisition: a command that has started keeps the lock while it cleans up.
//
// Run fails with precondition_failed if the lock is held and NoWait or Wait is set, and with no_primary if the lock or
// the queue position was lost. With Skip, a held lock is not an error and the exit code is 0.
//
// # Guarantee
//
// The command exits before the lock passes to the next contender, even if this machine is partitioned or this process
// is suspended. Let t be the time at which the last successful renewal was sent:
//
//	time          default  event
//	t + TTL/2     7.5s     The lock's context is canceled, and all the command's processes get SIGTERM.
//	t + TTL - 2s  13s      The shim (see package program) sends SIGKILL, independently of this process.
//	t + TTL       15s      The lease may expire.
//
// See [understudy.Lock] for the reasoning and the exceptions. To cover those, the command receives a fencing token,
// UNDERSTUDY_LOCK_REVISION, which increases with each holder.
func Run(ctx context.Context, o Options) (code int, err error) {
	if err := o.Validate(); err != nil {
		return 0, err
	}
	l, err := o.acquire(ctx)
	switch {
	case err != nil && ctx.Err() != nil:
		return 0, fmt.Errorf("interrupted while waiting for the lock %s", kv.Quote(o.Name))
	case o.Skip && errors.Is(err, understudy.ErrLocked):
		return 0, nil
	case err != nil:
		return 0, fmt.Errorf("the command was not started: %w", err)
	}
	defer func() {
		if err := l.Unlock(); err != nil {
			o.Notify(err.Error())
		}
	}()
	expiry, _ := l.Expiry()
	run, err := o.Start(expiry.Add(-killMargin),
		"UNDERSTUDY_LOCK_KEY="+l.Key(), "UNDERSTUDY_LOCK_REVISION="+l.Revision().String())
	if err != nil {
		return 0, err
	}
	code = supervise(l, run)
	if l.Context().Err() != nil {
		// The exit code appears only in the message, because a command that handles SIGTERM may exit 0 without
		// finishing its work. If this process was suspended, the shim may also have killed the command in the meantime.
		return 0, problem.Errorf(problem.NoPrimary,
			"the lock %s was lost; the command exited with code %d: %v",
			kv.Quote(o.Name), code, errors.Unwrap(context.Cause(l.Context())))
	}
	return code, nil
}

// acquire acquires the lock described by o.
func (o Options) acquire(ctx context.Context) (*understudy.Lock, error) {
	options := []understudy.LockOption{understudy.LockTTL(o.TTL)}
	if o.Holder != "" {
		options = append(options, understudy.LockHolder(o.Holder))
	}
	if o.Hold > 0 {
		options = append(options, understudy.LockAtLeast(o.Hold))
	}
	if o.Wait != 0 {
		options = append(options, understudy.LockWait(o.Wait))
	} else if o.NoWait || o.Skip {
		return o.Client.TryLock(ctx, o.Name, options...)
	}
	if !o.Skip {
		options = append(options, understudy.LockOnWait(func(predecessor string) {
			o.Notify(fmt.Sprintf("waiting for the lock %s: %s", kv.Quote(o.Name), predecessor))
		}))
	}
	return o.Client.Lock(ctx, o.Name, options...)
}

// supervise forwards each new deadline to the shim and terminates the command if the lock is lost. It returns the exit
// code once all processes have exited. If the lock was revoked, its expiry is in the past, so the command gets SIGKILL
// immediately; the next holder may already be running.
func supervise(l *understudy.Lock, run program.Run) int {
	for {
		lost := l.Context().Err() != nil // read first, so that the expiry below is final
		expiry, changed := l.Expiry()
		run.KillAt(expiry.Add(-killMargin))
		if lost {
			run.Terminate()
			return <-run.Done()
		}
		select {
		case code := <-run.Done():
			return code
		case <-changed:
		case <-l.Context().Done():
		}
	}
}
