package server

import (
	"context"
	"slices"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
)

// topic is the channel or pattern of a subscription.
type topic struct {
	name      string
	isPattern bool
}

func (t topic) memory() int {
	const overhead = 320 // of the entries in three maps
	return overhead + len(t.name)
}

// subscriber holds a connection's subscriptions.
type subscriber struct {
	broker   *broker
	session  *session
	pipeline *pipeline
	out      *output

	topics map[topic]bool
	bytes  int // their memory
}

func (s *subscriber) subscribe(names []string, isPattern bool) resp.Reply {
	bytes := s.bytes
	for _, name := range names {
		bytes += topic{name: name}.memory()
	}
	if bytes > max(s.out.memory.share(), freeInputBytes) {
		return resp.Failuref(resp.CodeLimit, "the connection's subscriptions exceed its share of the proxy's --memory")
	}

	return s.pipeline.query(func(ctx context.Context, cluster *engine.Conn) (resp.Reply, error) {
		after, feed, err := cluster.Subscribe(ctx, names)
		if err == nil {
			s.add(names, isPattern, after, feed)
		}
		return responded{}, err
	})
}

// add adds subscriptions. It holds the broker's lock throughout, so that they are confirmed ahead of any message.
func (s *subscriber) add(names []string, isPattern bool, after kv.Revision, feed engine.Feed) {
	s.broker.mu.Lock()
	defer s.broker.mu.Unlock()
	s.broker.startLocked(s.session.ctx, feed)

	for _, name := range names {
		if t := (topic{name, isPattern}); !s.topics[t] {
			s.broker.addLocked(s, t, after)
			s.topics[t] = true
			s.charge(t.memory())
		}
		s.confirm(name)
	}
	s.out.send()
}

func (s *subscriber) unsubscribe(names []string, isPattern bool) resp.Reply {
	if len(names) == 0 {
		for t := range s.topics {
			if t.isPattern == isPattern {
				names = append(names, t.name)
			}
		}
		slices.Sort(names)
	}

	for _, name := range names {
		s.remove(topic{name, isPattern})
		s.confirm(name)
	}
	if len(names) == 0 {
		s.confirm(nil)
	}
	return responded{}
}

// remove removes a subscription, if it exists.
func (s *subscriber) remove(t topic) {
	if s.topics[t] {
		delete(s.topics, t)
		s.charge(-t.memory())
		s.broker.remove(s, t)
	}
}

func (s *subscriber) close() {
	for t := range s.topics {
		s.remove(t)
	}
}

func (s *subscriber) charge(bytes int) {
	s.bytes += bytes
	s.out.memory.used.Add(int64(bytes))
}

// confirm responds to a change of one subscription.
func (s *subscriber) confirm(name resp.Reply) {
	s.pipeline.respond(resp.PushReply{s.session.command.Name, name, int64(len(s.topics))})
}

// isRestricted reports whether the client can send only the commands that RESP2 allows a subscriber.
func (s *subscriber) isRestricted() bool { return len(s.topics) > 0 && !s.out.resp3.Load() }

func rejectWhileSubscribed(command string) resp.Reply {
	return resp.Errorf("Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
		command)
}
