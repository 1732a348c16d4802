package registry

import (
	"fmt"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// NextLevel returns the feature level that the cluster can have if all monitors know the given one.
// A node that is down counts with the program that it ran last. An unused registry keeps its level:
// it may replace a lost one, whose nodes are older than this monitor.
func (g Registry) NextLevel(monitors protocol.Level) protocol.Level {
	if !g.InUse() {
		return g.Level
	}
	known := monitors
	for _, n := range g.Nodes {
		known = min(known, n.Program.Level)
	}
	return max(g.Level, known)
}

// raiseLevel checks the nodes again: an older one may have registered since the leader decided.
func (g Registry) raiseLevel(to protocol.Level, at time.Time) (Registry, error) {
	if to == g.Level || g.NextLevel(to) != to {
		return g, problem.Errorf(problem.StaleVersion, "the feature level cannot go from %d to %d: it only rises, to a level that all nodes know", g.Level, to)
	}
	g.Level = to
	return g.note(HistoryEvent{Kind: "level", Detail: fmt.Sprintf("all monitors and nodes know feature level %d: its features are on", to)}, at), nil
}
