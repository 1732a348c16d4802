package registry

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Adopt rebuilds a registry from its nodes. The next primary of each map is alone in its
// in-sync set.
type Adopt struct {
	Over    string      `json:"over"`    // the registry's cluster id when this was decided
	Cluster string      `json:"cluster"` // the nodes' cluster id, which the registry takes over
	Nodes   []NodeEntry `json:"nodes"`   // the nodes that were heard
	// Maps has every map of the cluster, by id, and Dropped the maps that were dropped.
	Maps    []AdoptMap       `json:"maps"`
	Dropped []protocol.MapID `json:"dropped,omitempty"`
	Stamps  uint64           `json:"stamps"` // no stamp up to this count means any more that the registry is old
	Reason  string           `json:"reason"`
	By      string           `json:"by,omitempty"`
	Heard   string           `json:"heard"` // the report of each node, for the history
	// Loss says why acknowledged writes may be lost; empty if none can be.
	Loss string `json:"loss,omitempty"`
}

// AdoptMap is the new configuration of a map. Over is the version on which the adoption
// was decided.
type AdoptMap struct {
	Map     protocol.MapID       `json:"map"`
	Name    string               `json:"name"`
	Over    protocol.Version     `json:"over"`
	Epoch   protocol.Epoch       `json:"epoch"`
	Version protocol.Version     `json:"version"`
	Primary protocol.ReplicaBoot `json:"primary"`
	Members []protocol.UUID      `json:"members"`
}

// apply rebuilds a lost or outdated registry from the reports of the nodes. It is
// the only command that can change the cluster id, and the only one that skips epochs
// and versions. Neither ever goes back.
func (c Adopt) apply(g Registry, at time.Time) (Registry, error) {
	if err := c.check(g, at); err != nil {
		return g, err
	}
	// Nodes that joined the new, empty cluster register again. The users come from the nodes, too.
	if c.Cluster != g.Cluster {
		g.Users = protocol.Users{}
		g.Former, g.Cluster, g.Nodes, g.Maps, g.Removed, g.Committed = g.Cluster, c.Cluster, nil, nil, nil, nil
	}
	g = g.withAdopted(c.Nodes)
	g.Dropped = c.Dropped[max(0, len(c.Dropped)-protocol.MaxDropped):]
	allMaps := map[protocol.MapID]protocol.MapConfig{}
	for _, a := range c.Maps {
		node, _ := g.NodeOf(a.Primary.UUID)
		r := protocol.MapConfig{
			Map: a.Map, Name: a.Name, Version: a.Version, Epoch: a.Epoch, Primary: a.Primary, InSync: []protocol.UUID{a.Primary.UUID},
			Addresses: map[protocol.UUID]string{a.Primary.UUID: node.Address}, Members: slices.Clone(a.Members), OverrideEpoch: g.Maps[a.Map].OverrideEpoch,
		}
		if c.Loss != "" {
			r.OverrideEpoch = r.Epoch
		}
		allMaps[a.Map] = g.withHeldOut(withFollowers(r, g.followers()))
		g.Adopted = max(g.Adopted, a.Epoch)
	}
	g.Maps, g.Held = allMaps, nil
	g.DroppedEpoch = max(g.DroppedEpoch, g.Adopted)
	g.Stamps = Stamps{Before: max(c.Stamps, g.Stamps.Newest().Count)}
	first := c.Maps[0]
	node, _ := g.NodeOf(first.Primary.UUID)
	return g.countFrom(at).note(HistoryEvent{
		Kind: KindAdopted, Map: first.Map, Epoch: first.Epoch, Version: first.Version, Node: node.Name, Detail: c.describe(node.Name),
	}, at), nil
}

func (c Adopt) check(g Registry, at time.Time) error {
	names, named := map[string]bool{}, map[protocol.MapID]bool{}
	for _, a := range c.Maps {
		r := g.Maps[a.Map]
		twice := names[a.Name]
		names[a.Name], named[a.Map] = true, true
		switch {
		case a.Name == "" || twice:
			return problem.Errorf(problem.BadRequest, "an adoption gives each map a name of its own, and map %d has %q", a.Map, a.Name)
		case protocol.CheckName("map", a.Name) != nil:
			return protocol.CheckName("map", a.Name)
		case r.Version != a.Over:
			return problem.Errorf(problem.StaleVersion, "map %s is at version %d, and the adoption was decided on version %d", g.MapName(a.Map), r.Version, a.Over)
		case c.Cluster != g.Cluster && r.Epoch > 0:
			return problem.Errorf(problem.WouldLoseData, "map %s of this registry has a primary: it cannot become the one of another cluster any more", g.MapName(a.Map))
		case a.Epoch <= r.Epoch || a.Version <= r.Version:
			return problem.Errorf(problem.BadRequest, "an adoption does not go back: map %s is at epoch %d, version %d", g.MapName(a.Map), r.Epoch, r.Version)
		case !protocol.IsPossible(a.Epoch, at) || !protocol.IsPossible(a.Version, at):
			return problem.Errorf(problem.BadRequest, "the adoption would go to epoch %d and version %d of map %s, which is too high for now: give the order again in two seconds", a.Epoch, a.Version, g.MapName(a.Map))
		case !slices.Contains(a.Members, a.Primary.UUID), !slices.ContainsFunc(c.Nodes, func(n NodeEntry) bool { return protocol.ReplicaBoot{UUID: n.UUID, Boot: n.Boot} == a.Primary }):
			return problem.Errorf(problem.BadRequest, "the next primary of map %s must be a member of it, and among the nodes", g.MapName(a.Map))
		}
	}
	for _, n := range c.Nodes {
		if err := n.Program.CheckLevel(n.Name, g.Level); err != nil {
			return err
		}
	}
	for id := range g.Maps {
		if c.Cluster == g.Cluster && !named[id] && !slices.Contains(c.Dropped, id) {
			return problem.Errorf(problem.StaleVersion, "map %s was created after the adoption was decided: repeat it", g.MapName(id))
		}
	}
	switch {
	case c.Over != g.Cluster:
		return problem.Errorf(problem.StaleVersion, "the registry is of cluster %s, and the adoption was decided on one of cluster %q", g.Cluster, c.Over)
	case c.Cluster == "" || len(c.Maps) == 0:
		return problem.Errorf(problem.BadRequest, "an adoption names the nodes' cluster and its maps")
	case strings.TrimSpace(c.Reason) == "":
		return problem.Errorf(problem.BadRequest, "an adoption needs a reason, for the history")
	}
	return nil
}

// withAdopted registers the nodes that were heard. They replace earlier entries of the
// same names.
func (g Registry) withAdopted(nodes []NodeEntry) Registry {
	entries := make(map[string]NodeEntry, len(nodes)+len(g.Nodes))
	maps.Copy(entries, g.Nodes)
	for _, n := range nodes {
		old, known := entries[n.Name]
		// An adoption takes a removed node in again. Nobody could end a maintenance from before.
		n.Maintenance, n.Replaced = old.Maintenance && !old.Removed, slices.Clip(old.Replaced)
		if was := (protocol.ReplicaBoot{UUID: old.UUID, Boot: old.Boot}); known && was != (protocol.ReplicaBoot{UUID: n.UUID, Boot: n.Boot}) {
			n.Replaced = append(n.Replaced, was)
			n.Replaced = n.Replaced[max(0, len(n.Replaced)-MaxReplaced):]
		}
		entries[n.Name] = n
	}
	g.Nodes = entries
	return g
}

// countFrom raises the next event id to the time in milliseconds. So after an adoption
// the ids are above those of the lost registry, and clients that resume from an old id
// miss no event.
func (g Registry) countFrom(at time.Time) Registry {
	if ms := at.UnixMilli(); ms > 0 {
		g.NextID = max(g.NextID, uint64(ms))
	}
	return g
}

// describe returns the text of an adoption for the history.
func (c Adopt) describe(name string) string {
	text := "the registry was rebuilt from the nodes by " + cmp.Or(c.By, "an operator") + ", with " + name + " as primary (" + c.Reason + "); heard: " + c.Heard
	if c.Loss != "" {
		return text + "; what may be lost: " + c.Loss
	}
	return text + "; nothing acknowledged is lost"
}

// Hold names a refused node that has taken part in an epoch. The registry of its map may have
// been lost. Without a hold, clients could find an empty map as soon as that node is down.
type Hold struct {
	Node    string `json:"node"`
	Cluster string `json:"cluster"`
}

func (c Hold) apply(g Registry, at time.Time) (Registry, error) {
	if g.InUse() || g.Held != nil {
		return g, nil
	}
	g.Held = &c
	return g.note(HistoryEvent{Kind: "birth-held", Node: c.Node, Detail: c.Detail()}, at), nil
}

// Detail says what the operator can do.
func (c Hold) Detail() string {
	return fmt.Sprintf("%s of cluster %s has data, and this registry may have taken the place of its own: have it rebuilt from the nodes with client -adopt, or begin with an empty map with client -create-map %s",
		c.Node, c.Cluster, protocol.DefaultMapName)
}
