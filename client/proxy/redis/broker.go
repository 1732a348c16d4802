package redis

import (
	"context"
	"iter"
	"sync"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/wake"
)

// broker delivers the map's messages to this proxy's subscribers. While there are any, it has one watch on all messages. It
// is safe for concurrent use.
type broker struct {
	server *Server

	mu                 sync.RWMutex // guards the fields below
	channels, patterns map[string]subscribers
	stop               context.CancelFunc // ends the watch; nil if there is none
}

// subscribers has the revision after which each connection gets messages.
type subscribers map[*conn]kv.Revision

// topic is the channel or pattern of a subscription.
type topic struct {
	name      string
	isPattern bool
}

func (t topic) memory() int {
	const overhead = 320 // of the entries in three maps
	return overhead + len(t.name)
}

func (b *broker) tableOf(t topic) map[string]subscribers {
	if t.isPattern {
		return b.patterns
	}
	return b.channels
}

// subscribe adds subscriptions, and confirms them ahead of any message. Only c's goroutine may call it.
func (b *broker) subscribe(c *conn, id kv.MapID, after kv.Revision, names []string, isPattern bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.stop == nil {
		request := kv.WatchRequest{Map: id, Key: messagePrefix, End: kv.PrefixEnd(messagePrefix), After: after}
		b.stop = b.server.startWatcher(c.ctx, func(ctx context.Context) { b.run(ctx, request) })
	}

	for _, name := range names {
		if t := (topic{name, isPattern}); !c.topics[t] {
			table := b.tableOf(t)
			if table[name] == nil {
				table[name] = subscribers{}
			}
			table[name][c] = after
			c.topics[t] = true
			c.chargeTopics(t.memory())
		}
		c.confirm(name)
	}
	c.out.send()
}

// unsubscribe removes a subscription, if it exists. Only c's goroutine may call it.
func (b *broker) unsubscribe(c *conn, t topic) {
	if !c.topics[t] {
		return
	}
	delete(c.topics, t)
	c.chargeTopics(-t.memory())

	b.mu.Lock()
	defer b.mu.Unlock()
	table := b.tableOf(t)
	delete(table[t.name], c)
	if len(table[t.name]) == 0 {
		delete(table, t.name)
	}
	if len(b.channels)+len(b.patterns) == 0 {
		b.stopLocked()
	}
}

func (c *conn) chargeTopics(bytes int) {
	c.topicBytes += bytes
	c.server.buffers.used.Add(int64(bytes))
}

func (b *broker) stopLocked() {
	if b.stop != nil {
		b.stop()
		b.stop = nil
	}
}

// receiversLocked iterates over the topics that cover a channel.
func (b *broker) receiversLocked(channel string) iter.Seq2[topic, subscribers] {
	return func(yield func(topic, subscribers) bool) {
		if !yield(topic{name: channel}, b.channels[channel]) {
			return
		}
		for pattern, receivers := range b.patterns {
			if matchGlob(pattern, channel) && !yield(topic{pattern, true}, receivers) {
				return
			}
		}
	}
}

func (b *broker) countReceivers(channel string) (count int64) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	for _, receivers := range b.receiversLocked(channel) {
		count += int64(len(receivers))
	}
	return count
}

// run delivers messages until ctx is done. If it cannot continue without a gap, it disconnects all subscribers.
func (b *broker) run(ctx context.Context, request kv.WatchRequest) {
	err := b.follow(ctx, &request)
	for isOutage(err) && wake.Sleep(ctx, watchRetryDelay) == nil {
		request.Resumed = true
		err = b.follow(ctx, &request)
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	if ctx.Err() != nil {
		return
	}

	b.server.Log.Warn().Err(err).Msg("disconnecting Redis subscribers: failed to watch messages")
	b.stopLocked()
	for _, table := range []map[string]subscribers{b.channels, b.patterns} {
		for _, receivers := range table {
			for c := range receivers {
				c.out.disconnect()
			}
		}
	}
}

// follow delivers messages and advances the request, until the watch fails.
func (b *broker) follow(ctx context.Context, request *kv.WatchRequest) error {
	events, err := b.server.Service.Watch(ctx, new(*request))
	if err != nil {
		return err
	}
	defer events.Close()

	for {
		event, err := events.Next(ctx, watchProgressInterval)
		if err != nil {
			return err
		}
		if request.Advance(&event) {
			b.deliver(ctx, event)
		}
	}
}

func (b *broker) deliver(ctx context.Context, event kv.Event) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	if ctx.Err() != nil { // Another watch may serve the current subscribers.
		return
	}

	for _, e := range event.Entries {
		d := kv.NewDecoder(e.Value)
		channel, payload := d.Text(), d.Rest()
		if d.Err() != nil || checkChannel(channel) != nil { // It has expired, or is no message.
			continue
		}

		for t, receivers := range b.receiversLocked(channel) {
			message := pushReply{"message", channel, payload}
			if t.isPattern {
				message = pushReply{"pmessage", t.name, channel, payload}
			}
			b.send(message, event.Revision, receivers)
		}
	}
}

func (b *broker) send(message pushReply, revision kv.Revision, receivers subscribers) {
	encodings := map[bool][]byte{}
	for c, after := range receivers {
		if revision <= after {
			continue
		}

		resp3 := c.resp3.Load()
		if encodings[resp3] == nil {
			encodings[resp3] = appendReply(nil, message, resp3)
		}
		if !c.out.push(encodings[resp3]) {
			b.server.Log.Warn().Int64("client", c.id).Msg("disconnecting Redis subscriber: too many unread messages")
			c.out.disconnect()
		}
	}
}
