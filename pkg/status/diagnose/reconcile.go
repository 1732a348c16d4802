package diagnose

import (
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Reconcile returns a copy of c in which no replica is both in sync and catching up. The monitors know first that a
// replica has joined the in-sync set: its node needs one heartbeat to learn that, and another to report it.
//
// Without a leader, the in-sync sets may be older than the nodes' reports, so c is returned unchanged.
func Reconcile(c wire.Cluster) wire.Cluster {
	if c.Leader == "" || c.SourceNode != "" {
		return c
	}

	inSync := make(map[protocol.MapID][]string, len(c.Maps))
	for _, m := range c.Maps {
		inSync[m.Map] = m.InSync
	}

	c.Nodes = slices.Clone(c.Nodes)
	for i, n := range c.Nodes {
		c.Nodes[i] = reconcileNode(n, inSync)
	}
	return c
}

func reconcileNode(n wire.NodeStatus, inSync map[protocol.MapID][]string) wire.NodeStatus {
	if !slices.ContainsFunc(n.Maps, isCatchingUp) {
		return n
	}

	n.Maps = slices.Clone(n.Maps)
	for i, replica := range n.Maps {
		if isCatchingUp(replica) && !replica.Diverged && slices.Contains(inSync[replica.Map], n.Name) {
			n.Maps[i].State = protocol.StateStandby
			n.Maps[i].Fault = ""
		}
	}

	if n.State == protocol.StateCatchingUp && !slices.ContainsFunc(n.Maps, isCatchingUp) {
		n.State = protocol.StateStandby
	}
	return n
}

func isCatchingUp(replica wire.NodeMapStatus) bool { return replica.State == protocol.StateCatchingUp }
