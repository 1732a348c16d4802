package registry

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// NodeEntry is what the registry stores about one node. The node's configured name is
// the key.
type NodeEntry struct {
	Name        string        `json:"name"`
	UUID        protocol.UUID `json:"uuid"`
	Boot        protocol.Boot `json:"boot"`
	Address     string        `json:"address"`
	Priority    int           `json:"priority"`
	Maintenance bool          `json:"maintenance,omitempty"`
	// Follower means that the node copies all maps, and is a member of none.
	Follower bool `json:"follower,omitempty"`
	// Program is what the registered boot runs.
	Program protocol.Program `json:"program,omitzero"`
	// Removed means that an operator has removed the node from the cluster.
	Removed bool `json:"removed,omitempty"`
	// Replaced lists the earlier boots and directories of this name, newest last, at
	// most MaxReplaced. They are refused if they try to register again.
	Replaced []protocol.ReplicaBoot `json:"replaced,omitempty"`
	// Committed has the highest position of each map that was known to be committed
	// when this boot registered. If a replica in sync has less, its directory is an
	// older copy.
	Committed map[protocol.MapID]protocol.Position `json:"committed,omitempty"`
}

// MaxReplaced bounds the replaced boots that a node entry remembers, and MaxNodes the nodes of a
// cluster.
const (
	MaxReplaced = 32
	MaxNodes    = 1000
)

func (c Register) apply(g Registry, at time.Time) (Registry, error) {
	n := c.Node
	if g.Cluster == "" {
		return g, problem.Errorf(problem.WrongCluster, "the registry has not been founded yet")
	}
	old, known := g.Nodes[n.Name]
	if r := c.check(g, old, known); r != nil {
		return g, r
	}
	// A removed node that returns with a new directory is a new node.
	if !old.Removed || old.UUID == n.UUID {
		n.Maintenance, n.Removed = old.Maintenance, old.Removed
	}
	n.Replaced, n.Committed = old.Replaced, old.Committed
	newUUID := known && old.UUID != n.UUID
	newBoot := known && old.Boot != n.Boot
	if newUUID || newBoot || !known {
		g.Committed = HigherOf(g.Committed, c.Committed)
		n.Committed = g.Committed
	}
	if newUUID || newBoot {
		n.Replaced = append(slices.Clone(old.Replaced), protocol.ReplicaBoot{UUID: old.UUID, Boot: old.Boot})
		if len(n.Replaced) > MaxReplaced {
			n.Replaced = n.Replaced[len(n.Replaced)-MaxReplaced:]
		}
	}
	g.Nodes = maps.Clone(g.Nodes)
	if g.Nodes == nil {
		g.Nodes = map[string]NodeEntry{}
	}
	g.Nodes[n.Name] = n
	if newUUID {
		g = g.replaceMember(old.UUID, n.UUID)
	}
	if n.Follower || old.Follower {
		g = g.followersChanged()
	}
	switch {
	case newUUID:
		return g.note(HistoryEvent{Kind: "replaced", Node: n.Name, Detail: fmt.Sprintf("%s came with a new data directory %s in place of %s", n.Name, n.UUID, old.UUID)}, at), nil
	case newBoot:
		g = g.endLeaving(n.UUID)
		return g.note(HistoryEvent{Kind: "restarted", Node: n.Name, Detail: fmt.Sprintf("%s started again (boot %s)", n.Name, n.Boot)}, at), nil
	case !known:
		return g.note(HistoryEvent{Kind: "joined", Node: n.Name, Detail: fmt.Sprintf("%s joined at %s", n.Name, n.Address)}, at), nil
	case n.Follower && !old.Follower:
		return g.note(HistoryEvent{Kind: "follower", Node: n.Name, Detail: n.Name + " is a follower: it copies all maps, and no write waits for it"}, at), nil
	}
	return g, nil
}

func (c Register) check(g Registry, old NodeEntry, known bool) error {
	n := c.Node
	if err := protocol.CheckNode(n.Name, n.UUID, n.Boot, n.Address); err != nil {
		return err
	}
	if err := n.Program.CheckLevel(n.Name, g.Level); err != nil {
		return err
	}
	if n.Follower {
		if err := g.MayFollow(n.Name); err != nil {
			return err
		}
	}
	if !known && len(g.Nodes) >= MaxNodes {
		return problem.Errorf(problem.Forbidden, "there are %d nodes, and no more are possible: remove one first, with client -remove", len(g.Nodes))
	}
	for _, o := range g.Nodes {
		if o.Name != n.Name && o.UUID == n.UUID {
			return problem.Errorf(problem.DuplicateNode, "data directory %s is already registered under the name %s: give %s a directory of its own", n.UUID, o.Name, n.Name)
		}
	}
	if err := g.RefuseRemoved(n.Name, n.UUID); err != nil {
		return err
	}
	if !g.MayBring(c) {
		return problem.Errorf(problem.RegistryBehind, "%s has a journal that this registry does not know: it was written under another registry", n.Name)
	}
	if have := (protocol.ReplicaBoot{UUID: old.UUID, Boot: old.Boot}); c.Over != nil && *c.Over != have && have != (protocol.ReplicaBoot{UUID: n.UUID, Boot: n.Boot}) {
		return problem.Errorf(problem.StaleVersion, "%s is registered with boot %s, and the request was decided on boot %s", n.Name, have.Boot, c.Over.Boot)
	}
	if !known {
		return nil
	}
	if old.HasReplaced(n.UUID, n.Boot) {
		return old.RefuseReplaced(n.Boot)
	}
	return nil
}

// HasReplaced reports whether this entry has replaced the given boot. It does not
// compare the counts of starts: a copy of the directory continues the count on its own.
func (n NodeEntry) HasReplaced(u protocol.UUID, b protocol.Boot) bool {
	return slices.Contains(n.Replaced, protocol.ReplicaBoot{UUID: u, Boot: b})
}

// RefuseReplaced returns the refusal of a boot that this entry has replaced.
func (n NodeEntry) RefuseReplaced(b protocol.Boot) error {
	return problem.Errorf(problem.DuplicateNode, "boot %s of %s has been replaced by boot %s at %s: stop one of the two processes, and start the other one again", b, n.Name, n.Boot, n.Address)
}

// Knows reports whether u is or was a registered data directory, or is still in a
// configuration.
func (g Registry) Knows(u protocol.UUID) bool {
	for _, n := range g.Nodes {
		if n.UUID == u || slices.ContainsFunc(n.Replaced, func(r protocol.ReplicaBoot) bool { return r.UUID == u }) {
			return true
		}
	}
	for _, r := range g.Maps {
		if r.IsMember(u) || r.IsInSync(u) {
			return true
		}
	}
	return false
}

// replaceMember replaces a data directory by a new one of the same node among the
// members. It leaves the in-sync sets alone: the new directory is empty, so it must not
// count as in sync under the old one's name.
func (g Registry) replaceMember(old, now protocol.UUID) Registry {
	for id, r := range g.Maps {
		i := slices.Index(r.Members, old)
		if i < 0 && !r.IsHeldOut(old) {
			continue
		}
		r = r.Clone()
		if i >= 0 {
			r.Members[i] = now
		}
		g = g.withMap(id, r)
	}
	return g
}

// NodeOf returns the node whose present data directory is u.
func (g Registry) NodeOf(u protocol.UUID) (NodeEntry, bool) {
	for _, n := range g.Nodes {
		if n.UUID == u {
			return n, true
		}
	}
	return NodeEntry{}, false
}

// NameOf returns the name of the node that has, or last had, directory u. If none is
// known, it returns u.
func (g Registry) NameOf(u protocol.UUID) string {
	for _, n := range g.Nodes {
		if n.UUID == u {
			return n.Name
		}
	}
	// Several nodes may have had the directory. The sorted order gives every monitor
	// the same history.
	for _, name := range slices.Sorted(maps.Keys(g.Nodes)) {
		if slices.ContainsFunc(g.Nodes[name].Replaced, func(r protocol.ReplicaBoot) bool { return r.UUID == u }) {
			return name + " (a replaced data directory)"
		}
	}
	return string(u)
}
