package uiserver

import (
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// This file computes the node labels in the cluster diagram.

// setLabels sets n's role and activity. A node that sends no heartbeats has no activity, and its
// state takes the place of its role.
func setLabels(n *webui.Node, label diagnose.NodeLabel, status wire.NodeStatus, maps []wire.MapStatus) {
	switch {
	case label.State == diagnose.Unreachable:
		n.Role = "unreachable" // The diagram continues this on its next line.
	case status.State == protocol.StateUnreachable:
		n.Role = label.State
	default:
		n.Role = string(label.Role)
		n.Activity = label.State
	}

	if n.Activity == diagnose.Serving && len(maps) > 1 {
		n.Activity = servingLabel(n.Name, maps)
	}
}

// servingLabel describes how many maps a primary is serving.
func servingLabel(node string, maps []wire.MapStatus) string {
	served := 0
	for _, m := range maps {
		if m.Primary == node && m.Serving {
			served++
		}
	}

	if served == 1 {
		return "serves 1 map"
	}
	return fmt.Sprintf("serves %d maps", served)
}

// upstreamNodes returns the nodes that n replicates from. With chained replication, these are not the primaries.
func upstreamNodes(n wire.NodeStatus, maps map[string]webui.Map) (names []string) {
	for _, replica := range n.Maps {
		m := maps[replica.Name]
		source := replica.Upstream
		if source == "" && slices.Contains(m.InSync, n.Name) { // A node's own status reports no upstream.
			source = m.Primary
		}
		replicating := m.Serving && m.Primary != n.Name && n.State != protocol.StateUnreachable && replica.Fault == ""
		if replicating && source != "" && !slices.Contains(names, source) {
			names = append(names, source)
		}
	}
	return names
}

// describeFailureImpact describes what would happen to a node's maps if its process failed now.
func describeFailureImpact(node string, maps []wire.MapStatus) string {
	var covered, uncovered []string
	successor, reason, hasReplica := "", "", false
	for _, m := range maps {
		hasReplica = hasReplica || slices.Contains(m.InSync, node)
		switch {
		case m.Primary != node || !m.Serving:
		case m.Failover.Candidate != "":
			covered, successor = append(covered, m.Name), diagnose.Successor(m)
		default:
			uncovered, reason = append(uncovered, m.Name), m.Failover.Reason.Error()
		}
	}
	var text []string
	if len(covered) > 0 {
		if len(covered) > 1 {
			successor = "Other nodes"
		}
		text = append(text, successor+" would take over "+nameOrCount(covered)+", and no acknowledged write would be lost.")
	}
	if len(uncovered) > 0 {
		text = append(text, "No node would take over "+nameOrCount(uncovered)+", and requests would wait: "+reason+".")
	}
	switch {
	case len(text) > 0:
		return strings.Join(text, " ")
	case hasReplica:
		return "It is not the primary of any map. " +
			"Writes to its maps would pause briefly, until it is removed from their in-sync sets."
	}
	return "No request would wait: it has no in-sync replica."
}

// nameOrCount returns the name of a single map, or the count if there are several.
func nameOrCount(maps []string) string {
	if len(maps) == 1 {
		return "map " + maps[0]
	}
	return fmt.Sprintf("%d maps", len(maps))
}
