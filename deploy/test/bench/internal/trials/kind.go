package trials

import (
	"context"
	"fmt"
	"slices"
)

// Kind is a type of primary failure or replacement.
type Kind struct {
	Name string
	// Linked is set if the fault requires links that can be partitioned.
	Linked bool
	// Signal is set if the fault requires only a signal, so it works with any store.
	Signal bool
	// Lasts is set if the fault persists for [Options.Down].
	Lasts bool
	// Monitors is the required number of monitors. Zero means one.
	Monitors int
	// prepare, if set, runs before each trial's load starts.
	prepare func(ctx context.Context, c Cluster) error
	// inject injects the fault into the named primary, and undo reverts it. undo is nil if there is nothing to revert.
	inject, revert func(ctx context.Context, c Cluster, name string) error
}

// Linked is a cluster whose nodes can be partitioned from all other processes.
type Linked interface {
	Cut(name string) error
	Heal(name string) error
}

// Switcher is a cluster that supports switchover.
type Switcher interface {
	Switchover(ctx context.Context) error
}

// Led is a cluster with several monitors.
type Led interface {
	// Follow ensures that the monitor used by clients is not the leader.
	Follow(ctx context.Context) error
	// KillWithLeader kills a node and the leader together. StartDead restarts them.
	KillWithLeader(ctx context.Context, node string) error
	StartDead() error
}

var kinds = []Kind{
	{
		Name: "kill", Signal: true,
		inject: func(_ context.Context, c Cluster, name string) error { return c.Kill(name) },
		revert: start,
	},
	{
		Name: "stop", Signal: true, Lasts: true,
		inject: func(_ context.Context, c Cluster, name string) error { return c.Stop(name) },
		revert: func(_ context.Context, c Cluster, name string) error { return c.Cont(name) },
	},
	{
		Name: "cut", Lasts: true, Linked: true,
		inject: func(_ context.Context, c Cluster, name string) error { return cut(c, name, Linked.Cut) },
		revert: func(_ context.Context, c Cluster, name string) error { return cut(c, name, Linked.Heal) },
	},
	{
		Name: "term", Signal: true,
		inject: func(_ context.Context, c Cluster, name string) error { return c.Terminate(name) },
		revert: start,
	},
	{
		Name: "switchover",
		inject: func(ctx context.Context, c Cluster, _ string) error {
			if s, ok := c.(Switcher); ok {
				return s.Switchover(ctx)
			}
			return fmt.Errorf("%T does not support switchover", c)
		},
	},
	{
		Name: "both", Monitors: 3,
		prepare: func(ctx context.Context, c Cluster) error { return led(c, func(l Led) error { return l.Follow(ctx) }) },
		inject: func(ctx context.Context, c Cluster, name string) error {
			return led(c, func(l Led) error { return l.KillWithLeader(ctx, name) })
		},
		revert: func(_ context.Context, c Cluster, _ string) error { return led(c, Led.StartDead) },
	},
}

func led(c Cluster, do func(Led) error) error {
	if l, ok := c.(Led); ok {
		return do(l)
	}
	return fmt.Errorf("%T does not have several monitors", c)
}

func start(_ context.Context, c Cluster, name string) error { return c.Start(name) }

func cut(c Cluster, name string, do func(Linked, string) error) error {
	if l, ok := c.(Linked); ok {
		return do(l, name)
	}
	return fmt.Errorf("%T does not support partitions", c)
}

// KindNames returns the names of all kinds.
func KindNames() []string {
	var names []string
	for _, k := range kinds {
		names = append(names, k.Name)
	}
	return names
}

// KindOf returns the named kind, which must be one of [KindNames].
func KindOf(name string) Kind {
	return kinds[slices.IndexFunc(kinds, func(k Kind) bool { return k.Name == name })]
}
