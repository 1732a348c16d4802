package server

import (
	"context"
	"slices"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// topic is the channel or pattern of a subscription.
type topic = presence.Record

type topicCounts struct{ channels, patterns, shardChannels int }

// subscriptionBytes returns the memory of one subscription.
func subscriptionBytes(name string) int {
	const overhead = 384 // of the entries in four maps
	return overhead + len(name)
}

// maxEarlyBytes limits the invalidations that are kept for a RESP2 client until it subscribes.
const maxEarlyBytes = 16 << 10

// maxDrains limits the batches of UNSUBSCRIBE commands that a connection waits for in the background.
const maxDrains = 64

// drain is a batch of UNSUBSCRIBE commands whose confirmations wait behind a barrier in the output.
type drain struct {
	number  int
	barrier <-chan struct{}
}

// subscriber holds a connection's subscriptions.
type subscriber struct {
	broker   *broker
	session  *session
	pipeline *pipeline
	out      *output

	topics map[topic]bool
	counts topicCounts
	bytes  int // their memory

	// broker.mu guards these fields:
	registered int     // how many topics the broker has of it, except those that are draining
	early      []byte  // the encoded invalidations that await its first subscription; incomplete above [maxEarlyBytes]
	openDrains []drain // oldest first
	nextDrain  int

	// after is the revision that the latest SUBSCRIBE has read. Those that had arrived by then can start there too, which
	// saves each a round trip. It is nil if the next one must read its own.
	after *kv.Revision

	// leaving has the subscriptions that the latest commands have ended, and unconfirmed their replies. The broker still
	// delivers their messages. See [subscriber.startDraining].
	leaving     []topic
	unconfirmed []resp.Reply
	drains      []<-chan struct{} // each is closed when its goroutine has finished
}

// forgetRevision keeps a subscription from getting messages that were published before it was requested. It must be called
// before more input is read, and before any command that could publish a message or observe a later revision.
func (s *subscriber) forgetRevision() { s.after = nil }

// SUBSCRIBE|SSUBSCRIBE channel [channel ...]
// PSUBSCRIBE pattern [pattern ...]
func (s *subscriber) subscribe(names []string, kind presence.Kind) resp.Reply {
	bytes := s.bytes
	for _, name := range names {
		if err := executor.CheckChannel(name); err != nil {
			return resp.ReplyForError(err)
		}
		bytes += subscriptionBytes(name)
	}
	if bytes > max(s.out.memory.halfOfFree(), freeInputBytes) {
		return resp.MemoryLimitf("the connection's subscriptions exceed its share of the proxy's --memory")
	}

	// The broker has only one subscription per topic and client.
	if slices.ContainsFunc(names, func(name string) bool { return s.broker.isDraining(s, topic{Kind: kind, Name: name}) }) {
		s.finishUnsubscribing()
	}

	return s.pipeline.query(func(ctx context.Context, cluster *engine.Conn) (resp.Reply, error) {
		if kind != presence.ShardChannel && slices.ContainsFunc(names, engine.IsNotificationChannel) {
			if err := s.checkNotifications(ctx, cluster, names); err != nil {
				return nil, err
			}
		}

		if s.after != nil && len(s.topics) > 0 { // The other subscriptions have kept the broker's feed running.
			s.add(names, kind, *s.after, nil)
			return responded{}, nil
		}

		after, feed, err := cluster.Subscribe(ctx)
		if err == nil {
			s.after = &after
			s.add(names, kind, after, feed)
		}
		return responded{}, err
	})
}

// checkNotifications keeps a subscriber from silently waiting for keyspace notifications that will never come.
func (s *subscriber) checkNotifications(ctx context.Context, cluster *engine.Conn, names []string) error {
	classes, err := cluster.Notifications(ctx)
	if err != nil {
		return err
	}

	// Redis accepts such a subscription while notifications are off, so clients do not expect an error.
	if !classes.AreOn() {
		s.broker.log.Warn().Func(logs.Sampled()).Int64("client", s.session.id).
			Msg("Redis client subscribed to keyspace notifications, which are off: set notify-keyspace-events")
		return nil
	}

	for _, name := range names {
		if err := engine.CheckEventChannel(name); err != nil {
			return err
		}
	}
	return nil
}

// add adds subscriptions. It holds the broker's lock throughout, so that they are confirmed ahead of any message.
// feed may be nil if s already has a subscription.
func (s *subscriber) add(names []string, kind presence.Kind, after kv.Revision, feed *engine.Feed) {
	s.broker.mu.Lock()
	defer s.broker.mu.Unlock()
	if feed != nil {
		s.broker.startLocked(s.session.ctx, feed)
	}

	wasSubscribed := len(s.topics) > 0
	var confirmations []resp.Reply
	for _, name := range names {
		if t := (topic{Kind: kind, Name: name}); !s.topics[t] {
			s.broker.addLocked(s, t, after)
			s.broker.recorder.Add(t, 1)
			s.topics[t] = true
			s.account(t, 1)
		}
		confirmations = append(confirmations, s.confirmation(name, kind))
	}

	// The client must not learn of a subscription before other proxies count it. Delaying only the output lets pipelined
	// commands share a write, and lets the client get every message that has counted it.
	s.out.addBarrier(s.broker.recorder.Flush(), wasSubscribed)
	for _, confirmation := range confirmations {
		s.pipeline.respond(confirmation)
	}
	s.out.send()
	s.sendEarlyLocked()
}

// UNSUBSCRIBE|SUNSUBSCRIBE [channel ...]
// PUNSUBSCRIBE [pattern ...]
func (s *subscriber) unsubscribe(names []string, kind presence.Kind) resp.Reply {
	if len(names) == 0 {
		for t := range s.topics {
			if t.Kind == kind {
				names = append(names, t.Name)
			}
		}
		slices.Sort(names)
	}

	for _, name := range names {
		s.leave(topic{Kind: kind, Name: name})
		s.unconfirmed = append(s.unconfirmed, s.confirmation(name, kind))
	}
	if len(names) == 0 {
		s.unconfirmed = append(s.unconfirmed, s.confirmation(nil, kind))
	}
	return responded{}
}

// leave begins to end a subscription, if it exists.
func (s *subscriber) leave(t topic) {
	if s.topics[t] {
		delete(s.topics, t)
		s.account(t, -1)
		s.broker.recorder.Add(t, -1)
		s.leaving = append(s.leaving, t)
	}
}

// startDraining ends the subscriptions that the client has left, and confirms that, in the background. It must be called
// before more input is read, and before any other command. Consecutive commands thus share its write.
//
// A publisher may rely on the count that PUBLISH returns. The client is therefore confirmed only once no proxy counts it any
// longer, and it has been sent the messages that have counted it. If the cluster rejects either step, it is confirmed
// anyway.
//
// Only the output waits for that. Celery sends UNSUBSCRIBE and SUBSCRIBE for each task without reading the replies, and
// starts the task on another connection. If the SUBSCRIBE waited too, the result could be published before it, and the
// caller would wait for that forever.
func (s *subscriber) startDraining() {
	if len(s.unconfirmed) == 0 && len(s.leaving) == 0 {
		return
	}
	s.awaitDrains(maxDrains - 1)
	leaving, confirmations := s.leaving, s.unconfirmed
	s.leaving, s.unconfirmed = nil, nil

	s.broker.mu.Lock()
	defer s.broker.mu.Unlock()
	if len(leaving) > 0 {
		drained := make(chan struct{})
		s.drains = append(s.drains, drained)
		s.out.addBarrier(drained, true)
		s.broker.startDrainLocked(s, leaving, drained)

		ctx := routing.WithWantedFunc(s.session.ctx, nil) // Only the connection's goroutine may look at its input.
		recorded := s.broker.recorder.Flush()
		go func() {
			defer close(drained)
			if recorded != nil {
				<-recorded
			}
			for resp.IsOutage(s.broker.awaitDelivery(ctx)) {
				if wake.Sleep(ctx, outagePause) != nil {
					break
				}
			}
			s.broker.finishDrain(s, leaving, drained)
		}()
	}

	for _, confirmation := range confirmations {
		s.out.add(confirmation)
	}
	s.out.send()
}

// firstBarrierLocked returns the barrier of the oldest open drain from a number on, or nil. A message precedes every drain
// that began after its subscription was confirmed, so the messages of the channels that remain are neither delayed nor
// overtaken by those of the channels that end.
func (s *subscriber) firstBarrierLocked(from int) <-chan struct{} {
	for _, d := range s.openDrains {
		if d.number >= from {
			return d.barrier
		}
	}
	return nil
}

// finishUnsubscribing waits until the subscriptions that the client has left have ended. It must be called before any
// command that could publish to them or count them.
func (s *subscriber) finishUnsubscribing() {
	s.startDraining()
	s.awaitDrains(0)
}

// awaitDrains waits until at most limit are left.
func (s *subscriber) awaitDrains(limit int) {
	if len(s.drains) <= limit {
		return
	}

	_ = s.pipeline.watchdog.observe(func() error {
		for ; len(s.drains) > limit; s.drains = s.drains[1:] {
			<-s.drains[0]
		}
		return nil
	})
}

// quit is like UNSUBSCRIBE for all subscriptions, without confirmations.
func (s *subscriber) quit() {
	if len(s.topics) > 0 {
		s.pipeline.flush()
		s.leaveAll()
		s.finishUnsubscribing()
	}
}

func (s *subscriber) leaveAll() {
	for t := range s.topics {
		s.leave(t)
	}
}

func (s *subscriber) close() {
	s.leaveAll()
	s.broker.remove(s, s.leaving)
}

// account accounts for a new subscription if sign is 1, or for a removed one if it is -1.
func (s *subscriber) account(t topic, sign int) {
	switch t.Kind {
	case presence.ShardChannel:
		s.counts.shardChannels += sign
	case presence.Pattern:
		s.counts.patterns += sign
	case presence.Channel:
		s.counts.channels += sign
	case presence.Client: // It is no topic.
	}

	bytes := sign * subscriptionBytes(t.Name)
	s.bytes += bytes
	s.out.memory.used.Add(int64(bytes))
}

// confirmation returns the reply to a change of one subscription. As in Redis, shard channels are counted separately.
func (s *subscriber) confirmation(name resp.Reply, kind presence.Kind) resp.Reply {
	count := s.counts.channels + s.counts.patterns
	if kind == presence.ShardChannel {
		count = s.counts.shardChannels
	}
	return resp.PushReply{s.session.command.Name, name, int64(count)}
}

// invalidate tells the client to remove keys from its cache. Any goroutine may call it.
func (s *subscriber) invalidate(names []string) {
	resp3 := s.out.resp3.Load()
	var messages []byte
	for _, name := range names {
		message := resp.PushReply{"invalidate", []resp.Reply{name}}
		if !resp3 {
			message = resp.PushReply{"message", "__redis__:invalidate", []resp.Reply{name}}
		}
		messages = resp.AppendReply(messages, message, resp3)
	}

	s.broker.mu.Lock()
	defer s.broker.mu.Unlock()
	if !resp3 && s.registered == 0 { // The client would take a message for a reply.
		s.early = append(s.early, messages[:min(len(messages), maxEarlyBytes+1-len(s.early))]...)
		return
	}

	// A barrier can last for a whole outage, in which the client must not keep using its cache. The invalidations must also
	// follow the replies that wait behind it, so they are sent twice.
	s.out.pushAhead(messages, resp3)
	s.push(placement{}, messages)
}

// sendEarlyLocked sends the invalidations that preceded the first subscription, or disconnects the client if some are lost.
// Clients begin to cache without waiting for SUBSCRIBE, which unlike in Redis can take as long as a failover.
func (s *subscriber) sendEarlyLocked() {
	switch {
	case len(s.early) > maxEarlyBytes:
		s.dropLagging()
	case len(s.early) > 0:
		s.push(placement{}, s.early)
	}
	s.early = nil
}

// push sends encoded messages as [output.pushAt] does, or disconnects a client that is too far behind. Any goroutine
// may call it.
func (s *subscriber) push(place placement, messages []byte) {
	if !s.out.pushAt(place, messages) {
		s.dropLagging()
	}
}

func (s *subscriber) dropLagging() {
	s.broker.log.Warn().Int64("client", s.session.id).Msg("disconnecting Redis subscriber: too many unread messages")
	s.out.disconnect()
}

// isRestricted reports whether the client can send only the commands that RESP2 allows a subscriber.
func (s *subscriber) isRestricted() bool { return len(s.topics) > 0 && !s.out.resp3.Load() }

func rejectWhileSubscribed(command string) resp.Reply {
	return resp.Errorf(
		"Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
		command)
}
