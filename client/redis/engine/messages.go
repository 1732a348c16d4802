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
	messagePrefix = redisformat.ReservedPrefix + "message"

	ordinaryMessagePrefix = messagePrefix + "/"
	shardMessagePrefix    = messagePrefix + "-shard/"

	messageTTL = 100 * time.Millisecond
	// A large message has pages, which the watch does not carry. They stay for as long as a failover or a slow transfer
	// takes, because a small node's history cannot hold them once they are deleted.
	largeMessageTTL = 5 * time.Second
)

// IsNotificationChannel reports whether a channel or pattern is meant for Redis's keyspace notifications.
func IsNotificationChannel(name string) bool {
	// Redis's manual suggests the pattern "__key*__:*", and Traefik uses "__keyspace*:traefik*".
	return strings.HasPrefix(name, "__keyspace") || strings.HasPrefix(name, "__keyevent") ||
		strings.HasPrefix(name, "__key*")
}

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

// A Feed calls deliver for the messages on all channels, in order and through outages. It returns when ctx is done, or
// if it cannot continue without a gap.
type Feed func(ctx context.Context, deliver func(revision kv.Revision, channel presence.Record, payload string)) error

// Subscribe returns the revision after which a new subscriber must get messages, and a feed that starts there. A caller
// that already runs an earlier feed needs no other.
func (c *Conn) Subscribe(ctx context.Context) (after kv.Revision, _ Feed, _ error) {
	id, err := c.FindMap(ctx)
	if err != nil {
		return 0, nil, err
	}
	res, err := c.engine.read(ctx, id, nil, ConditionalOp(kv.Exists(messagePrefix)))
	if err != nil {
		return 0, nil, err
	}

	w := &messageWatch{
		engine:  c.engine,
		request: kv.WatchRequest{Map: id, Key: messagePrefix, End: kv.PrefixEnd(messagePrefix), After: res.Revision},
	}
	return res.Revision, w.run, nil
}

// messageWatch is the state of a [Feed].
type messageWatch struct {
	engine  *Engine
	request kv.WatchRequest // advances with each event
}

func (w *messageWatch) run(ctx context.Context, deliver func(kv.Revision, presence.Record, string)) error {
	ctx = routing.WithWantedFunc(ctx, nil) // The feed outlives the client that started it.

	err := w.follow(ctx, deliver)
	for (resp.IsOutage(err) || problem.CodeOf(err) == problem.OutcomeUnknown) && wake.Sleep(ctx, watchRetryDelay) == nil {
		w.request.Resumed = true
		err = w.follow(ctx, deliver)
	}
	return err
}

// follow delivers messages until the watch fails.
func (w *messageWatch) follow(ctx context.Context, deliver func(kv.Revision, presence.Record, string)) error {
	events, err := w.engine.options.Service.Watch(ctx, new(w.request))
	if err != nil {
		return err
	}
	defer events.Close()

	for {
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
			if values[i], err = w.readValue(ctx, entry.Key, entry.Value, event.Revision); err != nil {
				return err
			}
		}
		w.request = next

		for i, entry := range event.Entries {
			kind := presence.Channel
			if strings.HasPrefix(entry.Key, shardMessagePrefix) {
				kind = presence.ShardChannel
			}

			d := kv.NewDecoder(values[i])
			channel, payload := d.Text(), d.Rest()
			if d.Err() == nil && CheckChannel(channel) == nil { // Otherwise it has expired, or is no message.
				deliver(event.Revision, presence.Record{Kind: kind, Name: channel}, payload)
			}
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
