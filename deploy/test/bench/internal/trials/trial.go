package trials

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

const (
	pollInterval = 5 * time.Millisecond
	// verifyTimeout bounds reading back and deleting a trial's keys.
	verifyTimeout = 30 * time.Second
)

// trial holds the state of one fault injection.
type trial struct {
	Trial
	opts    Options
	prefix  string
	workers []*worker
	writers []writer
	readers []*reader

	injectedAt time.Time
	revertedAt time.Time // when the fault was reverted
}

// writer is a worker that owns a set of keys.
type writer interface {
	client
	// sample returns a key and the bounds on the value that a read may return. upper must be called after the read.
	// -1 means that the key is absent.
	sample() (key string, lower int, upper func() int)
	// expect calls found for each key that must exist after the trial.
	expect(found func(key string, value int, etag string))
}

// client performs operations sequentially.
type client interface {
	step(ctx context.Context) error
}

func newTrial(opts Options, number int) *trial {
	t := &trial{opts: opts, prefix: fmt.Sprintf("%s%d/", opts.Prefix, number)}
	for i := range opts.Writers {
		w := t.worker()
		prefix := fmt.Sprintf("%sw%d/", t.prefix, i)
		if i%2 == 0 && opts.Conditional {
			t.writers = append(t.writers, &counter{worker: w, key: prefix + "counter"})
		} else {
			t.writers = append(t.writers, &onceWriter{worker: w, prefix: prefix})
		}
	}
	for range opts.Readers {
		t.readers = append(t.readers, &reader{worker: t.worker(), writers: t.writers})
	}
	return t
}

func (t *trial) worker() *worker {
	w := &worker{caller: t.opts.Open(), useIdempotencyKeys: t.opts.IdempotencyKeys, codes: map[string]int{}}
	t.workers = append(t.workers, w)
	return w
}

func (t *trial) run(ctx context.Context, c Cluster) (Trial, error) {
	defer func() {
		for _, w := range t.workers {
			w.caller.Close()
		}
	}()
	if prepare := t.opts.Kind.prepare; prepare != nil {
		if err := prepare(ctx, c); err != nil {
			return t.Trial, fmt.Errorf("prepare the trial: %w", err)
		}
	}
	if err := t.underLoad(ctx, c); err != nil {
		return t.Trial, err
	}
	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	items, err := c.Items(ctx, t.prefix)
	if err != nil {
		return t.Trial, fmt.Errorf("read everything back: %w", err)
	}
	t.verify(items)
	t.sum()
	keys := make([]string, len(items))
	for i, it := range items {
		keys[i] = it.Key
	}
	if err := c.Remove(ctx, keys); err != nil {
		return t.Trial, fmt.Errorf("remove the keys of the trial: %w", err)
	}
	return t.Trial, nil
}

// underLoad runs injectAndRecover while the workers generate load, and then stops them. Each worker finishes its
// in-flight request, so no outcome is left unknown.
func (t *trial) underLoad(ctx context.Context, c Cluster) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var stop atomic.Bool
	var wg sync.WaitGroup
	clients := make([]client, 0, len(t.workers))
	for _, w := range t.writers {
		clients = append(clients, w)
	}
	for _, r := range t.readers {
		clients = append(clients, r)
	}
	for _, cl := range clients {
		wg.Go(func() {
			for !stop.Load() && ctx.Err() == nil {
				if err := cl.step(ctx); err != nil {
					cancel(err)
				}
				if t.opts.ThinkTime > 0 {
					_ = sleep(ctx, t.opts.ThinkTime)
				}
			}
		})
	}
	err := t.injectAndRecover(ctx, c)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx) // report the worker's error
	}
	if err != nil {
		cancel(err)
	}
	stop.Store(true)
	timer := time.AfterFunc(t.opts.Timeout, func() {
		cancel(fmt.Errorf("a request did not complete within %s", t.opts.Timeout))
	})
	defer timer.Stop()
	wg.Wait()
	if err != nil {
		return err
	}
	return context.Cause(ctx)
}

// injectAndRecover lets the load settle, injects the fault, and waits for full recovery.
func (t *trial) injectAndRecover(ctx context.Context, c Cluster) (err error) {
	if err := sleep(ctx, t.opts.SettleTime+rand.N(t.opts.SettleTime+1)); err != nil {
		return err
	}
	t.Victim, _, err = c.Primary(ctx)
	if err != nil {
		return fmt.Errorf("find the primary: %w", err)
	}
	t.injectedAt = time.Now()
	if err := t.opts.Kind.inject(ctx, c, t.Victim); err != nil {
		return fmt.Errorf("%s %s: %w", t.opts.Kind.Name, t.Victim, err)
	}
	if err := t.awaitSuccessor(ctx, c); err != nil {
		return err
	}
	if t.opts.Kind.Sustained {
		if err := sleep(ctx, time.Until(t.injectedAt.Add(t.opts.Downtime))); err != nil {
			return err
		}
	}
	t.revertedAt = time.Now()
	if t.opts.Kind.revert != nil {
		if err := t.opts.Kind.revert(ctx, c, t.Victim); err != nil {
			return fmt.Errorf("revert fault on %s: %w", t.Victim, err)
		}
	}
	readyCtx, cancel := context.WithTimeout(ctx, t.opts.Timeout)
	defer cancel()
	if err := c.WaitReady(readyCtx); err != nil {
		return fmt.Errorf("wait for %s to rejoin: %w", t.Victim, err)
	}
	return sleep(ctx, t.opts.Cooldown)
}

var errUnchanged = errors.New("it is still the primary")

// awaitSuccessor waits until another node is the primary and every worker has completed a request since.
func (t *trial) awaitSuccessor(ctx context.Context, c Cluster) error {
	waitCtx, cancel := context.WithTimeout(ctx, t.opts.Timeout)
	defer cancel()
	cause := errUnchanged
	for {
		name, _, err := c.Primary(waitCtx)
		if err == nil && name != t.Victim {
			t.Successor = name
			break
		}
		if waitCtx.Err() != nil {
			return fmt.Errorf("no node took over from %s within %s: %w", t.Victim, t.opts.Timeout, cause)
		}
		cause = err
		if err == nil {
			cause = errUnchanged
		}
		_ = sleep(waitCtx, pollInterval) // the timeout is checked above
	}
	promotedAt := time.Now()
	for _, w := range t.workers {
		for w.lastSuccess().Before(promotedAt) {
			if sleep(waitCtx, pollInterval) != nil {
				return fmt.Errorf("a client was not served again within %s; last error: %s",
					t.opts.Timeout, w.lastFailure())
			}
		}
	}
	return nil
}
