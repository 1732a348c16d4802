package executor

import (
	"time"

	"understudy.example/pkg/redis/resp"
)

// PutBackCommands lists the commands that can undo a pop.
var PutBackCommands = []string{"lpush", "rpush", "sadd", "zadd"}

// PutBack describes how to undo a pop whose reply the client will not get.
type PutBack struct {
	Args     []string // of the command that returns the elements
	Database Database
	Expiry   Expiry // of the key before the pop
	PoppedAt time.Time
}

// MarkPop records that the client must get the reply in order to process an element, although it cannot be put back.
func (c *Call) MarkPop() { c.execution.program.Pops = true }

// NotePop records that the command is about to take elements from its ith key. They are returned by name, one of
// [PutBackCommands], followed by the key and by args.
func (c *Call) NotePop(i int, name string, args func() []string) {
	p := c.execution.program
	p.Pops = true
	if p.IsTransaction || p.Calls[0].Command.IsScript { // Other writes may depend on the pop.
		return
	}

	p.PutBack = &PutBack{
		Args:     append([]string{name, c.Name(i)}, args()...),
		Database: c.database,
		Expiry:   c.Items[i].Expiry(),
		PoppedAt: c.Now(),
	}
}

// Key returns the key from which the elements were taken.
func (b *PutBack) Key() string { return b.Database.KeyPrefix() + b.Args[1] }

// Call returns the call that puts the elements back, whose reply is nil if it succeeds. restore is the command that
// b.Args names. A key that the pop has deleted gets its expiry back too.
func (b *PutBack) Call(restore *Command) Call {
	run := func(c *Call) resp.Reply {
		c.MarkPop()
		if it := c.Items[0]; !it.Exists && b.Expiry.TTL != 0 {
			remaining := b.Expiry
			remaining.TTL -= c.Now().Sub(b.PoppedAt).Milliseconds()
			if remaining.TTL <= 0 {
				return nil
			}
			it.SetExpiry(remaining)
		}

		restore.Run(c)
		return nil
	}
	return Call{Command: &Command{Run: run, Event: restore.Event}, Args: b.Args, database: b.Database, keys: []string{b.Key()}}
}
