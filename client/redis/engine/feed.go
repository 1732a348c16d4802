package engine

import (
	"cmp"
	"context"
	"strings"
	"sync/atomic"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// Feed watches the messages on all channels, including keyspace notifications.
type Feed struct {
	engine *Engine

	// [Feed.Run] owns these fields.
	request kv.WatchRequest // advances with each event
	classes EventClasses    // as of that position

	delivered atomic.Pointer[kv.WatchRequest] // a copy of request once its messages are delivered; nil after the end
	advanced  wake.Signal                     // delivered has changed
}

// Subscribe returns the revision after which a new subscriber must get messages, and a feed that starts there. A caller
// that already runs an earlier feed needs no other.
func (c *Conn) Subscribe(ctx context.Context) (after kv.Revision, _ *Feed, _ error) {
	id, err := c.FindMap(ctx)
	if err != nil {
		return 0, nil, err
	}
	res, err := c.engine.read(ctx, id, getOp(redisformat.NotificationsKey))
	if err != nil {
		return 0, nil, err
	}

	f := &Feed{
		engine:  c.engine,
		request: kv.WatchRequest{Map: id, After: res.Revision},
		classes: storedClasses(textOf(res.Op(0))),
	}
	f.chooseRange()
	return res.Revision, f, nil
}

// AwaitDelivery waits until the feed has delivered all messages that were published before the call, or has ended. It is
// safe for concurrent use.
//
// A feed does not advance while there are no messages, so waiting for it to reach the map's revision could take long.
// Usually one read shows that there has been no message since its position.
func (f *Feed) AwaitDelivery(ctx context.Context) error {
	var target kv.Revision // the map's revision during the call; 0 until it is known
	for {
		advanced := f.advanced.Next()
		position := f.delivered.Load()
		if position == nil || (target != 0 && position.After >= target) {
			return nil
		}

		// With notifications, the feed watches the whole map, and so advances with every write.
		if target == 0 || !position.Summary {
			t := &kv.Txn{Map: position.Map, AllowReadLease: !f.engine.options.StrictReads}
			if !position.Summary {
				t.If = []kv.Cond{kv.UnchangedSince(position.Key, position.End, position.After)}
			}
			res, err := f.engine.txn(ctx, t)
			if err != nil {
				return err
			}

			target = cmp.Or(target, res.Revision)
			if position.After >= target || (!position.Summary && res.Succeeded) {
				return nil
			}
		}

		select {
		case <-advanced:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (f *Feed) publish(position *kv.WatchRequest) {
	f.delivered.Store(position)
	f.advanced.Broadcast()
}

// Run calls deliver for the messages, in order and through outages. It returns when ctx is done, or if it cannot continue
// without a gap.
func (f *Feed) Run(ctx context.Context, deliver func(kv.Revision, presence.Record, string)) error {
	ctx = routing.WithWantedFunc(ctx, nil) // The feed outlives the client that started it.
	defer f.publish(nil)

	for {
		if f.needsOtherRange() {
			f.chooseRange()
		}

		err := f.follow(ctx, deliver)
		isTemporary := resp.IsOutage(err) || problem.CodeOf(err) == problem.OutcomeUnknown
		if err != nil && (!isTemporary || wake.Sleep(ctx, watchRetryDelay) != nil) {
			return err
		}
		f.request.Resumed = true
	}
}

// needsOtherRange reports whether the watch must switch between the messages and the whole map. It can do that only
// between revisions, because a position within one counts the changes in the range.
func (f *Feed) needsOtherRange() bool {
	return f.request.Summary != f.classes.AreOn() && f.request.Delivered == 0
}

func (f *Feed) chooseRange() {
	f.request.Summary = f.classes.AreOn()
	f.request.RedisEvents = f.classes.AreOn()
	if f.request.Summary {
		f.request.Key, f.request.End = "", kv.NoEnd
	} else {
		f.request.Key, f.request.End = redisformat.MessagePrefix, kv.PrefixEnd(redisformat.MessagePrefix)
	}
	f.publish(new(f.request))
}

// follow delivers messages until the watch fails, or needs another range.
func (f *Feed) follow(ctx context.Context, deliver func(kv.Revision, presence.Record, string)) error {
	events, err := f.engine.options.Service.Watch(ctx, new(f.request))
	if err != nil {
		return err
	}
	defer events.Close()

	for !f.needsOtherRange() {
		event, err := events.Next(ctx, watchProgressInterval)
		if err != nil {
			return err
		}

		// The request advances only once all pages have been read, so that a failure repeats the event.
		next := f.request
		if !next.Advance(&event) {
			continue
		}
		values := make([]string, len(event.Entries))
		for i, entry := range event.Entries {
			if !strings.HasPrefix(entry.Key, redisformat.MessagePrefix) {
				continue
			}
			if values[i], err = f.readValue(ctx, entry.Key, entry.Value, event.Revision); err != nil {
				return err
			}
		}
		f.request = next

		for i, entry := range event.Entries {
			var redisEvents string
			if event.RedisEvents != nil {
				redisEvents = event.RedisEvents[i]
			}
			f.handleChange(entry, values[i], redisEvents, func(channel presence.Record, payload string) {
				deliver(event.Revision, channel, payload)
			})
		}
		f.publish(new(f.request))
	}
	return nil
}

// handleChange delivers the messages that a change stands for. value is the whole string of a message's key.
func (f *Feed) handleChange(entry *kv.Entry, value, redisEvents string, deliver func(presence.Record, string)) {
	switch {
	case entry.Key == redisformat.NotificationsKey:
		f.classes = storedClasses(value)

	case strings.HasPrefix(entry.Key, redisformat.MessagePrefix):
		kind := presence.Channel
		if strings.HasPrefix(entry.Key, executor.ShardMessagePrefix) {
			kind = presence.ShardChannel
		}

		d := kv.NewDecoder(value)
		channel, payload := d.Text(), d.Rest()
		if d.Err() == nil && executor.CheckChannel(channel) == nil { // Otherwise it has expired, or is no message.
			deliver(presence.Record{Kind: kind, Name: channel}, payload)
		}

	default:
		for channel, payload := range f.classes.notifications(entry, redisEvents) {
			deliver(presence.Record{Kind: presence.Channel, Name: channel}, payload)
		}
	}
}

// readValue returns the string that a message's key held at revision. That is stored itself, unless it has pages.
func (f *Feed) readValue(ctx context.Context, key, stored string, revision kv.Revision) (string, error) {
	if !redisformat.IsRoot(key, stored) || collection.TypeOf(key, stored) != collection.TypeString {
		return stored, nil
	}

	reader, err := collection.NewReader(key, stored, revision, func(page string, at kv.Revision) (string, error) {
		entry, err := f.engine.readEntry(ctx, &kv.RangeRequest{Map: f.request.Map, Key: page, At: at})
		if entry == nil {
			return "", err
		}
		return entry.Value, nil
	})
	if err != nil {
		return "", err
	}

	excerpt, err := reader.Text(f.engine.maxProgramBytes())
	if excerpt.Truncated {
		return "", resp.ErrValueTooLarge
	}
	return excerpt.Text, err
}
