package page

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// This file has the labels of each machine in the drawing, and the headline that names the machine at fault.

// These are the values of [Node.Role] for a node that is not heard.
const (
	roleDown = "down"
	// roleSilent is for a node that may well run: another node reaches it, or it was never heard here.
	roleSilent = "no answer"
)

// maxNamedMachines is how many machines a headline names. The rest are only counted.
const maxNamedMachines = 3

// cause returns a headline such as "app1 is down", or "" if no machine explains why the cluster is not well. The nodes
// of v must be those of c.
func (v *View) cause(c wire.Cluster) string {
	if c.ByNode != "" {
		return "No monitor answers"
	}
	var down, silent []string
	// The node that was heard last comes first, because its failure is the most recent.
	for _, n := range slices.SortedStableFunc(slices.Values(v.Nodes), func(a, b Node) int {
		return cmp.Compare(a.AgeMS, b.AgeMS)
	}) {
		switch n.Role {
		case roleDown:
			down = append(down, n.Name)
		case roleSilent:
			silent = append(silent, n.Name)
		}
	}
	for _, m := range v.Monitors {
		if !m.Reachable {
			silent = append(silent, m.Name)
		}
	}
	switch {
	case len(down) > 0:
		return machinesPhrase(down, "is", "are") + " down"
	case len(silent) > 0:
		return machinesPhrase(silent, "does", "do") + " not answer"
	}
	for _, health := range []Health{Failure, Warning} {
		for i, n := range c.Nodes {
			if _, clause := condition(n); clause != "" && v.Nodes[i].Health == health {
				return n.Name + " " + clause
			}
		}
	}
	if c.Settings.Paused {
		return "Automatic failover is paused"
	}
	return v.bucketCause()
}

// bucketCause returns a headline if a monitor could not get the bucket's vote, and otherwise "".
func (v *View) bucketCause() string {
	var lacking []string
	for _, m := range v.Monitors {
		if m.LacksBucket {
			lacking = append(lacking, m.Name)
		}
	}
	switch {
	case len(lacking) > 0:
		return machinesPhrase(lacking, "cannot", "cannot") + " use the bucket"
	case v.Bucket != nil && !v.Bucket.Reachable:
		return "The bucket cannot be reached"
	}
	return ""
}

// machinesPhrase begins a sentence about some machines, with the singular or the plural of a verb.
func machinesPhrase(names []string, one, several string) string {
	switch last := len(names) - 1; {
	case last == 0:
		return names[0] + " " + one
	case last < maxNamedMachines:
		return strings.Join(names[:last], ", ") + " and " + names[last] + " " + several
	}
	return fmt.Sprintf("%s and %d others %s", names[0], len(names)-1, several)
}

// condition returns what keeps a running node from its usual work: as a label, and as a clause that follows its name.
// Both are "" if nothing does.
func condition(n wire.NodeView) (label, clause string) {
	switch {
	case n.Closed != "":
		return "port closed", "accepts no connections"
	case n.State == protocol.StateCorrupt:
		return "data damaged", "has damaged data"
	case n.Disk.Gone:
		return "data gone", "has lost its data directory"
	case n.Disk.Failed != "":
		return "disk failed", "has a failed disk"
	case n.Disk.Full:
		return "disk full", "has a full disk"
	case n.Removed:
		return "removed", "is removed"
	case n.Maintenance:
		return "maintenance", "is in maintenance"
	case n.State == protocol.StateStarting:
		return "starting", "is starting"
	case n.State == protocol.StateCatchingUp:
		return "catching up", "is catching up"
	case n.State == protocol.StateDraining:
		return "handing over", "is handing over"
	case n.State == protocol.StateFenced:
		return "not serving", "has stopped serving"
	case n.VirtualAddress.Trouble != "":
		return "address fails", "cannot use the virtual address"
	case followerProblem(n) != "":
		return "behind", "is behind"
	}
	return "", ""
}

// describe sets the role of a node, and what it does. Primaries and Copies must be set.
func (n *Node) describe(status wire.NodeView, c wire.Cluster, maps []Map) {
	switch {
	case status.State == protocol.StateUnreachable:
		n.Role = roleDown
		reached := slices.ContainsFunc(c.Differences(), func(d wire.Difference) bool { return d.Of == n.Name })
		if reached || n.AgeMS < 0 {
			n.Role = roleSilent
		}
		return
	case n.Primaries > 0:
		n.Role, n.Doing = "primary", servingLabel(n.Name, maps)
	case status.Follower:
		n.Role, n.Doing = "follower", "extra copy"
	case status.State == protocol.StateSpare:
		n.Role, n.Doing = "spare", "not in use"
	case n.Copies > 0:
		n.Role, n.Doing = "standby", "in sync"
	default:
		n.Role, n.Doing = "standby", "not in sync"
	}
	if label, _ := condition(status); label != "" {
		n.Doing = label
	}
}

// servingLabel says how many maps a primary serves.
func servingLabel(node string, maps []Map) string {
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
	}
	return "serves " + countOf(served, "map", "maps")
}

// sourcesOf returns the nodes from which a node gets writes. In a chain these are not the primaries.
func sourcesOf(n wire.NodeView, maps map[string]Map) (names []string) {
	for _, replica := range n.Maps {
		m := maps[replica.Name]
		source := replica.Upstream
		if source == "" && slices.Contains(m.InSync, n.Name) { // A node's own status names no upstream.
			source = m.Primary
		}
		flows := m.Serving && m.Primary != n.Name && n.State != protocol.StateUnreachable && replica.Trouble == ""
		if flows && source != "" && !slices.Contains(names, source) {
			names = append(names, source)
		}
	}
	return names
}
