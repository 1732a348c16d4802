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

// Change is what happened to one key.
type Change struct {
	Key      string
	Value    []byte
	Revision Revision
	Deleted  bool // and there is no value
}

// Event is a part of the state with which a watch begins, or what one write changed, all of
// it at once. Who applies the changes of every event to a map, and empties the map where
// Reset says so, has a copy of the state.
type Event struct {
	// Snapshot: the changes are entries of the state from which the watch goes on.
	Snapshot bool
	// Reset: the snapshot begins, or begins anew because it was cut: what earlier events
	// brought is to be forgotten.
	Reset bool
	// Complete: the snapshot ends with this event.
	Complete bool
	Revision Revision // pass it to Since to go on behind this event later; 0 in a snapshot that is not complete
	Changes  []Change // in order
}

// Since has a watch begin behind a revision, without the state. It is no option of other
// calls.
func Since(at Revision) Option { return Option{func(s *settings) { s.level, s.least = since, at }} }

// since marks the settings of a watch that goes on.
const since kv.Level = 0xff

// quiet is how long a watch waits for changes at a time.
const quiet = time.Minute

// Watch yields the keys that begin with the prefix as they are, and then every change of them
// that is committed, in order, each once.
//
// Its beginning fails like any request if no primary answers within the hold. After that it goes on
// through failovers and outages of any length, and logs a warning for each hold that passes without a
// primary. Only ctx, Close, and a refusal end it, with an error that is yielded last. The refusal has
// the code compacted if the changes behind the revision are no longer kept: with [Since], or where
// the caller was too slow or cut off for too long.
func (c *Client) Watch(ctx context.Context, prefix string, options ...Option) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		err := c.watch(ctx, prefix, options, func(e Event) bool { return yield(e, nil) })
		if !errors.Is(err, errEnough) {
			yield(Event{}, err)
		}
	}
}

// errEnough ends a watch whose reader has left the loop.
var errEnough = errors.New("the reader has left")

func (c *Client) watch(ctx context.Context, prefix string, options []Option, yield func(Event) bool) error {
	w := &kv.WatchRequest{Map: c.id, Key: prefix, End: kv.PrefixEnd(prefix)}
	o := settingsOf(options)
	if o.level == since {
		w.After = o.least
	} else {
		at, err := c.snapshot(ctx, w, options, yield)
		if err != nil {
			return err
		}
		w.After = at
	}
	events, err := c.failover.Watch(ctx, w)
	for err != nil && o.level != since && c.outlasts(ctx, c.because(ctx, err)) { // it began with the snapshot
		events, err = c.failover.Watch(ctx, w)
	}
	if err != nil {
		return c.because(ctx, err)
	}
	defer events.Close()
	next := Event{}
	for {
		e, err := events.Next(ctx, quiet)
		if err != nil {
			if err = c.because(ctx, err); c.outlasts(ctx, err) {
				continue
			}
			return err
		}
		for _, entry := range e.Entries {
			next.Changes = append(next.Changes, changeOf(entry))
		}
		if next.Revision = e.Revision; e.Partial || len(next.Changes) == 0 {
			continue
		}
		if !yield(next) {
			return errEnough
		}
		next = Event{}
	}
}

// outlasts returns true, after a moment, if a watch that has begun goes on after an error. A caller could do
// no better than to begin it again.
func (c *Client) outlasts(ctx context.Context, err error) bool {
	code := problem.CodeOf(err)
	view, _ := c.views.of(c.id) // the code is no_primary for a dropped map too
	if code != problem.NoPrimary && code != problem.Overloaded || view.Refused != "" || ctx.Err() != nil || c.ctx.Err() != nil {
		return false
	}
	c.options.Log.Warn().Err(err).Msg("the watch is interrupted, and goes on when a primary answers")
	_ = wake.Sleep(ctx, anew) // the next attempt reports the end of ctx
	return true
}

func changeOf(e *kv.Entry) Change {
	c := Change{Key: e.Key, Revision: e.Mod, Deleted: e.Deleted()}
	if !c.Deleted {
		c.Value = []byte(e.Value)
	}
	return c
}

// snapshot yields the present state, and returns its revision. One that is cut begins anew.
func (c *Client) snapshot(ctx context.Context, w *kv.WatchRequest, options []Option, yield func(Event) bool) (Revision, error) {
	for begun := false; ; begun = true {
		res, err := c.read(ctx, &kv.RangeRequest{Key: w.Key, End: w.End}, options)
		if err != nil {
			if begun && c.outlasts(ctx, err) {
				continue
			}
			return 0, err
		}
		err = pages(ctx, res, yield)
		res.Close()
		if err == nil || errors.Is(err, errEnough) {
			return res.Revision, err
		}
		if wake.Sleep(ctx, anew) != nil {
			return 0, c.because(ctx, err)
		}
	}
}

func pages(ctx context.Context, res *kv.RangeResult, yield func(Event) bool) error {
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
			return errEnough
		}
		if e.Complete {
			return nil
		}
	}
}
