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

// Rebuild rebuilds a lost or outdated registry from the reports of its nodes. Package failover chooses the next primary
// of each map, and finds out whether writes may be lost. That primary is alone in its in-sync set, because no other
// replica is known to have all its records.
//
// It is the only command that can change the cluster id, and the only one that skips versions. Epochs and versions
// do not go back even here, because replicas would ignore such a configuration. See "Adoption" in DESIGN.md.
type Rebuild struct {
	DecidedOn string      `json:"over"`    // the registry's cluster id when this was decided
	Cluster   string      `json:"cluster"` // the nodes' cluster id, which the registry takes over
	Nodes     []NodeEntry `json:"nodes"`   // the nodes that were heard
	// Maps has every map of the cluster, ordered by id. Dropped has the maps that were dropped.
	Maps        []RebuildMap     `json:"maps"`
	Dropped     []protocol.MapID `json:"dropped,omitempty"`
	Generations uint64           `json:"stamps"` // afterwards the registry accepts all stamps up to this count
	Reason      string           `json:"reason"`
	By          string           `json:"by,omitempty"` // the operator, for the history
	Heard       string           `json:"heard"`        // the report of each node, for the history
	// Loss says why acknowledged writes may be lost, and is empty if none can be. With a loss, the new epoch of
	// each map counts as an override.
	Loss string `json:"loss,omitempty"`
}

// RebuildMap is the new configuration of a map in an adoption.
type RebuildMap struct {
	Map       protocol.MapID              `json:"map"`
	Name      string                      `json:"name"`
	DecidedOn protocol.Version            `json:"over"` // the version on which the adoption was decided
	Epoch     protocol.Epoch              `json:"epoch"`
	Version   protocol.Version            `json:"version"`
	Primary   protocol.ReplicaIncarnation `json:"primary"`
	Members   []protocol.UUID             `json:"members"`
}

func (a Rebuild) apply(reg Registry, at time.Time) (Registry, error) {
	if err := a.check(reg, at); err != nil {
		return reg, err
	}
	if a.Cluster != reg.Cluster {
		// This registry was founded in place of the lost one. The nodes that have joined it register again, and the
		// list of users comes from the nodes too.
		reg.Former, reg.Cluster = reg.Cluster, a.Cluster
		reg.Nodes, reg.Maps, reg.Removed, reg.Committed = nil, nil, nil, nil
		reg.Users = protocol.Users{}
	}
	reg = reg.withRebuildNodes(a.Nodes)
	reg.Dropped = a.Dropped[max(0, len(a.Dropped)-protocol.MaxDropped):]
	configs := map[protocol.MapID]protocol.MapConfig{}
	for _, m := range a.Maps {
		node, _ := reg.NodeOf(m.Primary.UUID)
		config := protocol.MapConfig{
			Map:         m.Map,
			Name:        m.Name,
			Version:     m.Version,
			Epoch:       m.Epoch,
			Primary:     m.Primary,
			InSync:      []protocol.UUID{m.Primary.UUID},
			Addresses:   map[protocol.UUID]string{m.Primary.UUID: node.Address},
			Members:     slices.Clone(m.Members),
			ForcedEpoch: reg.Maps[m.Map].ForcedEpoch,
		}
		if a.Loss != "" {
			config.ForcedEpoch = config.Epoch
		}
		configs[m.Map] = reg.withMaintenance(withAsyncStandbys(config, reg.asyncStandbys()))
		reg.Rebuilt = max(reg.Rebuilt, m.Epoch)
	}
	reg.Maps = configs
	reg.Held = nil
	reg.DroppedEpoch = max(reg.DroppedEpoch, reg.Rebuilt) // The lost registry may have known of more drops.
	reg.Generations = Generations{AcceptedUpTo: max(a.Generations, reg.Generations.Latest().Count)}
	first := a.Maps[0]
	node, _ := reg.NodeOf(first.Primary.UUID)
	return reg.withEventIDsFrom(at).withEvent(HistoryEvent{
		Kind: KindRebuilt, Map: first.Map, Epoch: first.Epoch, Version: first.Version,
		Node: node.Name, Detail: a.describe(node.Name),
	}, at), nil
}

// check returns why the adoption is refused, or nil.
func (a Rebuild) check(reg Registry, at time.Time) error {
	names, ids := map[string]bool{}, map[protocol.MapID]bool{}
	for _, m := range a.Maps {
		config := reg.Maps[m.Map]
		nameTaken := names[m.Name]
		names[m.Name], ids[m.Map] = true, true
		isPrimary := func(n NodeEntry) bool {
			return protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation} == m.Primary
		}
		switch {
		case m.Name == "" || nameTaken:
			return problem.Errorf(problem.BadRequest, "a registry rebuild requires unique, nonempty map names, but map %d has %q",
				m.Map, m.Name)
		case protocol.CheckName("map", m.Name) != nil:
			return protocol.CheckName("map", m.Name)
		case config.Version != m.DecidedOn:
			return problem.Errorf(problem.StaleVersion,
				"map %s is at version %d, but the rebuild was based on version %d",
				reg.MapName(m.Map), config.Version, m.DecidedOn)
		case a.Cluster != reg.Cluster && config.Epoch > 0:
			return problem.Errorf(problem.WouldLoseData,
				"map %s of this registry has a primary: the registry can no longer be rebuilt for another cluster",
				reg.MapName(m.Map))
		case m.Epoch <= config.Epoch || m.Version <= config.Version:
			return problem.Errorf(problem.BadRequest, "a registry rebuild must increase the epoch and version: map %s is at epoch %d, version %d",
				reg.MapName(m.Map), config.Epoch, config.Version)
		case !protocol.IsPossible(m.Epoch, at) || !protocol.IsPossible(m.Version, at):
			return problem.Errorf(problem.BadRequest,
				"the rebuild would use epoch %d and version %d of map %s, which is currently out of range: retry in two seconds",
				m.Epoch, m.Version, reg.MapName(m.Map))
		case !slices.Contains(m.Members, m.Primary.UUID) || !slices.ContainsFunc(a.Nodes, isPrimary):
			return problem.Errorf(problem.BadRequest,
				"the next primary of map %s must be a member of it, and among the nodes", reg.MapName(m.Map))
		}
	}
	for _, n := range a.Nodes {
		if err := n.Program.CheckLevel(n.Name, reg.FeatureLevel); err != nil {
			return err
		}
	}
	for id := range reg.Maps {
		if a.Cluster == reg.Cluster && !ids[id] && !slices.Contains(a.Dropped, id) {
			return problem.Errorf(problem.StaleVersion, "map %s was created after the rebuild was planned: retry",
				reg.MapName(id))
		}
	}
	switch {
	case a.DecidedOn != reg.Cluster:
		return problem.Errorf(problem.StaleVersion,
			"the registry belongs to cluster %s, but the rebuild was based on cluster %q", reg.Cluster, a.DecidedOn)
	case a.Cluster == "" || len(a.Maps) == 0:
		return problem.Errorf(problem.BadRequest, "a registry rebuild requires a cluster ID and at least one map")
	case strings.TrimSpace(a.Reason) == "":
		return problem.Errorf(problem.BadRequest, "a registry rebuild requires a reason")
	}
	return nil
}

// withRebuildNodes registers the nodes that were heard. They replace earlier entries of the same names.
func (r Registry) withRebuildNodes(nodes []NodeEntry) Registry {
	entries := make(map[string]NodeEntry, len(nodes)+len(r.Nodes))
	maps.Copy(entries, r.Nodes)
	for _, n := range nodes {
		old, known := entries[n.Name]
		// An adoption takes a removed node in again. Its maintenance ends, because no order could end it meanwhile.
		n.Maintenance = old.Maintenance && !old.Removed
		n.Replaced = slices.Clip(old.Replaced)
		was := protocol.ReplicaIncarnation{UUID: old.UUID, Incarnation: old.Incarnation}
		if known && was != (protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation}) {
			n.Replaced = append(n.Replaced, was)
			n.Replaced = n.Replaced[max(0, len(n.Replaced)-MaxReplaced):]
		}
		entries[n.Name] = n
	}
	r.Nodes = entries
	return r
}

// withEventIDsFrom raises the event ids to the time in milliseconds. So after an adoption they are above those of the
// lost registry, and clients that resume from an old id miss no event.
func (r Registry) withEventIDsFrom(at time.Time) Registry {
	if ms := at.UnixMilli(); ms > 0 {
		r.LastEventID = max(r.LastEventID, uint64(ms))
	}
	return r
}

// describe returns the text of an adoption for the history.
func (a Rebuild) describe(name string) string {
	text := "the registry was rebuilt from the nodes by " + cmp.Or(a.By, "an operator") +
		", with " + name + " as primary (" + a.Reason + "); heard: " + a.Heard
	if a.Loss != "" {
		return text + "; what may be lost: " + a.Loss
	}
	// Stored format: package eventlog decodes this suffix. Do not reword it.
	return text + "; nothing acknowledged is lost"
}

// Hold keeps the default map of an unused registry from getting its first primary. It names a refused node that has
// taken part in an epoch, which suggests that an earlier registry was lost. The registry stores the hold, because
// otherwise clients could find an empty map as soon as that node is down. [Rebuild] and [CreateMap] end it.
type Hold struct {
	Node    string `json:"node"`
	Cluster string `json:"cluster"`
}

func (h Hold) apply(reg Registry, at time.Time) (Registry, error) {
	if reg.InUse() || reg.Held != nil {
		return reg, nil
	}
	reg.Held = &h
	return reg.withEvent(HistoryEvent{Kind: "birth-held", Node: h.Node, Detail: h.Detail()}, at), nil
}

// Detail explains the hold to an operator, with the two ways to end it.
func (h Hold) Detail() string {
	return fmt.Sprintf("%s of cluster %s has data, and this registry may have taken the place of its own: have it rebuilt from the nodes with understudy cluster recover, or begin with an empty map with understudy map create %s",
		h.Node, h.Cluster, protocol.DefaultMapName)
}
