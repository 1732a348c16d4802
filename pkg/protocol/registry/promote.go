package registry

import (
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Promote makes a replica the primary of the next epoch. When the command is applied, the replica must be in the
// in-sync set, be the registered incarnation, and run at the address where it was added. A map's first primary need
// only be a member.
//
// The in-sync set is left unchanged, even for the replicas in Down, so the old primary remains eligible if the new one
// fails before it starts serving. See "Failover" in PROTOCOL.md.
type Promote struct {
	Map     protocol.MapID              `json:"map"`
	Version protocol.Version            `json:"version"` // expected configuration version
	Primary protocol.ReplicaIncarnation `json:"primary"`
	Down    []protocol.UUID             `json:"down,omitempty"` // replicas that the monitor has declared down
	// Ineligible lists the replicas that are up but ineligible for promotion. A leaving replica can be promoted only if all
	// others are down, leaving or ineligible.
	Ineligible []protocol.UUID `json:"ineligible,omitempty"`
	Pinned     bool            `json:"pinned,omitempty"` // an operator chose the new primary
	// PrimaryDegraded is set if the old primary is running but degraded: it is unreachable, or its disk is full or
	// failed.
	PrimaryDegraded bool                  `json:"primary_degraded,omitempty"`
	PrimaryCrashed  protocol.RetiredField `json:"primary_crashed,omitzero"`

	// The remaining fields are copied to the [HistoryEvent].
	Cause  string `json:"cause,omitempty"`
	By     string `json:"by,omitempty"`
	Reason string `json:"reason,omitempty"`
	Note   string `json:"note,omitempty"`
}

func (p Promote) apply(reg Registry, at time.Time) (Registry, error) {
	config, err := reg.checkVersion(p.Map, p.Version)
	if err != nil {
		return reg, err
	}
	bootstrap := config.Epoch == 0 && len(config.InSync) == 0
	node, ok := reg.NodeByUUID(p.Primary.UUID)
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
		return reg, node.AddressMismatch(config).Reject(problem.WouldLoseData)
	case config.IsLeaving(p.Primary.UUID) && p.HasAlternative(config):
		return reg, problem.Errorf(problem.StaleVersion, "%s is leaving map %s and another replica is in sync",
			node.Name, reg.MapName(p.Map))
	}

	former := reg.NodeName(config.Primary.UUID)
	config = config.Clone()
	config.Epoch++
	config.Pinned = p.Pinned
	if p.PrimaryDegraded {
		config.DegradedFailoverAt = at
	}
	config.Primary = p.Primary
	config.Down = slices.Clone(p.Down)
	if bootstrap {
		config.InSync = []protocol.UUID{p.Primary.UUID}
		config.Addresses = map[protocol.UUID]string{p.Primary.UUID: node.Address}
	}
	reg = reg.withMap(p.Map, config)

	kind := KindPromoted
	if bootstrap {
		kind = KindBootstrapped
	}
	return reg.withEvent(HistoryEvent{
		Kind: kind, Map: p.Map, Epoch: config.Epoch, Version: reg.Maps[p.Map].Version, Node: node.Name,
		FormerPrimary: former, Cause: p.Cause, By: p.By, Reason: p.Reason, Note: p.Note,
	}, at), nil
}

// HasAlternative reports whether another in-sync replica is eligible for promotion, that is, not leaving, down or
// ineligible.
func (p Promote) HasAlternative(config protocol.MapConfig) bool {
	return slices.ContainsFunc(config.InSync, func(u protocol.UUID) bool {
		return u != p.Primary.UUID && !config.IsLeaving(u) && !slices.Contains(p.Down, u) && !slices.Contains(p.Ineligible, u)
	})
}

// ForcedFailover promotes a replica outside the in-sync set, losing every write that the replica is missing. It becomes
// the only in-sync replica, because the others have a divergent history and must not be promoted later. Only an
// operator can force a failover, and the reason is recorded in the history. See "Forced failover" in PROTOCOL.md.
type ForcedFailover struct {
	Map     protocol.MapID              `json:"map"`
	Version protocol.Version            `json:"version"` // expected configuration version
	Primary protocol.ReplicaIncarnation `json:"primary"`
	Reason  string                      `json:"reason"`
	By      string                      `json:"by"` // operator, recorded in the history
	// ExpectedLoss describes the data loss, as far as it is known. LastContact is the proposing monitor's last contact
	// with the old primary, or zero if there was none. These are used only for the history.
	ExpectedLoss   string    `json:"expected_loss"`
	MinLostRecords uint64    `json:"min_lost_records,omitempty"`
	LastContact    time.Time `json:"last_contact,omitzero"`
}

func (f ForcedFailover) apply(reg Registry, at time.Time) (Registry, error) {
	config, err := reg.checkVersion(f.Map, f.Version)
	if err != nil {
		return reg, err
	}
	u := f.Primary.UUID
	node, ok := reg.NodeByUUID(u)
	switch {
	case config.Epoch == 0:
		return reg, problem.Errorf(problem.BadRequest, "map %s has no primary yet: a failover cannot be forced",
			reg.MapName(f.Map))
	case !ok || node.Incarnation != f.Primary.Incarnation:
		return reg, problem.Errorf(problem.DuplicateNode, "incarnation %s of %s is not registered",
			f.Primary.Incarnation, u)
	case strings.TrimSpace(f.Reason) == "":
		return reg, problem.Errorf(problem.BadRequest, "a forced failover requires a reason")
	}

	former := reg.NodeName(config.Primary.UUID)
	config = config.Clone()
	config.Epoch++
	config.ForcedEpoch, config.Pinned = config.Epoch, true
	config.Primary = f.Primary
	config.InSync = []protocol.UUID{u}
	config.Leaving, config.Down = nil, nil
	config.Addresses = map[protocol.UUID]string{u: node.Address}
	if !config.IsMember(u) {
		config.Members = append(config.Members, u)
	}
	reg = reg.withMap(f.Map, config)

	event := HistoryEvent{
		Kind: KindForcedFailover, Map: f.Map, Epoch: config.Epoch, Version: reg.Maps[f.Map].Version, Node: node.Name,
		FormerPrimary: former, By: f.By, Reason: f.Reason, Note: f.ExpectedLoss, MinLostRecords: f.MinLostRecords,
	}
	if !f.LastContact.IsZero() {
		event.Values = []string{f.LastContact.UTC().Format(time.RFC3339)}
	}
	return reg.withEvent(event, at), nil
}
