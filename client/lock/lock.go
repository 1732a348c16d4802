// Package lock runs a program while it holds a lock in a map: client -lock.
//
// The lock is the queue that etcd's clients and package etcdapi use. Each contender has a lease, and the
// key NAME/LEASE with the lease in hex. The key that was created first has the lock.
//
// The lease lasts at least its time from the moment at which its last successful renewal was sent. An
// answer can be late by any time, so nothing counts from an answer.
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

// Limits of the options.
const (
	DefaultTTL = 15 * time.Second
	MinTTL     = 5 * time.Second // with less, SIGKILL would not come after SIGTERM
	MaxTTL     = time.Hour
	MaxHold    = 31 * 24 * time.Hour
	MaxName    = kv.MaxKey - len("/7fffffffffffffff"+holdSuffix) // bytes
)

const (
	// renewals is how often the lease is renewed within its time, at least.
	renewals = 10
	// killMargin is how long before the end of the lease the program gets SIGKILL.
	killMargin = 2 * time.Second
	// leaveTimeout bounds the release of the lock. After that it ends with its lease.
	leaveTimeout = 2 * time.Second
)

// Options describe a lock and its program.
type Options struct {
	Name   string
	TTL    time.Duration // of the lease, in whole seconds
	NoWait bool          // give up if the lock is taken
	// Hold is how long the lock stays taken at least, from the start of the program, in whole seconds.
	Hold time.Duration

	Service kv.Service // it must wait for a primary, as the library's does
	Map     protocol.MapID
	Dropped func(protocol.MapID) bool // asked after an error of the service
	Holder  string                    // the value of the key: it tells people where the program runs
	Start   program.Start
	Say     func(notice string)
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

// Run waits for the lock, runs the program, and returns its exit code after it has released the lock.
// ctx ends only the wait: a program that has started keeps the lock while it cleans up.
//
// The error has the code precondition_failed if the lock is taken and NoWait is set. It has the code
// no_primary if the lock, or the place in its queue, was lost.
func Run(ctx context.Context, o Options) (code int, err error) {
	if err := o.Validate(); err != nil {
		return 0, err
	}
	c := &claim{Options: o}
	defer c.leave(ctx)
	if err := c.acquire(ctx); ctx.Err() != nil {
		return 0, fmt.Errorf("interrupted while waiting for the lock %s", kv.Quote(o.Name))
	} else if err != nil {
		return 0, err
	}
	run, err := o.Start(c.killAt(), "UNDERSTUDY_LOCK_KEY="+c.key, "UNDERSTUDY_LOCK_REVISION="+c.created.String())
	if err != nil {
		return 0, err
	}
	return c.guard(context.WithoutCancel(ctx), run)
}

// interval is the time between two renewals. It does not grow with a long lease: a holder notices only
// at a renewal that its key was deleted, and the next holder runs by then.
func (c *claim) interval() time.Duration { return min(c.TTL, DefaultTTL) / renewals }

func (c *claim) terminateAt() time.Time { return c.renewed.Add(c.TTL / 2) }
func (c *claim) killAt() time.Time      { return c.renewed.Add(c.TTL - killMargin) }

// renewal is the outcome of one attempt.
type renewal struct {
	sent time.Time
	err  error
}

// guard keeps the lock until the program has ended, or ends the program before the lock.
func (c *claim) guard(ctx context.Context, run program.Run) (int, error) {
	ctx, cancel := context.WithCancel(ctx)
	var renewing sync.WaitGroup
	defer renewing.Wait()
	defer cancel()
	outcomes, first := make(chan renewal), c.renewed
	renewing.Go(func() { c.keepRenewing(ctx, first, outcomes) })
	why := errors.New("no answer came")
	for time.Now().Before(c.terminateAt()) {
		select {
		case code := <-run.Done():
			if time.Now().Before(c.terminateAt()) {
				return code, nil
			}
			return 0, c.lost(code, errors.New("this process did not run for a while"))
		case <-time.After(time.Until(c.terminateAt())):
		case r := <-outcomes:
			switch {
			case r.err == nil:
				c.renewed = r.sent
				run.KillAt(c.killAt())
			case errors.Is(r.err, errGone): // the next holder may have started
				run.KillAt(time.Now())
				return 0, c.lost(<-run.Done(), r.err)
			default:
				why = r.err
			}
		}
	}
	run.Terminate()
	return 0, c.lost(<-run.Done(), fmt.Errorf("it was not renewed for %s: %w", c.TTL/2, why))
}

// keepRenewing has its own goroutine, so that a request that hangs does not delay SIGTERM.
func (c *claim) keepRenewing(ctx context.Context, sent time.Time, outcomes chan<- renewal) {
	for wake.Sleep(ctx, time.Until(sent.Add(c.interval()))) == nil {
		sent = time.Now()
		r := renewal{sent, c.renew(ctx)}
		select {
		case outcomes <- r:
		case <-ctx.Done():
		}
	}
}

// lost hides the program's exit code: one that obeys SIGTERM may return 0 without having done its work.
func (c *claim) lost(code int, why error) error {
	return problem.Errorf(problem.NoPrimary, "the lock %s was lost, and the command has ended with exit code %d: %v", kv.Quote(c.Name), code, why)
}
