package understudy

import (
	"context"
	"errors"
	"iter"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// Change is the new state of one key in an [Event].
type Change struct {
	Key      string
	Value    []byte   // nil if the key was deleted
	Revision Revision // revision of the write that set or deleted the key
	Deleted  bool
}

// Event is a batch of changes delivered by [Client.Watch]. A watch starts with a snapshot of the existing keys, split
// over one or more events. Each subsequent event contains all changes that a single write made to the watched keys.
//
// To maintain a local cache, clear it if Reset is set, then apply Changes.
type Event struct {
	// Snapshot is set if Changes describes existing keys rather than a new write.
	Snapshot bool
	// Reset is set on the first event of a snapshot, and tells the caller to discard all previously delivered state. A
	// watch sends another snapshot if the first is interrupted, or if it has missed changes.
	Reset bool
	// Complete is set on the last event of a snapshot.
	Complete bool
	// Revision is the map's revision after this event, or 0 while the snapshot is incomplete. Pass it to [Since] to
	// resume from this point.
	Revision Revision
	// Changes is in key order for a snapshot, and in operation order for a write.
	Changes []Change
}

// Since makes [Client.Watch] skip the snapshot and start with the first change after revision at.
func Since(at Revision) WatchOption {
	return setter{"Since", func(o *callOptions) error {
		o.revision = at
		return nil
	}}
}

// watchIdleTimeout is how long a watch waits for a change before polling again.
const watchIdleTimeout = time.Minute

// Watch returns an iterator that yields a snapshot of the keys that start with prefix, followed by every committed
// change to such keys, in order and exactly once. [Since] skips the snapshot. Break out of the loop to stop watching.
//
// Like any request, starting a watch fails if no primary responds within the request timeout. Once established, the
// watch survives failovers and outages of any length, and logs a warning each time the request timeout elapses without
// a primary.
//
// Iteration stops after an error, which means that ctx is done, the client was closed, the map was deleted
// ([ErrNoSuchMap]) or the cluster rejected the watch.
//
// The next changes are no longer available after a restore or a forced failover, or if the caller was too slow or
// disconnected for too long. The watch then continues with a new snapshot; see [Event.Reset]. A watch with [Since] ends
// with the error code [problem.Compacted] instead.
func (c *Client) Watch(ctx context.Context, prefix string, options ...WatchOption) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		err := c.watch(ctx, prefix, options, func(e Event) bool { return yield(e, nil) })
		if !errors.Is(err, errStopIteration) {
			yield(Event{}, err)
		}
	}
}

// errStopIteration indicates that the caller broke out of its Watch loop, so yield must not be called again.
var errStopIteration = errors.New("iteration stopped by caller")

// watch runs a watch until it fails. It always returns a non-nil error.
func (c *Client) watch(ctx context.Context, prefix string, options []WatchOption, yield func(Event) bool) error {
	if c.loginMap != nil {
		target, err := c.loginMap.resolve(ctx)
		if err != nil {
			return c.annotate(ctx, err)
		}
		return target.watch(ctx, prefix, options, yield)
	}

	w := &kv.WatchRequest{Map: c.id, Key: prefix, End: kv.PrefixEnd(prefix)}
	o, err := applyOptions(options)
	if err != nil {
		return c.annotate(ctx, err)
	}

	if o.has("Since") {
		w.After = o.revision
		return c.yieldChanges(ctx, w, o, yield)
	}

	// A caller that asked for a snapshot can handle another, so a gap in the history does not end its watch.
	for established := false; ; established = true {
		w.After, err = c.yieldSnapshot(ctx, w, o, established, yield)
		if err != nil {
			return err
		}

		err = c.yieldChanges(ctx, w, o, yield)
		if problem.CodeOf(err) != problem.Compacted {
			return err
		}
		c.log.Warn().Err(err).Msg("watch missed changes, starting with a new snapshot")
		_ = wake.Sleep(ctx, retryDelay) // If ctx is done, the next attempt reports it.
	}
}

// yieldChanges yields the changes after w.After until the watch fails. It always returns a non-nil error.
func (c *Client) yieldChanges(ctx context.Context, w *kv.WatchRequest, o callOptions, yield func(Event) bool) error {
	events, err := c.router.Watch(ctx, w)
	// Once the caller has received a snapshot, the watch counts as established and must survive an outage.
	for err != nil && !o.has("Since") && c.retryWatch(ctx, c.annotate(ctx, err)) {
		events, err = c.router.Watch(ctx, w)
	}
	if err != nil {
		return c.annotate(ctx, err)
	}
	defer events.Close()

	next := Event{} // reassembles a large write from its fragments
	for {
		e, err := events.Next(ctx, watchIdleTimeout)
		if err != nil {
			err = c.annotate(ctx, err)
			if c.retryWatch(ctx, err) {
				continue
			}
			return err
		}

		for _, entry := range e.Entries {
			next.Changes = append(next.Changes, newChange(entry))
		}
		next.Revision = e.Revision
		if e.Partial || len(next.Changes) == 0 {
			continue
		}

		if !yield(next) {
			return errStopIteration
		}
		next = Event{}
	}
}

// retryWatch reports whether an established watch should be retried after err, and if so logs a warning and sleeps
// briefly first. Outages are hidden from the caller, which could only restart the same watch.
func (c *Client) retryWatch(ctx context.Context, err error) bool {
	code := problem.CodeOf(err)
	outage := code == problem.NoPrimary || code == problem.Overloaded
	if !outage || c.cluster.IsRejected(c.id) || ctx.Err() != nil || c.ctx.Err() != nil {
		return false
	}
	c.log.Warn().Err(err).Msg("watch interrupted, waiting for a primary")
	_ = wake.Sleep(ctx, retryDelay) // If ctx is done, the next attempt reports it.
	return true
}

func newChange(e *kv.Entry) Change {
	c := Change{Key: e.Key, Revision: e.Mod, Deleted: e.Deleted()}
	if !c.Deleted {
		c.Value = []byte(e.Value)
	}
	return c
}

// yieldSnapshot yields the current state of the watched keys and returns its revision. If a page cannot be read, it
// restarts from a newer state.
func (c *Client) yieldSnapshot(
	ctx context.Context, w *kv.WatchRequest, o callOptions, established bool, yield func(Event) bool,
) (Revision, error) {
	for started := established; ; started = true {
		res, err := c.readWith(ctx, &kv.RangeRequest{Key: w.Key, End: w.End}, o)
		if err != nil {
			if started && c.retryWatch(ctx, err) {
				continue
			}
			return 0, err
		}
		err = yieldPages(ctx, res, yield)
		res.Close()
		if err == nil || errors.Is(err, errStopIteration) {
			return res.Revision, err
		}
		if wake.Sleep(ctx, retryDelay) != nil {
			return 0, c.annotate(ctx, err)
		}
	}
}

// yieldPages yields each page of res as a snapshot event.
func yieldPages(ctx context.Context, res *kv.RangeResult, yield func(Event) bool) error {
	for reset := true; ; reset = false {
		entries, err := res.Next(ctx)
		if err != nil {
			return err
		}
		e := Event{Snapshot: true, Reset: reset, Complete: res.Last()}
		for _, entry := range entries {
			e.Changes = append(e.Changes, newChange(entry))
		}
		if e.Complete {
			e.Revision = res.Revision
		}
		if !yield(e) {
			return errStopIteration
		}
		if e.Complete {
			return nil
		}
	}
}
