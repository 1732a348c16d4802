package executor

import (
	"strings"
	"time"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/resp"
)

const (
	// SeenInterval is how often an idle consumer is updated, whichever proxies it polls through. The intervals are aligned
	// with the clock, so that all consumers fall due together. Their updates then share commits, and blocked readers do not
	// wake each other in turn.
	SeenInterval = 20 * time.Second
	// deliveryInterval replaces SeenInterval for the first update after a delivery. The idle time of a consumer that has
	// died with a job can thus be exact.
	deliveryInterval = time.Second
	// maxProgramPolls limits the polls that one program notes.
	maxProgramPolls = 4096
)

// Poll identifies a consumer that has found nothing.
type Poll struct {
	Database             Database
	Key, Group, Consumer string
}

// NotePoll reports that a consumer has found nothing in g, a group of the ith key. It writes nothing, and may be repeated.
func (c *Call) NotePoll(i int, g collection.Group, name string) {
	if _, isDue := dueConsumer(c, g, name); isDue && !c.execution.IsTrial {
		// The names may be parts of a script's large strings.
		p := Poll{c.database, strings.Clone(c.Items[i].Key), strings.Clone(g.Name), strings.Clone(name)}
		if result := &c.execution.program.Result; len(result.Polls) < maxProgramPolls {
			result.Polls = append(result.Polls, p)
		}
	}
}

// dueConsumer returns a consumer, and reports whether it exists and needs an update. One that was seen in the future does
// not, or a clock that is behind would update it at every poll.
func dueConsumer(c *Call, g collection.Group, name string) (_ collection.Consumer, isDue bool) {
	consumer, exists := g.Consumer(name)
	dueAt := intervalEnd(consumer)
	if wasLastServed(consumer) {
		dueAt = consumer.SeenAt + deliveryInterval.Milliseconds()
	}
	return consumer, exists && dueAt <= c.Now().UnixMilli()
}

// LastSeen returns when a consumer may last have tried to read, in Unix milliseconds. Most polls are not recorded, and
// supervisors remove the consumers that look idle, so it assumes the latest poll that would have left no trace.
func (c *Call) LastSeen(consumer collection.Consumer) int64 {
	if wasLastServed(consumer) {
		return consumer.SeenAt
	}
	return max(consumer.SeenAt, min(intervalEnd(consumer), c.Now().UnixMilli()))
}

// wasLastServed reports whether the latest update of a consumer was a delivery.
func wasLastServed(consumer collection.Consumer) bool { return consumer.SeenAt == consumer.ActiveAt }

// intervalEnd returns the end of the [SeenInterval] in which a consumer was updated.
func intervalEnd(consumer collection.Consumer) int64 {
	return time.UnixMilli(consumer.SeenAt).Truncate(SeenInterval).Add(SeenInterval).UnixMilli()
}

// Call returns the call that records p.
func (p Poll) Call() Call {
	return Call{Command: &Command{Run: p.record}, database: p.Database, keys: []string{p.Key}}
}

// record is the [Command.Run] that updates p's consumer, unless it has been deleted or updated since the poll.
func (p Poll) record(c *Call) resp.Reply {
	g := collection.Group{Stream: c.OpenStream(0), Name: p.Group}
	if consumer, isDue := dueConsumer(c, g, p.Consumer); isDue {
		consumer.SeenAt = c.Now().UnixMilli()
		g.SetConsumer(consumer)
	}
	return nil
}
