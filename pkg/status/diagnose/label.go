package diagnose

import (
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// States of a [NodeLabel] to which a display may add details.
const (
	Down    = "down"
	Serving = "serving"
)

// NodeLabel describes a node in a few words, for a table or a diagram.
type NodeLabel struct {
	// Role is the most important role that the registry assigns to the node, whether or not it is running: primary,
	// asynchronous standby, standby or spare.
	Role  protocol.State
	State string // such as "in sync" or "disk full"
}

// stateLabels describes the states of a node that is not ready.
var stateLabels = map[protocol.State]string{
	protocol.StateStarting:   "starting",
	protocol.StateCatchingUp: "catching up",
	protocol.StateDraining:   "handing over",
	protocol.StateFenced:     "not serving",
}

// NodeLabel returns the label of n. f must be the findings of c.
func (f Findings) NodeLabel(c wire.Cluster, n wire.NodeStatus) NodeLabel {
	role := nodeRole(c, n)
	own := f.ForSubject(Subject{KindNode, n.Name})
	impairment, isImpaired := own.Impairment(n.Name)

	switch {
	case !isImpaired:
		return NodeLabel{role, activity(c, n, role)}
	case impairment.Code == NodeDown && LacksQuorum(c):
		return NodeLabel{role, Unreachable}
	case impairment.Code == NodeDown && (own.Has(PartialPartition) || n.HeartbeatAgeMS < 0):
		return NodeLabel{role, "unresponsive"} // It may be running: another node reaches it, or this monitor has just started.
	case impairment.Code == NodeNotReady && own.Has(ReplicationFailing):
		return NodeLabel{role, "not replicating"}
	case impairment.Code == NodeNotReady && stateLabels[n.State] != "":
		return NodeLabel{role, stateLabels[n.State]}
	}
	return NodeLabel{role, impairment.Code.definition().Label}
}

func nodeRole(c wire.Cluster, n wire.NodeStatus) protocol.State {
	isStandby := func(m wire.MapStatus) bool {
		return slices.Contains(m.Members, n.Name) || slices.Contains(m.InSync, n.Name)
	}

	switch {
	case slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool { return m.Primary == n.Name }):
		return protocol.StatePrimary
	case n.Async:
		return protocol.StateAsync
	case slices.ContainsFunc(c.Maps, isStandby):
		return protocol.StateStandby
	}
	return protocol.StateSpare
}

// activity returns the state of a node that is not impaired.
func activity(c wire.Cluster, n wire.NodeStatus, role protocol.State) string {
	isUnserved := func(m wire.MapStatus) bool { return m.Primary == n.Name && !m.Serving && !m.Hidden }
	isBehind := func(m wire.MapStatus) bool {
		return slices.Contains(m.Members, n.Name) && !slices.Contains(m.InSync, n.Name)
	}

	switch {
	case slices.ContainsFunc(c.Maps, isUnserved):
		return "not serving"
	case role == protocol.StatePrimary:
		return Serving
	case role == protocol.StateAsync:
		return "replicating"
	case role == protocol.StateSpare:
		return "idle"
	case slices.ContainsFunc(c.Maps, isBehind):
		return "not in sync"
	case IsSyncUnknown(c, n.Name):
		return "sync unknown"
	}
	return "in sync"
}
