package uiserver

import (
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// This file computes the node labels in the cluster diagram.

// setLabels sets n's role and activity from its status and findings. n.Primaries and n.Replicas must already be set.
func setLabels(n *webui.Node, status wire.NodeStatus, findings diagnose.Findings, maps []wire.MapStatus) {
	switch {
	case findings.Has(diagnose.NodeDataMissing):
		n.Role = "no data"
	case status.State == protocol.StateUnreachable && (findings.Has(diagnose.PartialPartition) || n.HeartbeatAgeMS < 0):
		n.Role = "unresponsive" // It may be running: another node reaches it, or it has never sent a heartbeat here.
	case status.State == protocol.StateUnreachable:
		n.Role = "down"
	case n.Primaries > 0:
		n.Role, n.Activity = "primary", servingLabel(n.Name, maps)
	case status.Async:
		n.Role, n.Activity = "async", "async replica"
	case status.State == protocol.StateSpare:
		n.Role, n.Activity = "spare", "not in use"
	case n.Replicas > 0:
		n.Role, n.Activity = "standby", "in sync"
	default:
		n.Role, n.Activity = "standby", "not in sync"
	}
	if label := findings.FaultLabel(status); label != "" && n.Activity != "" {
		n.Activity = label
	}
}

// qualifyLabels replaces the labels of n that a monitor without a quorum cannot know to be true.
func qualifyLabels(n *webui.Node, status wire.NodeStatus, c wire.Cluster) {
	switch {
	case status.State == protocol.StateUnreachable && diagnose.LacksQuorum(c):
		n.Role = "unreachable"
	case status.State != protocol.StateUnreachable && n.Primaries == 0 && diagnose.IsSyncUnknown(c, n.Name):
		n.Activity = "sync unknown"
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
	switch {
	case served == 0:
		return "not serving"
	case len(maps) == 1:
		return "serving"
	case served == 1:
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
