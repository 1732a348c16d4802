// Package lock runs a command while it holds a lock in a map. It implements client -lock.
//
// [Run] is the entry point, and [Options] has the options of -lock. Read lock.go first: it states the guarantee and
// its timing. queue.go waits for the lock. Package program starts and ends the command's processes.
package lock

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"understudy.example/client/program"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

// These are the default and the limits of [Options].
const (
	DefaultTTL = 15 * time.Second
	MinTTL     = 5 * time.Second // With less, SIGKILL would not come after SIGTERM.
	MaxTTL     = time.Hour
	MaxHold    = 31 * 24 * time.Hour
	MaxName    = kv.MaxKey - len("/7fffffffffffffff"+holdSuffix) // in bytes; the rest of a key must fit
)

const (
	// renewalsPerTTL is the least number of renewals within the time of the lease.
	renewalsPerTTL = 10
	// killMargin is how long before the end of the lease the command gets SIGKILL.
	killMargin = 2 * time.Second
	// releaseTimeout bounds the release of the lock. If the release fails, the lock ends with its lease.
	releaseTimeout = 2 * time.Second
)

// Options describes a lock and its command. The first group of fields comes from the command line: see
// client/flags.go. All fields of the second group are required.
type Options struct {
	// Name is the name of the lock, with 1 to MaxName bytes.
	Name string
	// TTL is the time of the lease, in whole seconds. The lock outlasts a lost machine by about that long.
	TTL time.Duration
	// NoWait makes Run give up if the lock is taken.
	NoWait bool
	// Hold keeps the lock taken for at least this long after the start of the command, in whole seconds. Run does not
	// wait for that time to pass.
	Hold time.Duration

	// Service reaches the map. Its requests must wait for a primary during a failover, as those of the library do.
	Service kv.Service
	Map     protocol.MapID
	// Dropped reports whether the map was dropped. The errors of Service do not tell that from an outage.
	Dropped func(protocol.MapID) bool
	// Holder is the value of the lock's key. Other contenders print it, to show where the command runs.
	Holder string
	// Start starts the command.
	Start program.Start
	// Notify prints a message for the user.
	Notify func(notice string)
}

// Validate checks the name and the times.
func (o Options) Validate() error {
	switch {
	case o.Name == "" || len(o.Name) > MaxName:
		return fmt.Errorf("the name has %d bytes: a lock's name has 1 to %d", len(o.Name), MaxName)
	case o.TTL < MinTTL || o.TTL > MaxTTL || o.TTL%time.Second != 0:
		return fmt.Errorf("-ttl %s is not possible: it is whole seconds, from %s to %s", o.TTL, MinTTL, MaxTTL)
	case o.Hold < 0 || o.Hold > MaxHold || o.Hold%time.Second != 0:
		return fmt.Errorf("-hold %s is not possible: it is whole seconds, up to %s", o.Hold, MaxHold)
	}
	return nil
}

// Run waits for the lock, runs the command, releases the lock, and returns the command's exit code. ctx ends only the
// wait: a command that has started keeps the lock while it cleans up.
//
// The error has the code precondition_failed if the lock is taken and NoWait is set. It has the code no_primary if
// the lock, or the position in its queue, was lost.
//
// # The guarantee
//
// The command has ended before the lock passes to the next contender, even if this machine is cut off from the
// cluster or this process is stopped. It would not do to end the command when a renewal is refused, because a machine
// that is cut off gets no refusal. So the holder counts time itself.
//
// Let t be the moment at which the last successful renewal was sent. The primary received it later, so the lease
// lasts at least until t + TTL. Nothing counts from the arrival of an answer, which can be late by any time.
//
//	time          default   what happens
//	t + TTL/10    1.5 s     The next renewal is sent, at most 1.5 s after t.
//	t + TTL/2     7.5 s     All processes of the command get SIGTERM.
//	t + TTL - 2s  13 s      The keeper of package program sends SIGKILL, without help from this process.
//	t + TTL       15 s      The lease may end. The primary adds a margin: see section 4 of pkg/kv/DESIGN.md.
//
// There are two exceptions. If the key is deleted, the next holder starts at once, and this one notices only at its
// next renewal. And a machine that was frozen as a whole runs on for a moment when it wakes. For these cases the
// command gets a fencing token, UNDERSTUDY_LOCK_REVISION, which is higher for each holder.
func Run(ctx context.Context, o Options) (code int, err error) {
	if err := o.Validate(); err != nil {
		return 0, err
	}
	c := &contender{Options: o}
	defer c.release(ctx)
	err = c.acquire(ctx)
	if ctx.Err() != nil {
		return 0, fmt.Errorf("interrupted while waiting for the lock %s", kv.Quote(o.Name))
	}
	if err != nil {
		return 0, err
	}
	run, err := o.Start(c.killAt(), "UNDERSTUDY_LOCK_KEY="+c.key, "UNDERSTUDY_LOCK_REVISION="+c.created.String())
	if err != nil {
		return 0, err
	}
	return c.supervise(context.WithoutCancel(ctx), run)
}

// renewInterval returns the time between two renewals. It does not grow with a long lease. A holder notices only at a
// renewal that its key was deleted, and the next holder is already running by then.
func (c *contender) renewInterval() time.Duration { return min(c.TTL, DefaultTTL) / renewalsPerTTL }

// terminateAt returns when the command gets SIGTERM, unless the lease is renewed before.
func (c *contender) terminateAt() time.Time { return c.renewalSent.Add(c.TTL / 2) }

// killAt returns when the command gets SIGKILL, unless the lease is renewed before.
func (c *contender) killAt() time.Time { return c.renewalSent.Add(c.TTL - killMargin) }

// renewal is the outcome of one attempt to renew the lease.
type renewal struct {
	sent time.Time
	err  error
}

// supervise keeps the lock until the command has ended, and returns its exit code. If the lock cannot be kept, it
// ends the command first and returns an error.
//
// This goroutine keeps the time, and is the only one that uses renewalSent. It sends no request to the cluster,
// because one that hangs would delay SIGTERM. [contender.keepRenewing] sends them, and reports each outcome.
func (c *contender) supervise(ctx context.Context, run program.Run) (int, error) {
	ctx, cancel := context.WithCancel(ctx)
	var renewing sync.WaitGroup
	defer renewing.Wait()
	defer cancel()
	outcomes := make(chan renewal)
	lastSent := c.renewalSent
	renewing.Go(func() { c.keepRenewing(ctx, lastSent, outcomes) })
	lastErr := errors.New("no answer came")
	for time.Now().Before(c.terminateAt()) {
		select {
		case code := <-run.Done():
			if time.Now().Before(c.terminateAt()) {
				return code, nil
			}
			// This process was stopped past the time for SIGTERM, so the keeper may have killed the command.
			return 0, c.lostError(code, errors.New("this process did not run for a while"))
		case <-time.After(time.Until(c.terminateAt())):
		case r := <-outcomes:
			switch {
			case r.err == nil:
				c.renewalSent = r.sent
				run.KillAt(c.killAt())
			case errors.Is(r.err, errGone): // The next holder may be running, so there is no time to clean up.
				run.KillAt(time.Now())
				return 0, c.lostError(<-run.Done(), r.err)
			default:
				lastErr = r.err
			}
		}
	}
	run.Terminate()
	return 0, c.lostError(<-run.Done(), fmt.Errorf("it was not renewed for %s: %w", c.TTL/2, lastErr))
}

// keepRenewing renews the lease at each interval, one request at a time, until ctx ends. sent is when the previous
// renewal was sent.
func (c *contender) keepRenewing(ctx context.Context, sent time.Time, outcomes chan<- renewal) {
	for wake.Sleep(ctx, time.Until(sent.Add(c.renewInterval()))) == nil {
		sent = time.Now()
		r := renewal{sent, c.renew(ctx)}
		select {
		case outcomes <- r:
		case <-ctx.Done():
		}
	}
}

// lostError returns the error for a lock that was lost while the command ran. The command's exit code appears only in
// the text, because a command that obeys SIGTERM may exit with 0 without having done its work.
func (c *contender) lostError(code int, cause error) error {
	return problem.Errorf(problem.NoPrimary, "the lock %s was lost, and the command has ended with exit code %d: %v",
		kv.Quote(c.Name), code, cause)
}
