package registry

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func (g Registry) changeInSync(c protocol.ChangeInSync, at time.Time) (Registry, error) {
	r, err := g.checkVersion(c.Map, c.Version)
	if err != nil {
		return g, err
	}
	switch {
	case r.Epoch != c.Epoch || r.Primary != c.Primary:
		return g, problem.Errorf(problem.NotPrimary, "only the primary of epoch %d may change the in-sync set of map %s", r.Epoch, g.MapName(c.Map))
	case !slices.Contains(c.InSync, c.Primary.UUID):
		return g, problem.Errorf(problem.BadRequest, "the in-sync set must hold the primary itself")
	case !g.Stamps.Knows(c.Stamp):
		return g, problem.Errorf(problem.RegistryBehind, "%s has followed a newer registry than this one, in which another primary may have replaced it: have the registry rebuilt from the nodes with client -adopt-all", g.NameOf(c.Primary.UUID))
	case repeats(c.InSync):
		return g, problem.Errorf(problem.BadRequest, "the in-sync set names a replica twice")
	}
	addresses := map[protocol.UUID]string{}
	for _, u := range c.InSync {
		if r.IsInSync(u) {
			addresses[u] = r.Addresses[u]
			continue
		}
		if !r.MayAdd(u) {
			return g, problem.Errorf(problem.BadRequest, "%s is not a member of map %s, is leaving it or is held out of it", u, g.MapName(c.Map))
		}
		node, ok := g.NodeOf(u)
		if !ok || !slices.Contains(c.Added, protocol.ReplicaBoot{UUID: u, Boot: node.Boot}) {
			return g, problem.Errorf(problem.StaleVersion, "the process of %s that is to be added is not the registered one", g.NameOf(u))
		}
		addresses[u] = node.Address
	}
	before := r
	r = r.Clone()
	r.InSync, r.Addresses = slices.Clone(c.InSync), addresses
	r.Leaving = slices.DeleteFunc(r.Leaving, func(u protocol.UUID) bool { return !slices.Contains(c.InSync, u) })
	r.Down = slices.DeleteFunc(r.Down, func(u protocol.UUID) bool { return !slices.Contains(c.InSync, u) })
	g = g.withMap(c.Map, r)
	return g.note(HistoryEvent{
		Kind: "in-sync", Map: c.Map, Epoch: r.Epoch, Version: g.Maps[c.Map].Version,
		Node: g.NameOf(c.Primary.UUID), Detail: g.describeChange(before.InSync, r.InSync, c.Reason),
	}, at), nil
}

func (g Registry) describeChange(before, after []protocol.UUID, reason string) string {
	text := ""
	for _, u := range after {
		if !slices.Contains(before, u) {
			text += "added " + g.NameOf(u) + "; "
		}
	}
	for _, u := range before {
		if !slices.Contains(after, u) {
			text += "removed " + g.NameOf(u) + "; "
		}
	}
	if text == "" {
		text = "unchanged; "
	}
	return text + reason
}

// SetMembers replaces the members of a map. Former members that are in sync are marked
// as leaving.
type SetMembers struct {
	Map     protocol.MapID   `json:"map"`
	Version protocol.Version `json:"version"`
	Members []protocol.UUID  `json:"members"`
	Reason  string           `json:"reason"`
	// Kind is the kind of the event in the history; empty means KindMembers.
	Kind string `json:"kind,omitempty"`
}

func (c SetMembers) apply(g Registry, at time.Time) (Registry, error) {
	r, err := g.checkVersion(c.Map, c.Version)
	if err != nil {
		return g, err
	}
	for _, u := range c.Members {
		if _, ok := g.NodeOf(u); !ok && !r.IsMember(u) {
			return g, problem.Errorf(problem.BadRequest, "%s is not a registered node", u)
		}
	}
	if len(c.Members) == 0 || repeats(c.Members) {
		return g, problem.Errorf(problem.BadRequest, "a map needs at least one member, and each once")
	}
	r = r.Clone()
	r.Members = slices.Clone(c.Members)
	r.Leaving = nil
	for _, u := range r.InSync {
		if !r.IsMember(u) {
			r.Leaving = append(r.Leaving, u)
		}
	}
	g = g.withMap(c.Map, r)
	return g.note(HistoryEvent{Kind: cmp.Or(c.Kind, KindMembers), Map: c.Map, Epoch: r.Epoch, Version: g.Maps[c.Map].Version, Detail: c.Reason}, at), nil
}

func repeats(us []protocol.UUID) bool {
	for i, u := range us {
		if slices.Contains(us[:i], u) {
			return true
		}
	}
	return false
}

// SetMaintenance begins or ends the maintenance of a node. Its replicas are kept out of
// the in-sync sets meanwhile.
type SetMaintenance struct {
	Node string `json:"node"`
	On   bool   `json:"on"`
}

func (c SetMaintenance) apply(g Registry, at time.Time) (Registry, error) {
	n, ok := g.Nodes[c.Node]
	switch {
	case !ok:
		return g, problem.Errorf(problem.NotFound, "no node is named %q", c.Node)
	case n.Removed:
		return g, problem.Errorf(problem.StaleVersion, "%s was removed from the cluster, so it has no maintenance: stop it, and start it with an empty data directory to add it again", c.Node)
	}
	n.Maintenance = c.On
	g.Nodes = maps.Clone(g.Nodes)
	g.Nodes[c.Node] = n
	for id, r := range g.Maps {
		switch {
		case c.On && !r.IsHeldOut(n.UUID) && (r.IsMember(n.UUID) || r.IsInSync(n.UUID)):
			g = g.withMap(id, r)
		case !c.On && r.IsHeldOut(n.UUID):
			g = g.withMap(id, withoutLeaving(r, n.UUID))
		}
	}
	detail := c.Node + " taken out for maintenance"
	if !c.On {
		detail = c.Node + " back from maintenance"
	}
	return g.note(HistoryEvent{Kind: "maintenance", Node: c.Node, Detail: detail}, at), nil
}

// withHeldOut returns r with HeldOut set from the nodes' maintenance. Those in the
// in-sync set are also marked as leaving.
func (g Registry) withHeldOut(r protocol.MapConfig) protocol.MapConfig {
	held := g.maintained(r)
	leaving := r.Leaving
	for _, u := range held {
		if r.IsInSync(u) && !slices.Contains(leaving, u) {
			leaving = append(slices.Clip(leaving), u)
		}
	}
	r.HeldOut, r.Leaving = held, leaving
	return r
}

// maintained lists the replicas of a map whose nodes are in maintenance.
func (g Registry) maintained(r protocol.MapConfig) []protocol.UUID {
	var out []protocol.UUID
	for _, u := range slices.Concat(r.Members, r.InSync) {
		if n, ok := g.NodeOf(u); ok && n.Maintenance && !slices.Contains(out, u) {
			out = append(out, u)
		}
	}
	return out
}

// Leave marks the replicas of a stopping node as leaving, except where it is the
// primary. The mark ends when the primary removes the replica, or at its next boot. A
// repeated command changes nothing.
type Leave struct {
	Node string        `json:"node"`
	UUID protocol.UUID `json:"uuid"`
	Boot protocol.Boot `json:"boot"`
}

func (c Leave) apply(g Registry, at time.Time) (Registry, error) {
	n, ok := g.Nodes[c.Node]
	if !ok || n.UUID != c.UUID || n.Boot != c.Boot {
		return g, problem.Errorf(problem.StaleVersion, "boot %s of %s is not the one that is registered: it has stopped already", c.Boot, c.Node)
	}
	marked := false
	for id, r := range g.Maps {
		if r.IsInSync(c.UUID) && r.Primary.UUID != c.UUID && !r.IsLeaving(c.UUID) {
			r = r.Clone()
			r.Leaving = append(r.Leaving, c.UUID)
			g, marked = g.withMap(id, r), true
		}
	}
	if !marked {
		return g, nil
	}
	return g.note(HistoryEvent{Kind: "leaving", Node: c.Node, Detail: c.Node + " is stopping and leaves the in-sync set"}, at), nil
}

// endLeaving removes the leaving mark of a replica that has restarted, unless it is in
// maintenance.
func (g Registry) endLeaving(u protocol.UUID) Registry {
	for id, r := range g.Maps {
		if r.IsLeaving(u) && r.IsMember(u) && !r.IsHeldOut(u) {
			g = g.withMap(id, withoutLeaving(r, u))
		}
	}
	return g
}

// withoutLeaving removes the leaving mark of u, unless u is not a member any more.
func withoutLeaving(r protocol.MapConfig, u protocol.UUID) protocol.MapConfig {
	r = r.Clone()
	if r.IsMember(u) {
		r.Leaving = slices.DeleteFunc(r.Leaving, func(l protocol.UUID) bool { return l == u })
	}
	return r
}
