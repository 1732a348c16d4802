package registry

import (
	"fmt"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// NextLevel returns the highest feature level that the cluster can use, given the level supported by all monitors. A
// node that is down is counted with its last known binary. An unused registry stays at its current level, because it
// may be replacing a lost registry whose nodes are older than this monitor.
func (r Registry) NextLevel(monitors protocol.FeatureLevel) protocol.FeatureLevel {
	if !r.InUse() {
		return r.FeatureLevel
	}
	return r.CommonLevel(monitors)
}

// CommonLevel is like [Registry.NextLevel], but makes no exception for an unused registry.
func (r Registry) CommonLevel(monitors protocol.FeatureLevel) protocol.FeatureLevel {
	known := monitors
	for _, n := range r.Nodes {
		known = min(known, n.Build.FeatureLevel)
	}
	return max(r.FeatureLevel, known)
}

// raiseLevel applies [Command.RaiseLevel]. It rechecks the nodes, because a node with an older binary may have
// registered since the leader proposed the command.
func (r Registry) raiseLevel(to protocol.FeatureLevel, at time.Time) (Registry, error) {
	if to == r.FeatureLevel || r.NextLevel(to) != to {
		return r, problem.Errorf(problem.StaleVersion,
			"cannot change the feature level from %d to %d: it can only increase, to a level that all nodes support", r.FeatureLevel, to)
	}
	r.FeatureLevel = to
	detail := fmt.Sprintf("all monitors and nodes know feature level %d: its features are on", to)
	return r.withEvent(HistoryEvent{Kind: "level", Detail: detail}, at), nil
}

// LevelWaitElapsed returns how long all monitors and nodes have supported a level above the cluster's, as of the latest
// generation.
//
// This duration must survive restarts and leader changes, so it belongs in the registry. Until the level is raised,
// however, the registry must remain readable by older monitors, which halt on an unknown field. A history event could
// be evicted by a single failover of many maps, and the generation count also increases on every restart.
//
// The duration is therefore stored in [Registry.Committed] under an ID that no map uses. Every release retains the
// highest position per ID there and reads only the entries of real maps. The position's Seq is the duration in
// milliseconds. Its Epoch is the count of the accompanying generation, so a newer entry supersedes an older one even if
// its duration is shorter.
//
// The entry is valid only if it was written by the monitor that started the latest generation. Each new leader carries
// it over in its first generation. A leader running an older release does not, nor does a registry rebuild, so in those
// cases the duration resets.
func (r Registry) LevelWaitElapsed() time.Duration {
	entry, runs := r.Committed[r.levelWaitKey()], r.Generations.List
	before := r.Generations.AcceptedUpTo // All later generations are from the latest monitor.
	if len(runs) > 1 {
		before = runs[len(runs)-2].Count
	}
	if uint64(entry.Epoch) <= before {
		return 0
	}
	return time.Duration(entry.Seq) * time.Millisecond
}

// WithLevelWaitElapsed returns committed plus the entry that makes [Registry.LevelWaitElapsed] return elapsed, for use
// in the next [AdvanceGeneration]. It does not modify committed.
func (r Registry) WithLevelWaitElapsed(
	committed map[protocol.MapID]protocol.Position, elapsed time.Duration,
) map[protocol.MapID]protocol.Position {
	if elapsed == 0 && r.LevelWaitElapsed() == 0 {
		return committed
	}
	entry := protocol.Position{
		Epoch: protocol.Epoch(r.Generations.Latest().Count + 1), Seq: protocol.Seq(elapsed.Milliseconds()),
	}
	return MaxPositions(committed, map[protocol.MapID]protocol.Position{r.levelWaitKey(): entry})
}

// levelWaitKey returns the ID under which the duration is stored. Each level has its own ID, so the next upgrade starts
// from zero.
func (r Registry) levelWaitKey() protocol.MapID {
	return protocol.NoMapID - protocol.MapID(r.FeatureLevel)
}
