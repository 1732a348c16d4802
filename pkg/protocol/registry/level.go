package registry

import (
	"fmt"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// NextLevel returns the feature level that the cluster can have if all monitors know the given one. A node that is
// down counts with the program that it ran last. An unused registry keeps its level, because it may replace a lost
// one whose nodes are older than this monitor.
func (r Registry) NextLevel(monitors protocol.FeatureLevel) protocol.FeatureLevel {
	if !r.InUse() {
		return r.FeatureLevel
	}
	return r.CommonLevel(monitors)
}

// CommonLevel is [Registry.NextLevel], also for a registry that is not in use yet.
func (r Registry) CommonLevel(monitors protocol.FeatureLevel) protocol.FeatureLevel {
	known := monitors
	for _, n := range r.Nodes {
		known = min(known, n.Program.FeatureLevel)
	}
	return max(r.FeatureLevel, known)
}

// raiseLevel applies [Command.RaiseLevel]. It checks the nodes again, because one with an older program may have
// registered since the leader decided.
func (r Registry) raiseLevel(to protocol.FeatureLevel, at time.Time) (Registry, error) {
	if to == r.FeatureLevel || r.NextLevel(to) != to {
		return r, problem.Errorf(problem.StaleVersion,
			"cannot change the feature level from %d to %d: it can only increase, to a level that all nodes support", r.FeatureLevel, to)
	}
	r.FeatureLevel = to
	detail := fmt.Sprintf("all monitors and nodes know feature level %d: its features are on", to)
	return r.withEvent(HistoryEvent{Kind: "level", Detail: detail}, at), nil
}

// WaitedForLevel returns for how long all monitors and nodes have known a higher level than the cluster's, as of the
// newest stamp.
//
// The problem: this time must outlast restarts and changes of the leader, so it belongs into the registry. But until
// the level rises, older monitors must be able to read the registry, and they stop at an unknown field. A note in
// the history would be dropped by one failover of many maps. The count of stamps rises at each restart.
//
// So the time is stored in [Registry.Committed], under an id that no map has. Every version keeps the highest position
// for each id there, and looks only at those of maps. The position's seq is the time in milliseconds. Its epoch is the
// count of the stamp that it comes with, so a newer entry replaces an older one, also with a shorter time.
//
// The entry counts only if the monitor that wrote it also made the newest stamp. Each new leader carries it over with
// its first stamp. A leader of an older version does not, and neither does an adoption, so the time begins anew.
func (r Registry) WaitedForLevel() time.Duration {
	entry, runs := r.Committed[r.waitedID()], r.Generations.List
	before := r.Generations.AcceptedUpTo // The newest monitor has made all stamps above this count.
	if len(runs) > 1 {
		before = runs[len(runs)-2].Count
	}
	if uint64(entry.Epoch) <= before {
		return 0
	}
	return time.Duration(entry.Seq) * time.Millisecond
}

// WithWaitedForLevel returns committed with the entry that makes [Registry.WaitedForLevel] return waited. The result
// is for the next [Observe]. It does not modify committed.
func (r Registry) WithWaitedForLevel(
	committed map[protocol.MapID]protocol.Position, waited time.Duration,
) map[protocol.MapID]protocol.Position {
	if waited == 0 && r.WaitedForLevel() == 0 {
		return committed
	}
	entry := protocol.Position{Epoch: protocol.Epoch(r.Generations.Latest().Count + 1), Seq: protocol.Seq(waited.Milliseconds())}
	return MaxPositions(committed, map[protocol.MapID]protocol.Position{r.waitedID(): entry})
}

// waitedID returns the id under which the time is stored. Each level has its own, so the next upgrade begins at 0.
func (r Registry) waitedID() protocol.MapID { return protocol.NoMapID - protocol.MapID(r.FeatureLevel) }
