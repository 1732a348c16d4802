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
	Revision Revision // of the write that set or deleted the key
	Deleted  bool
}

// Event is one step of [Client.Watch]. A watch begins with a snapshot of the existing keys, in one or more
// events. Each later event has all changes that one write made to the watched keys.
//
// To keep a copy of the keys, clear the copy if Reset is set, and then apply the changes.
type Event struct {
	// Snapshot is set if the changes are existing keys, and not a new write.
	Snapshot bool
	// Reset is set in the first event of a snapshot: discard what earlier events have delivered. A snapshot that
	// was interrupted starts again with such an event.
	Reset bool
	// Complete is set in the last event of a snapshot.
	Complete bool
	// Revision is the revision of the map after this event. Pass it to [Since] to resume from here. It is 0 until
	// the snapshot is complete.
	Revision Revision
	// Changes are in the order of the keys in a snapshot, and otherwise in the order of the write's operations.
	Changes []Change
}

// Since makes [Client.Watch] skip the snapshot, and begin with the first change after the revision.
func Since(at Revision) WatchOption {
	return setter{"Since", func(o *callOptions) error {
		o.revision = at
		return nil
	}}
}

// watchIdleTimeout is how long a watch waits for a change before it asks again.
const watchIdleTimeout = time.Minute

// Watch yields a snapshot of the keys that begin with the prefix, and then every committed change of such keys,
// in order and exactly once. With [Since] there is no snapshot. Leave the loop to end the watch.
//
// The start of a watch fails like any request if no primary answers within the hold. After that the watch
// continues through failovers and outages of any length. It logs a warning for each hold that passes without a
// primary.
//
// An error is the last value that Watch yields. It means that ctx has ended, the client was closed, the map was
// dropped ([ErrNoSuchMap]), or the cluster has refused the watch.
//
// The code is [problem.Compacted] if the map no longer keeps the next changes: the revision of Since is too old, or
// the caller was too slow or disconnected for too long. Then start a watch without Since.
func (c *Client) Watch(ctx context.Context, prefix string, options ...WatchOption) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		err := c.watch(ctx, prefix, options, func(e Event) bool { return yield(e, nil) })
		if !errors.Is(err, errStopIteration) {
			yield(Event{}, err)
		}
	}
}

// errStopIteration means that the caller has left its loop over Watch, so nothing more may be yielded.
var errStopIteration = errors.New("iteration stopped by caller")

// watch runs a watch until it fails. It always returns an error.
func (c *Client) watch(ctx context.Context, prefix string, options []WatchOption, yield func(Event) bool) error {
	w := &kv.WatchRequest{Map: c.id, Key: prefix, End: kv.PrefixEnd(prefix)}
	o, err := applyOptions(options)
	if err != nil {
		return c.annotate(ctx, err)
	}
	if o.has("Since") {
		w.After = o.revision
	} else {
		at, err := c.yieldSnapshot(ctx, w, o, yield)
		if err != nil {
			return err
		}
		w.After = at
	}
	events, err := c.rerouter.Watch(ctx, w)
	// After a snapshot the watch has already started for the caller, so an outage must not end it.
	for err != nil && !o.has("Since") && c.retryWatch(ctx, c.annotate(ctx, err)) {
		events, err = c.rerouter.Watch(ctx, w)
	}
	if err != nil {
		return c.annotate(ctx, err)
	}
	defer events.Close()

	next := Event{} // collects the parts in which a large write arrives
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
			next.Changes = append(next.Changes, changeOf(entry))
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

// retryWatch reports whether a watch that has started should continue after err. If so, it first logs a warning
// and waits briefly. An outage is not passed to the caller, which could only start the same watch again.
func (c *Client) retryWatch(ctx context.Context, err error) bool {
	code := problem.CodeOf(err)
	outage := code == problem.NoPrimary || code == problem.Overloaded
	route, _ := c.routes.get(c.id)
	if !outage || route.Refused != "" || ctx.Err() != nil || c.ctx.Err() != nil {
		return false
	}
	c.options.Log.Warn().Err(err).Msg("watch interrupted, waiting for a primary")
	_ = wake.Sleep(ctx, retryDelay) // If ctx has ended, the next attempt reports that.
	return true
}

func changeOf(e *kv.Entry) Change {
	c := Change{Key: e.Key, Revision: e.Mod, Deleted: e.Deleted()}
	if !c.Deleted {
		c.Value = []byte(e.Value)
	}
	return c
}

// yieldSnapshot yields the present state of the watched keys, and returns its revision. If a page cannot be
// read, it starts again with a newer state.
func (c *Client) yieldSnapshot(
	ctx context.Context, w *kv.WatchRequest, o callOptions, yield func(Event) bool,
) (Revision, error) {
	for started := false; ; started = true {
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

// yieldPages yields each page of res as an event of a snapshot.
func yieldPages(ctx context.Context, res *kv.RangeResult, yield func(Event) bool) error {
	for reset := true; ; reset = false {
		entries, err := res.Next(ctx)
		if err != nil {
			return err
		}
		e := Event{Snapshot: true, Reset: reset, Complete: res.Last()}
		for _, entry := range entries {
			e.Changes = append(e.Changes, changeOf(entry))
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
