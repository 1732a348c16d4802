package diagnose

import (
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

const growthRejected = "Writes that add data are rejected, while reads and deletes work"

// memoryRemedy returns the next step and the command for a node whose maps need more memory.
func (c *checker) memoryRemedy(n wire.NodeStatus) (nextStep, command string) {
	remedy := func(give, nodes string) (nextStep, command string) {
		if n.Memory.Explicit {
			return "Restart " + nodes + " with a higher --all-maps-bytes", ""
		}
		return give + " " + nodes + " more than " + protocol.FormatSize(n.Memory.Total) + " of memory, on its machine",
			"understudy join --memory SIZE"
	}

	if n.Async { // Its limit is its own and no request depends on it, so it is no reason to delete production's data.
		return remedy("Give", n.Name)
	}
	return c.rollingRestart(remedy("Delete keys, or give", "one node after the other"))
}

// rollingRestart returns a remedy that restarts each node. If a restart could stop requests or lose a replica, it
// returns what has to happen first.
func (c *checker) rollingRestart(nextStep, command string) (string, string) {
	const reason = ", because changing the limit restarts each node"

	nodes := slices.DeleteFunc(slices.Clone(c.Nodes), func(n wire.NodeStatus) bool { return n.Async || n.Removed })
	if i := slices.IndexFunc(nodes, func(n wire.NodeStatus) bool { return n.Disk.Repairing != "" }); i >= 0 {
		return "Wait until " + nodes[i].Name + " has repaired its journal" + reason, ""
	}

	wanted := min(2, c.Settings.ReplicationFactor, len(nodes))
	if slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool { return len(m.InSync) < wanted }) {
		nextStep, command = "Get a standby in sync first"+reason, ""
	} else {
		// Spares do not matter then, but a node that has just gone down is still listed as in sync.
		nodes = slices.DeleteFunc(nodes, func(n wire.NodeStatus) bool {
			return !slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool { return slices.Contains(m.InSync, n.Name) })
		})
	}

	if i := slices.IndexFunc(nodes, isUnreachable); i >= 0 {
		return "Start " + nodes[i].Name + " first" + reason, ""
	}
	return nextStep, command
}

// checkMemoryLowered reports a node whose --memory exceeds the memory of its machine.
func (c *checker) checkMemoryLowered(n wire.NodeStatus) {
	if n.Memory.Requested == 0 {
		return
	}

	// Round up, because join rejects a size that is lower than the current limit if the data does not fit.
	const mib = 1 << 20
	size := (n.Memory.Total + mib - 1) / mib * mib

	f := Finding{
		Code: MemoryLimitLowered, Subject: Subject{KindNode, n.Name},
		Summary:  "the machine of " + n.Name + " has less memory than its --memory of " + protocol.FormatSize(n.Memory.Requested),
		Impact:   "It uses at most " + protocol.FormatSize(n.Memory.Total) + ", so its maps are full sooner",
		NextStep: "Lower the setting on the machine of " + n.Name + ", and further if an application runs there",
		Command:  "understudy join --memory " + protocol.FormatFlagSize(size),
	}
	if !n.Async {
		f.NextStep, f.Command = c.rollingRestart(f.NextStep, f.Command)
	}
	c.add(f)
}

// checkMemoryFull reports the maps whose primaries are rejecting writes for lack of memory. If the nodes' budget is the
// limit, the cause is a finding of its own, because it names a map that the affected map's users may not see.
func (c *checker) checkMemoryFull() {
	limits := map[protocol.MapID]protocol.MemoryFull{}
	var fullNodes []string
	for _, n := range c.Nodes {
		for _, m := range n.Maps {
			if m.MemoryFull.Limit == 0 || n.State == protocol.StateUnreachable {
				continue
			}
			limits[m.Map] = m.MemoryFull
			if m.MemoryFull.Node != "" {
				fullNodes = append(fullNodes, m.MemoryFull.Node)
			}
		}
	}

	slices.Sort(fullNodes)
	cause := c.addFullNodes(slices.Compact(fullNodes))

	for _, m := range c.Maps {
		switch limit, isFull := limits[m.Map]; {
		case !isFull:
		case limit.Node == "":
			f := Finding{
				Code: MemoryFull, Subject: Subject{KindMap, m.Name},
				mapFormat: "the size limit of " + protocol.FormatSize(limit.Limit) + " is reached in %s",
				Impact:    growthRejected,
				NextStep:  "Delete keys, or raise the limit",
				Command:   "understudy map set " + m.Name + " --limit SIZE",
			}
			if limit.Limit != m.Limit {
				f.NextStep, f.Command = c.rollingRestart("Restart one node after the other with a higher --max-bytes", "")
			}
			if len(limits) == 1 && len(c.Maps) > 1 && c.findings.MaxSeverity() < Critical {
				f.Impact += ". The other maps are served"
			}
			c.add(f)
		default:
			f := Finding{
				Code: MemoryFull, Subject: Subject{KindMap, m.Name}, Cause: cause,
				mapFormat: "no memory is left for %s",
				Impact:    growthRejected,
			}
			f.NextStep, f.Command = c.memoryRemedy(c.node(limit.Node))
			c.add(f)
		}
	}
}

// addFullNodes reports that the named nodes have exhausted their budget for maps. It returns nil if there are none.
func (c *checker) addFullNodes(names []string) *Ref {
	if len(names) == 0 {
		return nil
	}

	var largest wire.MapStatus
	for _, m := range c.Maps {
		isHosted := slices.ContainsFunc(names, func(name string) bool { return slices.Contains(m.Members, name) })
		if isHosted && m.Size.Bytes > largest.Size.Bytes {
			largest = m
		}
	}

	summary := "memory is full on " + strings.Join(names, ", ")
	if largest.Name != "" {
		// The map's size excludes TTLs and the surcharge, so printing it would suggest that memory is left.
		summary += ", where the largest map is " + largest.Name
	}
	f := Finding{
		Code: MemoryFull, Subject: clusterSubject, Summary: summary, Impact: growthRejected,
		Detail: "this is reported for up to a minute after the last rejected write",
	}
	f.NextStep, f.Command = c.memoryRemedy(c.node(names[0]))
	return c.add(f)
}

// describeUnlimited names the largest maps that can take the memory of the others, or returns "".
func (c *checker) describeUnlimited() string {
	const most = 3

	names := c.UnlimitedMaps()
	if len(names) == 0 || len(c.Maps) == 1 {
		return ""
	}
	return "the largest maps without a limit: " + strings.Join(names[:min(len(names), most)], ", ")
}

// node returns the named node, or the zero value.
func (c *checker) node(name string) wire.NodeStatus {
	if i := slices.IndexFunc(c.Nodes, func(n wire.NodeStatus) bool { return n.Name == name }); i >= 0 {
		return c.Nodes[i]
	}
	return wire.NodeStatus{}
}

// currentMemory returns the memory usage of n. If n is down, it prefers a primary's figures to the node's last report.
func (c *checker) currentMemory(n wire.NodeStatus) wire.Memory {
	memory := n.Memory
	if n.State != protocol.StateUnreachable {
		return memory
	}

	for _, m := range c.Maps {
		if capacity := m.Size.Capacity; capacity.Node == n.Name {
			memory.Used, memory.Cached = capacity.Used, capacity.Cached
		}
	}
	return memory
}

// IsNearLimit reports whether c is as full as a node with the finding [MemoryNearLimit]. Caches do not count.
func IsNearLimit(c wire.Capacity) bool {
	return float64(c.Used-c.Cached) > maxMemoryUse*float64(c.Limit)
}
