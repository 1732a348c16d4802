package setup

import (
	"fmt"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
)

// This file has the longer messages for the stages that progress.go decides on.

const (
	removedAdvice = "%s was removed from the cluster: to add this machine again, run understudy leave, then understudy join"
	confirmAdvice = "make sure that no other machine runs this node or a copy of its disk, " +
		"and run understudy join --confirm-stopped"
)

func (n nodePlan) movedWithoutPrimary(m wire.MapStatus) string {
	return fmt.Sprintf("%s is registered at %s, but map %s has no primary yet. "+
		"If other nodes have moved too, run understudy join --confirm-stopped on each. Otherwise see understudy status",
		n.name, n.address, m.Name)
}

func (n nodePlan) inSyncWithoutPrimary(m wire.MapStatus) string {
	text := n.name + " is registered, but map " + m.Name + " has no primary: " + m.Failover.Reason.Error()
	if m.Failover.Reason.Code == protocol.ReasonAddressChanged {
		text += ". To confirm the move, " + confirmAdvice
	}
	return text
}

func (n nodePlan) joinedAsSpare(replicationFactor int) string {
	return fmt.Sprintf("%s is a spare because every map already has %d replicas; it will replace a "+
		"lost node. To give it replicas now, run understudy config set replication-factor=%d",
		n.name, replicationFactor, replicationFactor+1)
}

func (n nodePlan) waitingForTimeout(oldAddress string) string {
	return fmt.Sprintf("the monitor admits %s at %s once it reaches it there, and %s has been "+
		"unresponsive for a minute. To skip the wait, %s", n.name, n.address, oldAddress, confirmAdvice)
}

func (n nodePlan) movedWhileInSync(status wire.Cluster) string {
	return fmt.Sprintf("%s now runs at %s, but %s depends on its replica at the old address, "+
		"and the monitor cannot tell a move from an outdated clone: %s",
		n.name, n.address, describeMaps(mapsInSync(status, n.name)), confirmAdvice)
}

// explainLost describes the operator's options for maps that have no primary. join runs neither command itself, because
// both lose acknowledged writes.
func explainLost(status wire.Cluster, maps []string) string {
	text := "no primary serves " + describeMaps(maps) + ". understudy failover --dry-run shows which node is required. " +
		"Proceed only if its data is permanently lost and it stays off. The following loses acknowledged writes:"
	const flags = " --force --reason 'the last in-sync replica is lost' --confirm-stopped"
	var commands []string
	for _, name := range maps[:min(len(maps), maxListedMaps)] {
		if node := bestReplica(status, name); node != "" {
			commands = append(commands, "understudy failover --map "+name+" --to "+node+flags)
		} else {
			commands = append(commands, "understudy backup restore BACKUP"+flags)
		}
	}
	return text + "\n  " + strings.Join(addrlist.Distinct(commands), "\n  ") +
		"\nSee /usr/share/understudy/docs/disaster-recovery.md."
}

// failoverHint returns a message suffix if the cluster still needs a second node.
func (n nodePlan) failoverHint(status wire.Cluster) string {
	if len(status.Nodes) == 1 && !n.startedByInit {
		return ". Failover requires a second node: run the same command on another machine"
	}
	return ""
}
