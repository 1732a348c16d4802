package registry

import (
	"maps"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/protocol"
)

// MaxGenerations bounds [Generations.List].
const MaxGenerations = 64

// Generations is the history of a registry's stamps. It detects a registry that was restored from an old copy of a
// monitor's disk.
//
// The problem: an old copy looks valid, but its in-sync set may name a standby that was removed since. Promoting that
// standby would lose writes. Comparing versions is not enough: nodes forget them when they restart, and the old copy
// gives out the same ones again. Comparing epochs is not enough either, because a removal does not change the epoch.
//
// So the leading monitor stamps the registry when it begins to lead, and then every minute. A stamp has a random id
// of the monitor's process, and the next count. Each node stores the newest stamp on its disk, and sends it with its
// reports and requests. A count alone would not do: the old copy goes on counting, and would catch up. But its
// monitor has restarted and has a new id, so its stamps differ from those that the nodes have stored.
//
// The invariant: a registry knows every stamp of its own past. So if a node has a stamp that the registry does not
// know, the registry is an old copy. Until an adoption, the monitor then promotes nothing, and the registry refuses
// that node's changes of in-sync sets. The node keeps the unknown stamp, because it may be the only evidence.
//
// A copy that was made after the last stamp that the nodes have is not detected. See "An old copy of the registry" in
// DESIGN.md.
//
// A value is replaced, never modified, so it needs no lock.
type Generations protocol.Generations

// Latest returns the newest stamp.
func (s Generations) Latest() protocol.Generation {
	if len(s.List) == 0 {
		return protocol.Generation{Count: s.AcceptedUpTo}
	}
	return s.List[len(s.List)-1]
}

// Knows reports whether the stamp is from this registry's past, or is too old to be checked.
func (s Generations) Knows(generation protocol.Generation) bool {
	if generation.Count <= s.AcceptedUpTo {
		return true
	}
	for _, last := range s.List {
		if generation.Count <= last.Count {
			return generation.ID == last.ID
		}
	}
	return false
}

// GenerationToStore returns the stamp that a node must store in place of the one that it has. That is the newest stamp, unless
// the node's stamp is unknown here. Otherwise an old copy of the registry would delete the only trace of the newer one.
func (s Generations) GenerationToStore(stored protocol.Generation) protocol.Generation {
	if next := s.Latest(); next.Count > stored.Count && s.Knows(stored) {
		return next
	}
	return stored
}

// staleFlagPrefix begins the id of a mark. No random id begins with it.
const staleFlagPrefix = "old:"

// StaleFlag returns the id that marks the registry as an old copy, or "".
//
// The mark is the id of a stamp, so it needs no feature level: an older monitor stores it like any other. Every leader
// stamps with the mark in place of its own id. So the list no longer grows, and neither the mark nor another stamp is
// dropped from it. An adoption empties the list.
func (s Generations) StaleFlag() string {
	for _, last := range slices.Backward(s.List) {
		if s.IsStaleFlag(last.ID) {
			return last.ID
		}
	}
	return ""
}

// NewStaleFlag returns a mark that holds until the registry accepts all stamps up to lead counts after its newest. An
// adoption must skip more than that. Otherwise a command that is applied late could mark the rebuilt registry.
func (s Generations) NewStaleFlag(lead uint64) string {
	return staleFlagPrefix + strconv.FormatUint(s.Latest().Count+lead, 10)
}

// IsStaleFlag reports whether id is a mark that no adoption has ended.
func (s Generations) IsStaleFlag(id string) bool {
	count, ok := strings.CutPrefix(id, staleFlagPrefix)
	if !ok {
		return false
	}
	until, err := strconv.ParseUint(count, 10, 64)
	return err == nil && until > s.AcceptedUpTo
}

// withGeneration returns the history with one more stamp, which has this id and the next count.
func (s Generations) withGeneration(id string) Generations {
	next := protocol.Generation{ID: id, Count: s.Latest().Count + 1}
	if n := len(s.List); n > 0 && s.List[n-1].ID == id {
		s.List = s.List[:n-1]
	}
	if len(s.List) >= MaxGenerations {
		s.AcceptedUpTo, s.List = s.List[0].Count, s.List[1:]
	}
	s.List = append(slices.Clip(s.List), next)
	return s
}

// Observe stamps the registry, and stores the highest position of each map that is known to be committed. It does not
// change the version of any map, so it makes no other command stale.
type Observe struct {
	Committed  map[protocol.MapID]protocol.Position `json:"committed"`
	Generation string                               `json:"stamp"` // the id of the proposing monitor's process, or a mark
}

func (o Observe) apply(reg Registry) Registry {
	reg.Committed = MaxPositions(reg.Committed, o.Committed)
	reg.Generations = reg.Generations.withGeneration(o.Generation)
	return reg
}

// MaxPositions returns the higher position of each map in a and b. It modifies neither.
func MaxPositions(a, b map[protocol.MapID]protocol.Position) map[protocol.MapID]protocol.Position {
	out := maps.Clone(a)
	for id, p := range b {
		if p.Compare(out[id]) > 0 {
			if out == nil {
				out = map[protocol.MapID]protocol.Position{}
			}
			out[id] = p
		}
	}
	return out
}
