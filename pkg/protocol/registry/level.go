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
func (r Registry) NextLevel(monitors protocol.Level) protocol.Level {
	if !r.InUse() {
		return r.Level
	}
	known := monitors
	for _, n := range r.Nodes {
		known = min(known, n.Program.Level)
	}
	return max(r.Level, known)
}

// raiseLevel applies [Command.RaiseLevel]. It checks the nodes again, because one with an older program may have
// registered since the leader decided.
func (r Registry) raiseLevel(to protocol.Level, at time.Time) (Registry, error) {
	if to == r.Level || r.NextLevel(to) != to {
		return r, problem.Errorf(problem.StaleVersion,
			"the feature level cannot go from %d to %d: it only rises, to a level that all nodes know", r.Level, to)
	}
	r.Level = to
	detail := fmt.Sprintf("all monitors and nodes know feature level %d: its features are on", to)
	return r.withEvent(HistoryEvent{Kind: "level", Detail: detail}, at), nil
}
