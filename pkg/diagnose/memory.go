package diagnose

import (
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

const growthRejected = "Writes that add data are rejected, while reads and deletes work"

// cacheAdvice follows the other remedies for full memory.
const cacheAdvice = ", or run understudy redis cache --map NAME --db 1 --size 256MiB"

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
			c.add(Finding{
				Code: MemoryFull, Subject: Subject{KindMap, m.Name},
				mapFormat: "the size limit of " + protocol.FormatSize(limit.Limit) + " is reached in %s",
				Impact:    growthRejected,
				NextStep:  "Delete keys, raise --max-bytes" + cacheAdvice,
			})
		default:
			c.add(Finding{
				Code: MemoryFull, Subject: Subject{KindMap, m.Name}, Cause: cause,
				mapFormat: "no memory is left for %s",
				Impact:    growthRejected,
				NextStep:  "Delete keys, add memory to the nodes" + cacheAdvice,
			})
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
	return c.add(Finding{
		Code: MemoryFull, Subject: clusterSubject,
		Summary:  summary,
		Impact:   growthRejected,
		NextStep: "Delete keys, add memory to the nodes" + cacheAdvice,
	})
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
