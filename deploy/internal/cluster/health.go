package cluster

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// maxHeartbeatAge is the greatest age of a healthy node's last heartbeat, unless the node is a follower.
const maxHeartbeatAge = time.Second

// Diagnose returns the first reason why a cluster is not well, or "" if it is well. view is the status from the
// leading monitor, and copies is the wanted number of copies. A cluster is well if all of this holds:
//   - Every monitor is reachable. So is the bucket, if one votes, and each monitor could go on with its vote.
//   - Every node has a recent heartbeat and a settled role.
//   - No process sees another one differently than the monitor does.
//   - Every map has a primary that serves, and exactly the wanted copies in sync.
//   - If several copies are wanted, a standby of every map could take over.
func Diagnose(view wire.Cluster, copies int) string {
	if err := checkReady(view, copies); err != nil {
		return err.Error()
	}
	for _, m := range view.Monitors {
		if !m.Reachable {
			return m.Name + " is not reached"
		}
	}
	nodes := 0 // without followers
	for _, n := range view.Nodes {
		if fault := diagnoseNode(n, copies); fault != "" {
			return fault
		}
		if !n.Async {
			nodes++
		}
	}
	if d := view.Differences(); len(d) > 0 {
		return fmt.Sprintf("%s sees %s %s, and the monitor sees it otherwise", d[0].By, d[0].Of, d[0].Sees)
	}
	for _, m := range view.Maps {
		if fault := diagnoseMap(m, nodes, copies); fault != "" {
			return fault
		}
	}
	return ""
}

// diagnoseMap is the part of [Diagnose] for one map. nodes is the number of nodes without followers.
func diagnoseMap(m wire.MapStatus, nodes, copies int) string {
	switch {
	case len(m.InSync) != copies || len(m.Members) != copies:
		return fmt.Sprintf("%d copies are wanted; members are %s, in sync %s",
			copies, strings.Join(m.Members, ", "), strings.Join(m.InSync, ", "))
	case len(m.Leaving) > 0:
		return strings.Join(m.Leaving, ", ") + " is to leave the in-sync set"
	case len(m.Spares) != nodes-copies:
		return fmt.Sprintf("%d nodes are no members, and spares are %s", nodes-copies, strings.Join(m.Spares, ", "))
	case copies > 1 && !m.Failover.Possible:
		return "nobody could take over: " + m.Failover.Reason
	}
	return ""
}

// diagnoseNode is the part of [Diagnose] for one node.
func diagnoseNode(n wire.NodeStatus, copies int) string {
	healthy := []protocol.State{protocol.StatePrimary, protocol.StateStandby, protocol.StateSpare, protocol.StateAsync}
	if copies == 1 {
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
	case n.Disk.Failed != "":
		return n.Disk.Check(n.Name).Error()
	case n.Disk.Repairing != "":
		return n.Disk.DescribeRepair(n.Name)
	case n.NotFollowing != "":
		return n.NotFollowing
	case n.Async && slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.Fault != "" }):
		return n.Name + " fails to copy a map"
	case n.Maintenance || n.Removed:
		return n.Name + " is kept out by an operator"
	case age < 0 || age > maxAge:
		return fmt.Sprintf("%s was heard %s ago", n.Name, age)
	}
	return ""
}
