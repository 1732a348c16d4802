package engine

import (
	"context"
	"strings"
	"time"

	"understudy.example/client/redis/presence"
	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// A message is a key with a random name, which the subscribers' proxies watch. It therefore crosses proxies, keeps its
// order, commits with its transaction and survives a failover. Watches read the map's history, so the key itself can
// expire quickly.
const (
	ordinaryMessagePrefix = redisformat.MessagePrefix + "/"
	shardMessagePrefix    = redisformat.MessagePrefix + "-shard/"

	messageTTL = 100 * time.Millisecond
	// A large message has pages, which the watch does not carry. They stay for as long as a failover or a slow transfer
	// takes, because a small node's history cannot hold them once they are deleted.
	largeMessageTTL = 5 * time.Second
)

// CheckChannel returns a [resp.Failure] if a channel's name or pattern is too long to match quickly.
func CheckChannel(name string) error {
	if len(name) > maxPatternBytes {
		return resp.Failuref(resp.CodeLimit, "channel is too long: %d bytes, limit %d", len(name), maxPatternBytes)
	}
	return nil
}

// Publish sends a message when the program commits. It raises an error if the message is too large.
func (c *Call) Publish(channel presence.Record, payload string) {
	c.checkString(len(payload))
	if err := CheckChannel(channel.Name); err != nil {
		Raise(resp.ReplyForError(err))
	}

	prefix := ordinaryMessagePrefix
	if channel.Kind == presence.ShardChannel {
		prefix = shardMessagePrefix
	}

	value := string(kv.AppendText(nil, channel.Name)) + payload
	ttl := messageTTL
	if isLarge(value) {
		c.beginLargeWrite()
		ttl = largeMessageTTL
	}

	x := c.execution
	key := prefix + collection.NewID().String()
	x.round.snapshot.items[key] = newItem(key, storedKey{})
	x.written += int64(len(value))

	message := x.item(key)
	message.StoreContents(collection.Value{Text: value})
	message.SetTTL(ttl.Milliseconds())
}

// A Feed calls deliver for the messages on all channels, including keyspace notifications, in order and through
// outages. It returns when ctx is done, or if it cannot continue without a gap.
type Feed func(ctx context.Context, deliver func(revision kv.Revision, channel presence.Record, payload string)) error

// Subscribe returns the revision after which a new subscriber must get messages, and a feed that starts there. A caller
// that already runs an earlier feed needs no other.
func (c *Conn) Subscribe(ctx context.Context) (after kv.Revision, _ Feed, _ error) {
	id, err := c.FindMap(ctx)
	if err != nil {
		return 0, nil, err
	}
	res, err := c.engine.read(ctx, id, []keyRead{notificationsRead})
	if err != nil {
		return 0, nil, err
	}

	w := &messageWatch{
		engine:  c.engine,
		request: kv.WatchRequest{Map: id, After: res.Revision},
		classes: storedClasses(notificationsRead.parse(res.Op(0)).value.Text),
	}
	return res.Revision, w.run, nil
}

// messageWatch is the state of a [Feed].
type messageWatch struct {
	engine  *Engine
	request kv.WatchRequest // advances with each event
	classes EventClasses    // as of that position
}

func (w *messageWatch) run(ctx context.Context, deliver func(kv.Revision, presence.Record, string)) error {
	ctx = routing.WithWantedFunc(ctx, nil) // The feed outlives the client that started it.

	for {
		if w.needsOtherRange() {
			w.chooseRange()
		}

		err := w.follow(ctx, deliver)
		isTemporary := resp.IsOutage(err) || problem.CodeOf(err) == problem.OutcomeUnknown
		if err != nil && (!isTemporary || wake.Sleep(ctx, watchRetryDelay) != nil) {
			return err
		}
		w.request.Resumed = true
	}
}

// needsOtherRange reports whether the watch must switch between the messages and the whole map. It can do that only
// between revisions, because a position within one counts the changes in the range.
func (w *messageWatch) needsOtherRange() bool {
	return w.request.End == "" || (w.request.Summary != w.classes.AreOn() && w.request.Delivered == 0)
}

func (w *messageWatch) chooseRange() {
	w.request.Summary = w.classes.AreOn()
	if w.request.Summary {
		w.request.Key, w.request.End = "", kv.NoEnd
	} else {
		w.request.Key, w.request.End = redisformat.MessagePrefix, kv.PrefixEnd(redisformat.MessagePrefix)
	}
}

// follow delivers messages until the watch fails, or needs another range.
func (w *messageWatch) follow(ctx context.Context, deliver func(kv.Revision, presence.Record, string)) error {
	events, err := w.engine.options.Service.Watch(ctx, new(w.request))
	if err != nil {
		return err
	}
	defer events.Close()

	for !w.needsOtherRange() {
		event, err := events.Next(ctx, watchProgressInterval)
		if err != nil {
			return err
		}

		// The request advances only once all pages have been read, so that a failure repeats the event.
		next := w.request
		if !next.Advance(&event) {
			continue
		}
		values := make([]string, len(event.Entries))
		for i, entry := range event.Entries {
			if !strings.HasPrefix(entry.Key, redisformat.MessagePrefix) {
				continue
			}
			if values[i], err = w.readValue(ctx, entry.Key, entry.Value, event.Revision); err != nil {
				return err
			}
		}
		w.request = next

		for i, entry := range event.Entries {
			w.handleChange(entry, values[i], func(channel presence.Record, payload string) {
				deliver(event.Revision, channel, payload)
			})
		}
	}
	return nil
}

// handleChange delivers the messages that a change stands for. value is the whole string of a message's key.
func (w *messageWatch) handleChange(entry *kv.Entry, value string, deliver func(presence.Record, string)) {
	switch {
	case entry.Key == redisformat.NotificationsKey:
		w.classes = storedClasses(value)

	case strings.HasPrefix(entry.Key, redisformat.MessagePrefix):
		kind := presence.Channel
		if strings.HasPrefix(entry.Key, shardMessagePrefix) {
			kind = presence.ShardChannel
		}

		d := kv.NewDecoder(value)
		channel, payload := d.Text(), d.Rest()
		if d.Err() == nil && CheckChannel(channel) == nil { // Otherwise it has expired, or is no message.
			deliver(presence.Record{Kind: kind, Name: channel}, payload)
		}

	default:
		for channel, payload := range w.classes.notifications(entry) {
			deliver(presence.Record{Kind: presence.Channel, Name: channel}, payload)
		}
	}
}

// readValue returns the string that a message's key held at revision. That is stored itself, unless it has pages.
func (w *messageWatch) readValue(ctx context.Context, key, stored string, revision kv.Revision) (string, error) {
	if !redisformat.IsRoot(key, stored) || collection.TypeOf(key, stored) != collection.TypeString {
		return stored, nil
	}

	reader, err := collection.NewReader(key, stored, revision, func(page string, at kv.Revision) (string, error) {
		entry, err := w.engine.readEntry(ctx, &kv.RangeRequest{Map: w.request.Map, Key: page, At: at})
		if entry == nil {
			return "", err
		}
		return entry.Value, nil
	})
	if err != nil {
		return "", err
	}

	excerpt, err := reader.Text(w.engine.maxProgramBytes())
	if excerpt.Truncated {
		return "", resp.ErrValueTooLarge
	}
	return excerpt.Text, err
}
