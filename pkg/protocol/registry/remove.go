package registry

import (
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MaxRemoved bounds the removed data directories that the registry remembers.
const MaxRemoved = 256

// apply marks a node as removed. The monitor's rules then take it out of its maps, and
// delete its entry once it has stopped.
func (c Remove) apply(g Registry, at time.Time) (Registry, error) {
	n, ok := g.Nodes[c.Node]
	switch {
	case !ok:
		return g, problem.Errorf(problem.NotFound, "no node is named %q", c.Node)
	case n.Removed:
		return g, nil
	}
	for _, id := range slices.Sorted(maps.Keys(g.Maps)) {
		r := g.Maps[id]
		switch {
		case r.Epoch == 0 && r.IsMember(n.UUID):
			return g, problem.Errorf(problem.StaleVersion, "map %s has no primary yet, and %s may become it: wait until it has one", g.MapName(id), c.Node)
		case len(r.InSync) == 1 && r.IsInSync(n.UUID), len(r.Members) == 1 && r.IsMember(n.UUID):
			return g, problem.Errorf(problem.WouldLoseData, "%s holds the only copy of map %s: bring another node in sync first, which -status shows", c.Node, g.MapName(id))
		case r.Epoch > 0 && r.Primary.UUID == n.UUID:
			return g, problem.Errorf(problem.StaleVersion, "%s is the primary of map %s: change that with client -switchover first", c.Node, g.MapName(id))
		case r.IsMember(n.UUID) && !g.staysWithout(r, n.UUID):
			return g, problem.Errorf(problem.WouldLoseData, "%s is the last member of map %s that is not removed: start another node first", c.Node, g.MapName(id))
		}
	}
	n.Removed = true
	g.Nodes = maps.Clone(g.Nodes)
	g.Nodes[c.Node] = n
	g = g.followersChanged()
	detail := c.Node + " is removed from the cluster"
	if c.By != "" {
		detail += ", by " + c.By
	}
	return g.note(HistoryEvent{Kind: "removed", Node: c.Node, Detail: detail}, at), nil
}

// staysWithout reports whether a member other than u stays in the map. If all members
// were marked as removed, each would wait for another to take over.
func (g Registry) staysWithout(r protocol.MapConfig, u protocol.UUID) bool {
	return slices.ContainsFunc(r.Members, func(other protocol.UUID) bool {
		n, ok := g.NodeOf(other)
		return other != u && ok && !n.Removed
	})
}

// apply deletes the entry of a removed node that is in no map any more. It remembers
// the data directories, so that they cannot register again.
func (c Forget) apply(g Registry, at time.Time) (Registry, error) {
	n, ok := g.Nodes[c.Node]
	switch {
	case !ok || n.UUID != c.UUID || n.Boot != c.Boot:
		return g, problem.Errorf(problem.StaleVersion, "boot %s of %s is not the one that is registered", c.Boot, c.Node)
	case !n.Removed:
		return g, problem.Errorf(problem.StaleVersion, "%s is not to be removed", c.Node)
	case g.IsUsed(n.UUID):
		return g, problem.Errorf(problem.StaleVersion, "%s is still in a map", c.Node)
	}
	g.Nodes = maps.Clone(g.Nodes)
	delete(g.Nodes, c.Node)
	g.Removed = append(slices.Clip(g.Removed), n.UUID)
	for _, r := range n.Replaced {
		if !slices.Contains(g.Removed, r.UUID) {
			g.Removed = append(g.Removed, r.UUID)
		}
	}
	if len(g.Removed) > MaxRemoved {
		g.Removed = slices.Clone(g.Removed[len(g.Removed)-MaxRemoved:])
	}
	return g.note(HistoryEvent{Kind: "forgotten", Node: c.Node, Detail: c.Node + " is gone and forgotten"}, at), nil
}

// IsUsed reports whether a configuration names the data directory.
func (g Registry) IsUsed(u protocol.UUID) bool {
	for _, r := range g.Maps {
		if r.IsMember(u) || r.IsInSync(u) || r.Primary.UUID == u {
			return true
		}
	}
	return false
}

// RefuseRemoved returns a refusal if the data directory was removed from the cluster,
// or nil.
func (g Registry) RefuseRemoved(name string, u protocol.UUID) error {
	if !slices.Contains(g.Removed, u) {
		return nil
	}
	return problem.Errorf(problem.Forbidden, "the data directory of %s was removed from the cluster: start it with an empty one to have it join again", name)
}
