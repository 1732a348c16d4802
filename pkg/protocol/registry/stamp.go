package registry

import (
	"maps"
	"slices"

	"understudy.example/pkg/protocol"
)

// A registry that was restored from an old copy of a monitor's disk looks like a valid
// one. Epochs and versions reveal it only if a node that knows newer ones is still
// running, or has accepted a newer epoch. So the leading monitor stamps the registry:
// with a random id of its process, and a count that rises every minute. Each node
// stores the newest stamp. If a node has a stamp that is not in the registry's own
// history, the registry is an old copy.

// MaxStamps bounds the starts of leading monitors that the registry remembers.
const MaxStamps = 64

// Stamps is the history of a registry's stamps. It is replaced, never modified.
type Stamps struct {
	// Before is a count up to which all stamps are accepted: they were dropped from the
	// list, or are from before an adoption.
	Before uint64 `json:"before,omitempty"`
	// List has the last stamp of each start of a monitor, newest last, at most MaxStamps.
	List []protocol.Stamp `json:"list,omitempty"`
}

// Newest returns the newest stamp.
func (l Stamps) Newest() protocol.Stamp {
	if len(l.List) == 0 {
		return protocol.Stamp{Count: l.Before}
	}
	return l.List[len(l.List)-1]
}

// Knows reports whether the registry has had a stamp, or cannot know any more.
func (l Stamps) Knows(s protocol.Stamp) bool {
	if s.Count <= l.Before {
		return true
	}
	for _, last := range l.List {
		if s.Count <= last.Count {
			return s.ID == last.ID
		}
	}
	return false
}

// After returns the stamp that a node stores: the newest, or the one that it has if that
// is unknown here. Otherwise an old copy of the registry would delete the only trace of
// the newer one.
func (l Stamps) After(have protocol.Stamp) protocol.Stamp {
	if next := l.Newest(); next.Count > have.Count && l.Knows(have) {
		return next
	}
	return have
}

// with returns the history with one more stamp.
func (l Stamps) with(id string) Stamps {
	next := protocol.Stamp{ID: id, Count: l.Newest().Count + 1}
	if n := len(l.List); n > 0 && l.List[n-1].ID == id {
		l.List = l.List[:n-1]
	}
	if len(l.List) >= MaxStamps {
		l.Before, l.List = l.List[0].Count, l.List[1:]
	}
	l.List = append(slices.Clip(l.List), next)
	return l
}

// Observe stores the highest position of each map that is known to be committed, and
// stamps the registry. Stamp is the id of the proposing monitor's start.
type Observe struct {
	Committed map[protocol.MapID]protocol.Position `json:"committed"`
	Stamp     string                               `json:"stamp"`
}

// apply stores what is known to be committed, with a new stamp. It does not change the
// version of any map, so it does not make other requests stale.
func (c Observe) apply(g Registry) Registry {
	g.Committed = HigherOf(g.Committed, c.Committed)
	g.Stamps = g.Stamps.with(c.Stamp)
	return g
}

// HigherOf returns the higher position of each map.
func HigherOf(a, b map[protocol.MapID]protocol.Position) map[protocol.MapID]protocol.Position {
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
