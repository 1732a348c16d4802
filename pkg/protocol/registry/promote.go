package registry

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Promote makes a replica the primary of the next epoch. The replica must be in the in-sync set when the command is
// applied, with its registered boot, and at the address where it was added. The first primary of a map only has to
// be a member.
//
// The set does not change, not even for the replicas in Down. If the new primary fails before it serves, the old
// one can then still be promoted. See "Failover" in DESIGN.md.
type Promote struct {
	Map     protocol.MapID              `json:"map"`
	Version protocol.Version            `json:"version"` // the version on which it was decided
	Primary protocol.ReplicaIncarnation `json:"primary"`
	Down    []protocol.UUID             `json:"down,omitempty"` // the replicas that the monitor has declared down
	// Unfit lists the replicas that are up but cannot be promoted. A leaving replica is accepted only if all
	// others are down, leaving or unfit.
	Unfit  []protocol.UUID `json:"unfit,omitempty"`
	Placed bool            `json:"placed,omitempty"` // an operator has chosen the new primary
	// Relieves is true if the old primary is up, but is closed, has a full or failed disk, or cannot use the
	// virtual address.
	Relieves bool   `json:"relieves,omitempty"`
	Reason   string `json:"reason"`
}

func (p Promote) apply(reg Registry, at time.Time) (Registry, error) {
	config, err := reg.checkVersion(p.Map, p.Version)
	if err != nil {
		return reg, err
	}
	bootstrap := config.Epoch == 0 && len(config.InSync) == 0
	node, ok := reg.NodeOf(p.Primary.UUID)
	switch {
	case !ok || node.Incarnation != p.Primary.Incarnation:
		return reg, problem.Errorf(problem.DuplicateNode, "incarnation %s of %s is not registered",
			p.Primary.Incarnation, p.Primary.UUID)
	case slices.Contains(p.Down, p.Primary.UUID):
		return reg, problem.Errorf(problem.BadRequest, "%s cannot be both promoted and marked as down", node.Name)
	case bootstrap && !config.IsMember(p.Primary.UUID):
		return reg, problem.Errorf(problem.WouldLoseData, "%s is not a member of map %s", node.Name, reg.MapName(p.Map))
	case !bootstrap && !config.IsInSync(p.Primary.UUID):
		return reg, problem.Errorf(problem.WouldLoseData,
			"%s is not in the in-sync set of map %s: acknowledged writes may be missing from it",
			node.Name, reg.MapName(p.Map))
	case !bootstrap && config.Addresses[p.Primary.UUID] != node.Address:
		return reg, problem.Errorf(problem.WouldLoseData, "%s", node.ExplainMisplaced(config))
	case config.IsLeaving(p.Primary.UUID) && p.HasOther(config):
		return reg, problem.Errorf(problem.StaleVersion, "%s is leaving map %s and another replica is in sync",
			node.Name, reg.MapName(p.Map))
	}

	config = config.Clone()
	config.Epoch++
	config.Placed = p.Placed
	if p.Relieves {
		config.Relieved = at
	}
	config.Primary = p.Primary
	config.Down = slices.Clone(p.Down)
	if bootstrap {
		config.InSync = []protocol.UUID{p.Primary.UUID}
		config.Addresses = map[protocol.UUID]string{p.Primary.UUID: node.Address}
	}
	reg = reg.withMap(p.Map, config)
	kind := "promoted"
	if bootstrap {
		kind = "born"
	}
	return reg.withEvent(HistoryEvent{
		Kind: kind, Map: p.Map, Epoch: config.Epoch, Version: reg.Maps[p.Map].Version, Node: node.Name,
		Detail: p.Reason,
	}, at), nil
}

// HasOther reports whether another replica in sync could be promoted: one that is not leaving, down or unfit.
func (p Promote) HasOther(config protocol.MapConfig) bool {
	return slices.ContainsFunc(config.InSync, func(u protocol.UUID) bool {
		return u != p.Primary.UUID && !config.IsLeaving(u) && !slices.Contains(p.Down, u) && !slices.Contains(p.Unfit, u)
	})
}

// ForcedFailover promotes a replica outside the in-sync set. All writes that the replica lacks are lost. It becomes the
// only one in the set, because the others have another history and must not be promoted later. Only an operator can
// order an override, and the history keeps the reason. See "Override" in DESIGN.md.
type ForcedFailover struct {
	Map     protocol.MapID              `json:"map"`
	Version protocol.Version            `json:"version"` // the version on which it was decided
	Primary protocol.ReplicaIncarnation `json:"primary"`
	Reason  string                      `json:"reason"`
	By      string                      `json:"by"` // the operator, for the history
	// LossExpected describes what is lost, as far as that is known. LastHeard is when the deciding monitor last
	// heard the old primary, zero for never. Both are only for the history.
	LossExpected string    `json:"loss_expected"`
	LastHeard    time.Time `json:"last_heard,omitzero"`
}

func (o ForcedFailover) apply(reg Registry, at time.Time) (Registry, error) {
	config, err := reg.checkVersion(o.Map, o.Version)
	if err != nil {
		return reg, err
	}
	u := o.Primary.UUID
	node, ok := reg.NodeOf(u)
	switch {
	case config.Epoch == 0:
		return reg, problem.Errorf(problem.BadRequest, "map %s has no primary yet: a failover cannot be forced",
			reg.MapName(o.Map))
	case !ok || node.Incarnation != o.Primary.Incarnation:
		return reg, problem.Errorf(problem.DuplicateNode, "incarnation %s of %s is not registered",
			o.Primary.Incarnation, u)
	case strings.TrimSpace(o.Reason) == "":
		return reg, problem.Errorf(problem.BadRequest, "a forced failover requires a reason")
	}
	config = config.Clone()
	config.Epoch++
	config.ForcedEpoch, config.Placed = config.Epoch, true
	config.Primary = o.Primary
	config.InSync = []protocol.UUID{u}
	config.Leaving, config.Down = nil, nil
	config.Addresses = map[protocol.UUID]string{u: node.Address}
	if !config.IsMember(u) {
		config.Members = append(config.Members, u)
	}
	reg = reg.withMap(o.Map, config)
	return reg.withEvent(HistoryEvent{
		Kind: "override", Map: o.Map, Epoch: config.Epoch, Version: reg.Maps[o.Map].Version, Node: node.Name,
		Detail: o.describe(node.Name),
	}, at), nil
}

// describe returns the text of an override for the history.
func (o ForcedFailover) describe(name string) string {
	heard := "never heard by the deciding monitor"
	if !o.LastHeard.IsZero() {
		heard = "last heard at " + o.LastHeard.UTC().Format(time.RFC3339)
	}
	by := cmp.Or(o.By, "an operator")
	return name + " made primary by " + by + " though it is not in sync (" + o.Reason +
		"); the old primary was " + heard + "; " + o.LossExpected
}
