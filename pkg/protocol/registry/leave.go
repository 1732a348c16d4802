package registry

import (
	"maps"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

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

// withoutLeaving removes the leaving mark of u, unless u is not a member any more.
func withoutLeaving(r protocol.MapConfig, u protocol.UUID) protocol.MapConfig {
	r = r.Clone()
	if r.IsMember(u) {
		r.Leaving = slices.DeleteFunc(r.Leaving, func(l protocol.UUID) bool { return l == u })
	}
	return r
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

// apply promotes a replica that may lack acknowledged writes. It empties the old
// in-sync set, because those replicas have another history and must not be promoted
// later.
func (c Override) apply(g Registry, at time.Time) (Registry, error) {
	r, err := g.checkVersion(c.Map, c.Version)
	if err != nil {
		return g, err
	}
	u := c.Primary.UUID
	node, ok := g.NodeOf(u)
	switch {
	case r.Epoch == 0:
		return g, problem.Errorf(problem.BadRequest, "map %s has no primary yet: there is nothing to override", g.MapName(c.Map))
	case !ok || node.Boot != c.Primary.Boot:
		return g, problem.Errorf(problem.DuplicateNode, "boot %s of %s is not the one that is registered", c.Primary.Boot, u)
	case strings.TrimSpace(c.Reason) == "":
		return g, problem.Errorf(problem.BadRequest, "an override needs a reason, for the history")
	}
	r = r.Clone()
	r.Epoch++
	r.OverrideEpoch, r.Placed = r.Epoch, true
	r.Primary, r.InSync, r.Leaving, r.Down = c.Primary, []protocol.UUID{u}, nil, nil
	r.Addresses = map[protocol.UUID]string{u: node.Address}
	if !r.IsMember(u) {
		r.Members = append(r.Members, u)
	}
	g = g.withMap(c.Map, r)
	return g.note(HistoryEvent{
		Kind: "override", Map: c.Map, Epoch: r.Epoch, Version: g.Maps[c.Map].Version, Node: node.Name,
		Detail: c.describe(node.Name),
	}, at), nil
}

// describe returns the text of an override for the history.
func (c Override) describe(name string) string {
	heard := "never heard by the deciding monitor"
	if !c.LastHeard.IsZero() {
		heard = "last heard at " + c.LastHeard.UTC().Format(time.RFC3339)
	}
	by := c.By
	if by == "" {
		by = "an operator"
	}
	return name + " made primary by " + by + " though it is not in sync (" + c.Reason + "); the old primary was " + heard + "; " + c.LossExpected
}
