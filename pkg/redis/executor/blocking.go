package executor

import (
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
)

// Wait describes what a blocking command has found missing. It does not repeat the call, which can have thousands of keys.
type Wait struct {
	Keys     []string        // empty for all of the call's
	Type     collection.Type // that the command needs one of them to have
	Revision kv.Revision     // at which it found nothing
	Timeout  time.Duration   // 0 means none
	Args     []string        // for the next attempt; empty if they stay the same
	Group    *string         // nil unless it reads for a consumer group, whose name may be empty
}

// Block makes the connection repeat the command once one of the items has changed. In a transaction or a script, it has no
// effect.
func (c *Call) Block(items []*Item, kind collection.Type, timeout time.Duration) {
	wait := &Wait{Type: kind, Revision: c.execution.workspace.Revision, Timeout: timeout}
	if len(items) < len(c.Items) {
		for _, it := range items {
			wait.Keys = append(wait.Keys, it.Key)
		}
	}
	if !slices.Equal(c.Args, c.execution.program.Calls[0].Args) {
		wait.Args = c.Args
	}
	c.execution.program.Wait = wait
}

// BlockInGroup is like [Call.Block] for a member of a consumer group, which also wakes if one of its streams is gone.
func (c *Call) BlockInGroup(group string, timeout time.Duration) {
	c.Block(c.Items, collection.TypeStream, timeout)
	c.execution.program.Wait.Group = &group
}
