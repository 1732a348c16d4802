package diagnose

import (
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// A monitor without a quorum cannot tell a failed process from one that is serving on the other side of a partition.
// Its status must not call that process down, because an operator who then recovers this side creates a second primary.

// Unreachable is how a monitor without a quorum describes a process that does not respond.
const Unreachable = "unreachable from here"

const checkOtherSide = "Check the network, and run understudy status on the other side, which may be serving"

// LacksQuorum reports whether c comes from a monitor that has no leader and cannot reach a quorum of monitors.
func LacksQuorum(c wire.Cluster) bool {
	processes := c.MonitorProcesses()
	reachable := 0
	for _, m := range processes {
		if m.Reachable {
			reachable++
		}
	}
	return c.SourceNode == "" && c.Leader == "" && reachable < len(processes) && reachable <= len(processes)/2
}

// IsSyncUnknown reports whether a standby may have left an in-sync set that c still lists it in, because neither a
// quorum nor that map's primary is reachable.
func IsSyncUnknown(c wire.Cluster, standby string) bool {
	return LacksQuorum(c) && slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool {
		isLostPrimary := func(n wire.NodeStatus) bool { return n.Name == m.Primary && isUnreachable(n) }
		return slices.Contains(m.InSync, standby) && slices.ContainsFunc(c.Nodes, isLostPrimary)
	})
}

func isUnreachable(n wire.NodeStatus) bool { return n.State == protocol.StateUnreachable }

// checkPartition reports that the other monitor has acquired the witness and continued without this one. The witness
// does not show whether that monitor is still running.
func (c *checker) checkPartition() {
	witness, _ := c.Witness()
	monitors := c.MonitorProcesses()
	if !c.lacksQuorum || !witness.Reachable || len(monitors) != 2 {
		return
	}

	self, other := monitors[0], monitors[1]
	if other.Reachable {
		self, other = other, self
	}
	if !slices.Equal(witness.InSync, []string{other.Name}) {
		return
	}

	summary := "this machine is partitioned from " + other.Name + ", which holds the tiebreaker"
	if len(c.Nodes) > 0 && !slices.ContainsFunc(c.Nodes, isUnreachable) {
		summary = "monitor " + self.Name + " is partitioned from " + other.Name + ", which holds the tiebreaker"
	}
	nextStep := "Run understudy status on the machine of " + other.Name + ", and repair the network between them"
	if c.Cluster.Cluster == "" { // It has just booted, so the other machine is more likely still off.
		summary = "this machine is waiting for " + other.Name + ", which holds the tiebreaker"
		nextStep = "Start the machine of " + other.Name + ", or if it is on, repair the network between them"
	}

	c.add(Finding{
		Code: MonitorPartitioned, Subject: clusterSubject,
		Summary:  summary,
		Impact:   "The other machine took over, so recovering this one could create two primaries",
		NextStep: nextStep,
		Detail:   self.WitnessFault,
	})
}
