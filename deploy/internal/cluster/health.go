package cluster

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// maxHeartbeatAge is the maximum age of a healthy node's last heartbeat. It does not apply to asynchronous standbys.
const maxHeartbeatAge = time.Second

// Diagnose returns the first reason why a cluster is unhealthy, or "" if it is healthy. status is reported by
// the leader, and replicas is the replication factor. A cluster is healthy if:
//   - Every monitor is reachable. If there is a witness, it is reachable too, and either monitor could form a quorum
//     with it.
//   - Every node has a recent heartbeat and a stable role, and has deleted its stray replicas.
//   - No process disagrees with the monitor about the state of another.
//   - Every map has a serving primary and exactly the configured number of in-sync replicas.
//   - Every map can fail over, unless the replication factor is 1.
func Diagnose(status wire.Cluster, replicas int) string {
	if err := checkReady(status, replicas); err != nil {
		return err.Error()
	}
	for _, m := range status.Monitors {
		if !m.Reachable {
			return m.Name + " is unreachable"
		}
	}
	nodes := 0 // excluding asynchronous standbys
	for _, n := range status.Nodes {
		if fault := diagnoseNode(n, replicas); fault != "" {
			return fault
		}
		if !n.Async {
			nodes++
		}
	}
	if d := status.Disagreements(); len(d) > 0 {
		return fmt.Sprintf("%s sees %s %s, but the monitor disagrees", d[0].Observer, d[0].Subject, d[0].Status)
	}
	for _, m := range status.Maps {
		if fault := diagnoseMap(m, nodes, replicas); fault != "" {
			return fault
		}
	}
	return ""
}

// diagnoseMap implements [Diagnose] for one map. nodes is the node count, excluding asynchronous standbys.
func diagnoseMap(m wire.MapStatus, nodes, replicas int) string {
	switch {
	case len(m.InSync) != replicas || len(m.Members) != replicas:
		return fmt.Sprintf("replication factor is %d; members are %s, in sync %s",
			replicas, strings.Join(m.Members, ", "), strings.Join(m.InSync, ", "))
	case len(m.Leaving) > 0:
		return strings.Join(m.Leaving, ", ") + " is leaving the in-sync set"
	case len(m.Spares) != nodes-replicas:
		return fmt.Sprintf("%d nodes are not members, but the spares are %s", nodes-replicas, strings.Join(m.Spares, ", "))
	case replicas > 1 && !m.Failover.Possible:
		return "failover is not possible: " + m.Failover.Reason.Error()
	}
	return ""
}

// diagnoseNode implements [Diagnose] for one node.
func diagnoseNode(n wire.NodeStatus, replicas int) string {
	healthy := []protocol.State{protocol.StatePrimary, protocol.StateStandby, protocol.StateSpare, protocol.StateAsync}
	if replicas == 1 {
		healthy = append(healthy, protocol.StatePrimaryAlone)
	}
	age := time.Duration(n.HeartbeatAgeMS) * time.Millisecond
	maxAge := maxHeartbeatAge
	if n.Async {
		maxAge = protocol.AsyncStandbyTimeout
	}
	switch {
	case !slices.Contains(healthy, n.State):
		return fmt.Sprintf("%s is %s", n.Name, n.State)
	case n.Disk.Failure != "":
		return n.Disk.Check(n.Name).Error()
	case n.Disk.Repairing != "":
		return n.Name + " is repairing a corrupt file: " + n.Disk.Repairing
	case n.AsyncRejection != "":
		return n.AsyncRejection
	case n.Async && slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.Fault != "" }):
		return n.Name + " is failing to replicate a map"
	case slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.WriteDelayMS > 0 }):
		return n.Name + " is slow"
	case !n.Async && slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.State == protocol.StateSpare }):
		return n.Name + " has a stray replica"
	case n.Maintenance || n.Removed:
		return n.Name + " is in maintenance or removed"
	case age < 0 || age > maxAge:
		return fmt.Sprintf("%s was last seen %s ago", n.Name, age)
	}
	return ""
}
