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
// not, or two proxies with different clocks would overwrite each other's time at every poll.
func dueConsumer(c *Call, g collection.Group, name string) (_ collection.Consumer, isDue bool) {
	consumer, exists := g.Consumer(name)
	return consumer, exists && consumer.SeenAt < c.Now().Truncate(SeenInterval).UnixMilli()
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
