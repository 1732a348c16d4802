package wire

import (
	"fmt"
	"strings"

	"understudy.example/pkg/protocol"
)

// Sentences that the command line and the page show alike.
const (
	// NotKnown is true of a monitor that has not caught up since it started.
	NotKnown = "this monitor does not know the cluster yet: a majority of the monitors must run and reach each other"
	// NoMap is true before the first node has joined.
	NoMap = "there is no map yet: the monitors create it when a node has joined; see client -status for the nodes, and why some are refused"
	// Paused is true while an operator has paused failover.
	Paused = "automatic failover is paused: client -resume ends that"
)

// String says who disagrees.
func (d Difference) String() string {
	if d.Sees == SeesUp {
		return fmt.Sprintf("%s reaches %s, but the monitor does not", d.By, d.Of)
	}
	return fmt.Sprintf("%s does not reach %s, but the monitor does", d.By, d.Of)
}

// Describe returns the state of a node, or of one of its copies, with what else is true of the node.
func (n NodeView) Describe(state protocol.State) string {
	text := string(state)
	if n.Maintenance && state != protocol.StateMaintenance {
		text += " (maintenance)"
	}
	if n.Follower && state != protocol.StateFollower {
		text += " (follower)"
	}
	if n.Removed {
		text += " (removed)"
	}
	switch {
	case n.Disk.Gone:
		text += " (data directory gone)"
	case n.Disk.Full:
		text += " (disk full)"
	}
	return text
}

// Behind says how many bytes and seconds a copy is behind.
func (g NodeMapView) Behind() string {
	return fmt.Sprintf("%s, %.1f s", protocol.Size(g.LagBytes), float64(g.CopiesBehindMS)/1000)
}

// Stray says which nodes list monitors that do not belong to the cluster, and what to do about it; ""
// if none does.
func (c Cluster) Stray() string {
	var names []string
	for _, n := range c.Nodes {
		if n.Monitors > len(c.Monitors) {
			names = append(names, n.Name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	return fmt.Sprintf("the -monitors of %s list monitors that do not belong to this cluster: correct them, or add the monitors with client -add-monitor", strings.Join(names, ", "))
}

// Programs yields the name and the program of each monitor, then of each node.
func (c Cluster) Programs(yield func(string, protocol.Program) bool) {
	for _, m := range c.Monitors {
		if !yield(m.Name, m.Program) {
			return
		}
	}
	for _, n := range c.Nodes {
		if !yield(n.Name, n.Program) {
			return
		}
	}
}

// FeaturesOff says which processes keep the features of a newer version off; "" if none does.
func (c Cluster) FeaturesOff() string {
	highest := c.Level
	for _, p := range c.Programs {
		highest = max(highest, p.Level)
	}
	var older []string
	for name, p := range c.Programs {
		if max(p.Level, c.Level) < highest {
			older = append(older, name)
		}
	}
	if len(older) == 0 {
		return ""
	}
	return fmt.Sprintf("the features of level %d are off until all monitors and nodes know them: run the newer version on %s", highest, strings.Join(older, ", "))
}
