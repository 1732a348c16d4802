package tracking

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/transport/routing"
)

const (
	// MaxLag is how long a change can go without its invalidation. Caches thus survive an outage of about two seconds.
	MaxLag = 5 * time.Second
	// checkInterval is how often a watch checks that it is current, and still needed.
	checkInterval = time.Second
)

var errLagging = errors.New("the watch is not known to be current")

// span is a range of one database's keys. It excludes messages, and also pages, because every change to a collection
// rewrites its root. Database 0 has a span on each side of [redisformat.ReservedPrefix].
type span struct{ start, end string }

func spanOf(key string) span {
	if prefix := redisformat.FolderOf(key).KeyPrefix(); prefix != "" {
		return span{prefix, kv.PrefixEnd(prefix)}
	}
	if key < redisformat.ReservedPrefix {
		return span{"", redisformat.ReservedPrefix}
	}
	return span{kv.PrefixEnd(redisformat.ReservedPrefix), kv.NoEnd}
}

func (s span) contains(e entry) bool { return s.start <= e.key && (s.end == kv.NoEnd || e.key < s.end) }

// watch follows the changes in a span.
//
// A watch on a partitioned node looks idle. It must therefore keep proving that it is current, as with Raft's read index:
// it reads the map's revision linearizably, and once it has reached that revision, it has seen every change that preceded
// the read.
type watch struct {
	service kv.Service
	span    span
	request kv.WatchRequest // advances with each event
}

// newWatch returns a watch on all changes that a later read may not have seen.
func newWatch(ctx context.Context, service kv.Service, id kv.MapID, s span) (w *watch, err error) {
	w = &watch{service: service, span: s, request: kv.WatchRequest{Map: id, Key: s.start, End: s.end}}
	w.request.After, err = w.readRevision(ctx)
	return w, err
}

func (w *watch) readRevision(ctx context.Context) (kv.Revision, error) {
	read := kv.Op{Kind: kv.OpRange, Key: redisformat.LockKey} // Any small key will do.
	res, err := w.service.Txn(ctx, &kv.Txn{Map: w.request.Map, Then: []kv.Op{read}})
	if err != nil {
		return 0, err
	}
	return res.Revision, nil
}

// run passes the changed keys to invalidate until isNeeded returns false. It fails rather than miss a change, or report
// one more than [MaxLag] late.
func (w *watch) run(ctx context.Context, invalidate func(iter.Seq[string]), isNeeded func() bool) error {
	ctx, cancel := context.WithCancelCause(routing.WithWantedFunc(ctx, nil)) // It outlives the client that started it.
	defer cancel(nil)
	deadline := time.AfterFunc(MaxLag, func() { cancel(errLagging) })
	defer deadline.Stop()

	events, err := w.service.Watch(ctx, new(w.request))
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	defer events.Close()

	for isNeeded() {
		if err := w.runRound(ctx, events, invalidate, deadline); err != nil {
			return cmp.Or(context.Cause(ctx), err)
		}
	}
	return nil
}

// runRound handles events for at least [checkInterval], and extends the deadline once the watch has proven to be current.
func (w *watch) runRound(
	ctx context.Context, events kv.Watcher, invalidate func(iter.Seq[string]), deadline *time.Timer,
) error {
	start := time.Now()
	target, err := w.readRevision(ctx)
	if err != nil {
		return err
	}

	for ctx.Err() == nil {
		if w.request.After >= target {
			deadline.Reset(MaxLag - time.Since(start))
			if time.Since(start) >= checkInterval {
				return nil
			}
		}

		event, err := events.Next(ctx, checkInterval)
		if err != nil {
			return err
		}
		w.request.Advance(&event)
		invalidate(keysOf(event.Entries))
	}
	return ctx.Err()
}

func keysOf(entries []*kv.Entry) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, e := range entries {
			if !yield(e.Key) {
				return
			}
		}
	}
}
