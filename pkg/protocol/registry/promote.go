package registry

import (
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Promote makes a replica the primary of the next epoch. It must be in the in-sync set
// when the command is applied. The set does not change.
type Promote struct {
	Map     protocol.MapID       `json:"map"`
	Version protocol.Version     `json:"version"`
	Primary protocol.ReplicaBoot `json:"primary"`
	Down    []protocol.UUID      `json:"down,omitempty"`
	// Unfit lists the replicas that are up but cannot be promoted. A leaving replica is
	// accepted only if all others are down, leaving or unfit.
	Unfit  []protocol.UUID `json:"unfit,omitempty"`
	Placed bool            `json:"placed,omitempty"` // an operator has chosen it
	// Relieves is true if the old primary is up, but closed, or its disk is full.
	Relieves bool   `json:"relieves,omitempty"`
	Reason   string `json:"reason"`
}

func (c Promote) apply(g Registry, at time.Time) (Registry, error) {
	r, err := g.checkVersion(c.Map, c.Version)
	if err != nil {
		return g, err
	}
	birth := r.Epoch == 0 && len(r.InSync) == 0
	node, ok := g.NodeOf(c.Primary.UUID)
	switch {
	case !ok || node.Boot != c.Primary.Boot:
		return g, problem.Errorf(problem.DuplicateNode, "boot %s of %s is not the one that is registered", c.Primary.Boot, c.Primary.UUID)
	case slices.Contains(c.Down, c.Primary.UUID):
		return g, problem.Errorf(problem.BadRequest, "%s cannot be promoted and marked as down at once", node.Name)
	case birth && !r.IsMember(c.Primary.UUID):
		return g, problem.Errorf(problem.WouldLoseData, "%s is not a member of map %s", node.Name, g.MapName(c.Map))
	case !birth && !r.IsInSync(c.Primary.UUID):
		return g, problem.Errorf(problem.WouldLoseData, "%s is not in the in-sync set of map %s: acknowledged writes may be missing from it", node.Name, g.MapName(c.Map))
	case !birth && r.Addresses[c.Primary.UUID] != node.Address:
		return g, problem.Errorf(problem.WouldLoseData, "%s", node.Misplaced(r))
	case r.IsLeaving(c.Primary.UUID) && c.HasOther(r):
		return g, problem.Errorf(problem.StaleVersion, "%s is leaving map %s and another replica is in sync", node.Name, g.MapName(c.Map))
	}
	r = r.Clone()
	r.Epoch++
	r.Placed = c.Placed
	if c.Relieves {
		r.Relieved = at
	}
	r.Primary = c.Primary
	r.Down = slices.Clone(c.Down)
	if birth {
		r.InSync, r.Addresses = []protocol.UUID{c.Primary.UUID}, map[protocol.UUID]string{c.Primary.UUID: node.Address}
	}
	g = g.withMap(c.Map, r)
	kind := "promoted"
	if birth {
		kind = "born"
	}
	return g.note(HistoryEvent{Kind: kind, Map: c.Map, Epoch: r.Epoch, Version: g.Maps[c.Map].Version, Node: node.Name, Detail: c.Reason}, at), nil
}

// HasOther reports whether another replica in sync could be promoted: one that is not
// leaving, down or unfit.
func (c Promote) HasOther(r protocol.MapConfig) bool {
	return slices.ContainsFunc(r.InSync, func(u protocol.UUID) bool {
		return u != c.Primary.UUID && !r.IsLeaving(u) && !slices.Contains(c.Down, u) && !slices.Contains(c.Unfit, u)
	})
}

// Override promotes a replica outside the in-sync set, and makes it the only one in the
// set. All writes that it lacks are lost. Only an operator can order it, and the
// history keeps the reason.
type Override struct {
	Map     protocol.MapID       `json:"map"`
	Version protocol.Version     `json:"version"`
	Primary protocol.ReplicaBoot `json:"primary"`
	Reason  string               `json:"reason"`
	By      string               `json:"by"`
	// LossExpected describes what is lost, as far as it is known. LastHeard is when the
	// deciding monitor last heard the old primary, zero for never. Both only inform the
	// operator.
	LossExpected string    `json:"loss_expected"`
	LastHeard    time.Time `json:"last_heard,omitzero"`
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
