package setup

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
)

// This file derives a joining node's progress from the cluster status.

// stage is a step in a node's progress toward being in sync.
type stage uint8

const (
	unregistered stage = iota // the monitor does not list this incarnation of the node
	rejected                  // the monitor will never accept the node in its current state
	moving                    // the monitor is waiting for the node's old address to time out
	unconfirmed               // the node moved while in sync, so only an operator can admit it
	faulty                    // a machine or network fault prevents the node from working
	blocked                   // the node cannot sync without operator action
	syncing
	ready
)

const (
	// settleDelay is how long a node must remain faulty or blocked before join reports it. Every new node passes
	// through these stages, because other nodes probe it only once a second.
	settleDelay = 10 * time.Second
	// registerTimeout limits the wait for a new node to be registered.
	registerTimeout = 30 * time.Second
	// rejectDelay is how long a rejection must persist to be considered final, since it may come from a monitor that is
	// catching up.
	rejectDelay = time.Second
	// moveTimeout limits the wait for admission at a new address, which normally takes a minute.
	moveTimeout = 2 * time.Minute
)

// progress is a stage and its description for the operator.
type progress struct {
	stage stage
	text  string
}

// progress returns the progress of the node with the given identity. before is the cluster status from before the node
// started.
func (n nodePlan) progress(before, status wire.Cluster, id identity) progress {
	node := nodeByName(status, n.name)
	if node.Name == "" || node.UUID != id.UUID || node.Incarnation.Count != id.Incarnations || node.Address != n.address {
		return progress{stage: unregistered}
	}
	if node.Removed {
		return progress{rejected, fmt.Sprintf(removedAdvice, n.name)}
	}
	if err := checkNodeFaults(status, node); err != nil {
		return progress{faulty, err.Error()}
	}

	// A node cannot sync a map that has no primary.
	if i := slices.IndexFunc(status.Maps, isUnserved); i >= 0 && !n.isReplacement {
		m := status.Maps[i]
		switch isInSync := slices.Contains(m.InSync, n.name); {
		case n.addressChanged && isInSync && !n.confirmStopped:
			return progress{unconfirmed, n.movedWhileInSync(status)}
		case n.addressChanged:
			return progress{blocked, n.movedWithoutPrimary(m)}
		case isInSync: // Its replica is not lost, so a forced failover would be the wrong advice.
			return progress{blocked, n.inSyncWithoutPrimary(m)}
		}
	}
	if err := checkCanSync(status, node); err != nil {
		return progress{blocked, n.name + " is registered, but cannot sync: " + err.Error()}
	}

	// Consider only the maps that the node should replicate.
	var synced, missing []string
	for _, m := range status.Maps {
		switch {
		case node.Async && hasCaughtUp(before, node, m), !node.Async && slices.Contains(m.InSync, n.name):
			synced = append(synced, m.Name)
		case node.Async, slices.Contains(m.Members, n.name), needsMember(status, m):
			missing = append(missing, m.Name)
		}
	}

	switch {
	case len(missing) > 0:
		return progress{syncing, n.name + " is not yet in sync with " + describeMaps(missing)}
	case node.Async:
		return progress{ready, n.name + " is an asynchronous standby and has replicated " + describeMaps(synced)}
	case len(synced) == 0:
		return progress{ready, n.joinedAsSpare(status.Settings.ReplicationFactor)}
	}
	return progress{ready, n.name + " is in sync with " + describeMaps(synced) + n.failoverHint(status)}
}

func isUnserved(m wire.MapStatus) bool { return !m.Serving && !m.Hidden }

// admission returns the progress of a node that the monitor has not registered. self is the node's own report, or zero
// if it is not responding. isMember is true if it previously belonged to the cluster.
func (n nodePlan) admission(status wire.Cluster, self admin.Readiness, isMember bool) progress {
	node := nodeByName(status, n.name)
	text := "the monitor has not registered " + n.name + ": " + cmp.Or(self.Reason, "see journalctl -u understudy-node")
	var unsafeStep string
	for _, other := range status.Rejected {
		if other.Name == n.name && other.Address == n.address {
			unsafeStep = cmp.Or(unsafeStep, other.Rejection.UnsafeStep)
		}
	}
	if unsafeStep != "" {
		text += ". " + unsafeStep
	}

	hasMoved := n.addressChanged && node.Address != n.address && !isUp(node) && self.Name != ""
	switch code := self.Rejection; {
	case code == problem.Forbidden && isMember && node.Name == "": // The same code is used for node limits.
		return progress{rejected, fmt.Sprintf(removedAdvice, n.name)}
	case code == problem.Forbidden, code == problem.WrongCluster, code == problem.UnsupportedVersion,
		code == problem.StaleRegistry:
		return progress{rejected, text}
	case hasMoved && len(mapsInSync(status, n.name)) > 0:
		return progress{unconfirmed, n.movedWhileInSync(status)}
	case hasMoved:
		return progress{moving, n.waitingForTimeout(node.Address)}
	case code == "" && isMember:
		return progress{syncing, n.name + " is starting"} // It may be replaying a long journal.
	}
	return progress{unregistered, text}
}

// checkNodeFaults returns an error if a machine or network fault prevents the node from working.
func checkNodeFaults(status wire.Cluster, node wire.NodeStatus) error {
	switch {
	case !isUp(node):
		return fmt.Errorf("%s is not sending heartbeats: see journalctl -u understudy-node", node.Name)
	case node.Disk.Full:
		return fmt.Errorf("%s has a full disk: free space in %s", node.Name, dataDir(kindNode))
	}
	for _, other := range status.Nodes {
		// Asynchronous standbys and regular nodes do not probe each other.
		if other.Name != node.Name && isUp(other) && !other.Async && !node.Async && other.PeerStatus[node.Name] != wire.PeerUp {
			return fmt.Errorf("%s at %s cannot reach %s at %s: allow TCP port %s between the nodes in both "+
				"directions, or specify an address that all machines can reach with --listen",
				other.Name, other.Address, node.Name, node.Address, addrlist.Port(node.Address))
		}
	}
	if fault := cmp.Or(node.UnreachableReason, node.AsyncRejection); fault != "" {
		return errors.New(fault)
	}
	return node.Disk.Check(node.Name)
}

// checkCanSync returns an error that includes the remedy if the node cannot sync without operator action.
func checkCanSync(status wire.Cluster, node wire.NodeStatus) error {
	if node.Maintenance {
		return fmt.Errorf("it is in maintenance. To end it, run: understudy node maintenance %s off", node.Name)
	}
	if names := status.NodesForRebuild(); len(names) > 0 {
		return fmt.Errorf("the monitor is new and does not know the cluster whose data is on %s. "+
			"Run understudy join there with the new token, "+
			"or see /usr/share/understudy/docs/disaster-recovery.md#replace-the-monitor",
			strings.Join(names, ", "))
	}
	var unserved []string
	for _, m := range status.Maps {
		if m.Epoch == 0 {
			return fmt.Errorf("map %s has no primary yet: %s", m.Name, m.Failover.Reason.Error())
		}
		if isUnserved(m) {
			unserved = append(unserved, m.Name)
		}
	}
	if len(unserved) > 0 && status.Settings.Paused {
		return fmt.Errorf("no primary serves %s, and failover is paused. To resume it, run: understudy config set paused=false",
			describeMaps(unserved))
	}
	if len(unserved) > 0 {
		return errors.New(explainLost(status, unserved))
	}
	for _, replica := range node.Maps {
		if replica.Fault != "" {
			return fmt.Errorf("replication of map %s failed and is being retried: %s", replica.Name, replica.Fault)
		}
	}
	return nil
}

// bestReplica returns the running node with the most up-to-date replica of a map, or "" if no node has any records.
func bestReplica(status wire.Cluster, mapName string) (node string) {
	var best protocol.Position
	for _, n := range status.Nodes {
		for _, replica := range n.Maps {
			if isUp(n) && replica.Name == mapName && replica.Position.Seq > 0 && replica.Position.Compare(best) > 0 {
				node, best = n.Name, replica.Position
			}
		}
	}
	return node
}

// hasCaughtUp reports whether an asynchronous standby has every write that the map had before the standby started.
// Under load, it would never catch up with the latest write.
func hasCaughtUp(before wire.Cluster, node wire.NodeStatus, m wire.MapStatus) bool {
	var target protocol.Seq
	if i := slices.IndexFunc(before.Maps, func(old wire.MapStatus) bool { return old.Map == m.Map }); i >= 0 {
		target = before.Maps[i].Size.Writes
	}
	return slices.ContainsFunc(node.Maps, func(r wire.NodeMapStatus) bool { return r.Map == m.Map && r.Position.Seq >= target })
}

// needsMember reports whether the monitor is about to add a member to the map, which could be the new node.
// Replacements more than replaceDelay away are ignored.
func needsMember(status wire.Cluster, m wire.MapStatus) bool {
	replaceAfter := time.Duration(status.Settings.ReplaceAfter)
	isLost := func(name string) bool {
		n := nodeByName(status, name)
		return !isUp(n) && !n.Maintenance && replaceAfter > 0 && replaceAfter <= replaceDelay
	}
	return len(m.Members) < status.Settings.ReplicationFactor || slices.ContainsFunc(m.Members, isLost)
}
