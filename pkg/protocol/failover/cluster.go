package failover

import (
	"cmp"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// cluster is what a monitor knows about the cluster: the registry, and the nodes.
type cluster struct {
	cfg           Config
	reg           registry.Registry
	load          map[protocol.UUID]registry.NodeLoad
	registryStuck string // see RegistryStuck
	leader        bool   // this monitor leads the registry
	nodes         map[string]*watchedNode
	// registered and directories have the nodes of the registry: by name, and by data
	// directory. Only adopt changes them. Each judgement of each map looks nodes up.
	registered    []*watchedNode
	directories   map[protocol.UUID]*watchedNode
	refused       refusedNodes
	began         time.Time // when this monitor started
	firstHeard    time.Time // when it first heard a node
	learningSince time.Time // no node is judged until one expiry after it
	whyLearning   string    // a sentence
	changedAt     time.Time // when a map's configuration last changed, or a node came
	handedOverAt  time.Time // when the leadership was last handed over
}

// byUUID returns the registered node with a data directory, or nil.
func (c *cluster) byUUID(u protocol.UUID) *watchedNode { return c.directories[u] }

// Learning reports whether the monitor judges no node yet, because it has just started,
// was suspended, or heard no node at all.
func (c *cluster) Learning(now time.Time) bool {
	return now.Sub(c.learningSince) < time.Duration(c.reg.Settings.HeartbeatExpiry)
}

// WhyLearning returns why the monitor judges no node yet; "" if it does.
func (c *cluster) WhyLearning(now time.Time) string {
	if c.Learning(now) {
		return c.whyLearning
	}
	return ""
}

// NodeState is a node as the monitor sees it.
type NodeState struct {
	Entry         registry.NodeEntry
	Report        protocol.NodeReport
	Heard         time.Time // zero if not heard since the monitor started
	LastHeartbeat time.Time // Heard also counts answers to probes
	Down          bool
	Suspected     bool   // not declared down yet
	Closed        string // a sentence, if no process can connect to it
}

// Nodes returns every registered node, by name.
func (c *cluster) Nodes() []NodeState {
	out := make([]NodeState, 0, len(c.registered))
	for _, w := range c.registered {
		out = append(out, NodeState{Entry: w.entry, Report: w.report, Heard: w.heard, LastHeartbeat: w.lastHeartbeat, Down: w.down, Suspected: w.suspicion != nil, Closed: w.whyClosed()})
	}
	return out
}

// GetsHeartbeats reports whether the named node has sent this monitor a heartbeat within three expiries,
// on a connection that is still open. Answers to probes do not count. One expiry would be too short: an
// overloaded node would get messages with all maps, and these would make its heartbeats later still.
func (c *cluster) GetsHeartbeats(name string, now time.Time) bool {
	w := c.nodes[name]
	return w != nil && w.closedAt == 0 && now.Sub(w.lastHeartbeat) <= 3*w.expiry()
}

// heardNodes returns, by name, the registered nodes that have been heard and are not
// down, stopping, in maintenance, removed or followers.
func (c *cluster) heardNodes() []*watchedNode {
	var out []*watchedNode
	for _, w := range c.registered {
		if !w.heard.IsZero() && !w.down && !w.entry.Maintenance && !w.entry.Removed && !w.report.Stopping && !w.isFollower() {
			out = append(out, w)
		}
	}
	return out
}

// byLoad orders nodes for a new copy: the one with the fewest copies first.
func (c *cluster) byLoad(a, b *watchedNode) int {
	return cmp.Compare(c.load[a.entry.UUID].Copies, c.load[b.entry.UUID].Copies)
}

// totalSilence returns for how long no node at all has been heard, if that is at least an expiry,
// and else 0. Then the fault is probably this monitor's network. When nodes are heard again,
// the monitor must wait for all of them. Otherwise the first one could be promoted although
// the primary is up. Followers do not count: they are on another network.
func (c *cluster) totalSilence(now time.Time) time.Duration {
	last, nodes := c.began, 0
	for _, w := range c.registered {
		if !w.isFollower() {
			last, nodes = later(last, w.heard), nodes+1
		}
	}
	silence := now.Sub(last)
	if nodes < 2 || c.Learning(now) || silence < time.Duration(c.reg.Settings.HeartbeatExpiry) {
		return 0
	}
	return silence
}

// ahead returns a node that reports a higher epoch or version of a map than the registry's,
// or a stamp that the registry does not know: the first by name, or nil. That can also be a
// node that joined after the copy was made, and is refused.
func (c *cluster) ahead(rec protocol.MapConfig) (first *watchedNode) {
	for _, w := range c.registered {
		r := w.report.Map(rec.Map)
		if r.Epoch > rec.Epoch || r.Version > rec.Version || !c.reg.Stamps.Knows(w.report.Stamp) {
			first = w
			break
		}
	}
	for _, n := range c.refused {
		r := n.report
		if r.Cluster == c.reg.Cluster && !c.reg.Stamps.Knows(r.Stamp) && (first == nil || r.Name < first.name) {
			first = &watchedNode{name: r.Name, report: r}
		}
	}
	return first
}
