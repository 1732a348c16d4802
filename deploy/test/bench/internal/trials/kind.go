package trials

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// Kind is a type of primary failure or replacement.
type Kind struct {
	Name string
	// NeedsPartition is set if the fault requires links that can be partitioned.
	NeedsPartition bool
	// SignalOnly is set if the fault requires only a signal, so it works with any store.
	SignalOnly bool
	// Sustained is set if the fault persists for [Options.Downtime].
	Sustained bool
	// Monitors is the required number of monitors. Zero means one.
	Monitors int
	// Bucket is set if the monitors use a witness.
	Bucket bool
	// prepare, if set, runs before each trial's load starts.
	prepare func(ctx context.Context, c Cluster) error
	// inject injects the fault into the named primary, and revert undoes it. revert is nil if there is nothing to revert.
	inject, revert func(ctx context.Context, c Cluster, name string) error
}

// Partitioner is a cluster whose nodes can be partitioned from all other processes.
type Partitioner interface {
	Partition(name string) error
	Heal(name string) error
}

// Switcher is a cluster that supports switchover.
type Switcher interface {
	Switchover(ctx context.Context) error
}

// MultiMonitor is a cluster with several monitors.
type MultiMonitor interface {
	// EnsureFollower ensures that the monitor used by clients is not the leader.
	EnsureFollower(ctx context.Context) error
	// KillWithLeader kills a node and the leader together. RestartExited restarts them.
	KillWithLeader(ctx context.Context, node string) error
	RestartExited() error
}

var kinds = []Kind{
	{
		Name: "kill", SignalOnly: true,
		inject: func(_ context.Context, c Cluster, name string) error { return c.Kill(name) },
		revert: start,
	},
	{
		Name: "stop", SignalOnly: true, Sustained: true,
		inject: func(_ context.Context, c Cluster, name string) error { return c.Suspend(name) },
		revert: func(_ context.Context, c Cluster, name string) error { return c.Resume(name) },
	},
	{
		Name: "cut", Sustained: true, NeedsPartition: true,
		inject: func(_ context.Context, c Cluster, name string) error {
			return withPartitioner(c, name, Partitioner.Partition)
		},
		revert: func(_ context.Context, c Cluster, name string) error {
			return withPartitioner(c, name, Partitioner.Heal)
		},
	},
	{
		Name: "term", SignalOnly: true,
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
		prepare: ensureFollower,
		inject: func(ctx context.Context, c Cluster, name string) error {
			return withMultiMonitor(c, func(l MultiMonitor) error { return l.KillWithLeader(ctx, name) })
		},
		revert: func(_ context.Context, c Cluster, _ string) error {
			return withMultiMonitor(c, MultiMonitor.RestartExited)
		},
	},
	{
		Name: "witness", Monitors: 2, Bucket: true, Sustained: true,
		prepare: ensureFollower,
		inject: func(_ context.Context, c Cluster, name string) error {
			return errors.Join(c.Suspend(secondMonitor), c.Suspend(name))
		},
		revert: func(_ context.Context, c Cluster, name string) error {
			return errors.Join(c.Resume(secondMonitor), c.Resume(name))
		},
	},
}

// secondMonitor is the leader of two monitors after [ensureFollower].
const secondMonitor = "m2"

func ensureFollower(ctx context.Context, c Cluster) error {
	return withMultiMonitor(c, func(l MultiMonitor) error { return l.EnsureFollower(ctx) })
}

func withMultiMonitor(c Cluster, do func(MultiMonitor) error) error {
	if l, ok := c.(MultiMonitor); ok {
		return do(l)
	}
	return fmt.Errorf("%T does not have several monitors", c)
}

func start(_ context.Context, c Cluster, name string) error { return c.Start(name) }

func withPartitioner(c Cluster, name string, do func(Partitioner, string) error) error {
	if l, ok := c.(Partitioner); ok {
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

// KindByName returns the named kind, which must be one of [KindNames].
func KindByName(name string) Kind {
	return kinds[slices.IndexFunc(kinds, func(k Kind) bool { return k.Name == name })]
}
