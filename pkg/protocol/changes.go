package protocol

import (
	"maps"
	"slices"
)

// ChangesLevel is the feature level from which heartbeats and their answers carry only changes.
const ChangesLevel Level = 1

// maxListed bounds the list of a [Mirror]. A node may hold more than MaxMaps replicas: also those of
// maps that were dropped, or that the registry has lost.
const maxListed = 4 * MaxMaps

// Listed is an element of a list that has one for each map, in the order of their ids.
type Listed[T any] interface {
	*T
	id() MapID
	equal(*T) bool
}

// Changes turns one list into the next.
type Changes[T any] struct {
	After uint64  `json:"after"`          // the number of earlier Changes on the connection
	Set   []T     `json:"set,omitempty"`  // the elements that are new or different
	Gone  []MapID `json:"gone,omitempty"` // the maps that the list no longer has
}

// Mirror is the list that one direction of a connection has carried last. Each end has one: the sender
// calls Diff, and the receiver Merge. The zero value has an empty list, so the first Changes of a
// connection have all elements.
//
// A Mirror ends with its connection. So no process relies on what another one knew before a restart or
// a lost message. Elements are compared by content and not by version, because a rebuilt or restored
// registry can give the same version to another configuration. See DESIGN.md, section 12.
type Mirror[T any, P Listed[T]] struct {
	list  []T
	count uint64 // of the Changes so far
}

// ReportMirror mirrors a node's reports of its maps.
type ReportMirror = Mirror[MapReport, *MapReport]

// ConfigMirror mirrors the registry's configurations of the maps.
type ConfigMirror = Mirror[MapConfig, *MapConfig]

// Diff returns what turns the last list into now. It keeps now, which must not be modified afterwards.
func (m *Mirror[T, P]) Diff(now []T) Changes[T] {
	c, before := Changes[T]{After: m.count}, m.list
	for i := range now {
		element := P(&now[i])
		for len(before) > 0 && P(&before[0]).id() < element.id() {
			c.Gone = append(c.Gone, P(&before[0]).id())
			before = before[1:]
		}
		known := len(before) > 0 && P(&before[0]).id() == element.id()
		if !known || !element.equal(&before[0]) {
			c.Set = append(c.Set, now[i])
		}
		if known {
			before = before[1:]
		}
	}
	for i := range before {
		c.Gone = append(c.Gone, P(&before[i]).id())
	}
	m.list = now
	m.count++
	return c
}

// Merge returns the sender's whole list, which must not be modified. Earlier lists stay as they are.
// It returns false if c was not made from the last list. The connection must be closed then.
func (m *Mirror[T, P]) Merge(c Changes[T]) ([]T, bool) {
	if c.After != m.count {
		return nil, false
	}
	list, set, gone := make([]T, 0, len(m.list)), c.Set, c.Gone
	for i := range m.list {
		id := P(&m.list[i]).id()
		for len(set) > 0 && P(&set[0]).id() < id {
			list, set = append(list, set[0]), set[1:]
		}
		switch {
		case len(set) > 0 && P(&set[0]).id() == id:
			list, set = append(list, set[0]), set[1:]
		case len(gone) > 0 && gone[0] == id:
			gone = gone[1:]
		default:
			list = append(list, m.list[i])
		}
	}
	list = append(list, set...)
	if len(gone) > 0 || len(list) > maxListed || !isInOrder[T, P](list) {
		return nil, false
	}
	m.list = list
	m.count++
	return list, true
}

func isInOrder[T any, P Listed[T]](list []T) bool {
	for i := 1; i < len(list); i++ {
		if P(&list[i-1]).id() >= P(&list[i]).id() {
			return false
		}
	}
	return true
}

// HasSameMaps reports whether two reports have the same State, Maps and Dropped.
func (n *NodeReport) HasSameMaps(o *NodeReport) bool {
	return n.State == o.State && slices.Equal(n.Dropped, o.Dropped) &&
		slices.EqualFunc(n.Maps, o.Maps, func(a, b MapReport) bool { return a.equal(&b) })
}

func (g *MapReport) id() MapID { return g.Map }

func (g *MapReport) equal(o *MapReport) bool {
	return g.Map == o.Map && g.Name == o.Name && g.Role == o.Role && g.State == o.State &&
		g.Epoch == o.Epoch && g.Version == o.Version && g.Serving == o.Serving &&
		g.Position == o.Position && g.Durable == o.Durable && g.Commit == o.Commit &&
		g.Keys == o.Keys && g.Bytes == o.Bytes && g.Written == o.Written && g.BusyMS == o.BusyMS &&
		g.Upstream == o.Upstream && g.Trouble == o.Trouble && slices.Equal(g.Peers, o.Peers)
}

func (r *MapConfig) id() MapID { return r.Map }

func (r *MapConfig) equal(o *MapConfig) bool {
	return r.Map == o.Map && r.Name == o.Name && r.Version == o.Version && r.Epoch == o.Epoch &&
		r.Primary == o.Primary && slices.Equal(r.InSync, o.InSync) && maps.Equal(r.Addresses, o.Addresses) &&
		slices.Equal(r.Leaving, o.Leaving) && slices.Equal(r.Down, o.Down) && slices.Equal(r.HeldOut, o.HeldOut) &&
		slices.Equal(r.Members, o.Members) && slices.Equal(r.Followers, o.Followers) &&
		r.OverrideEpoch == o.OverrideEpoch && r.Hidden == o.Hidden && r.Placed == o.Placed && r.Relieved.Equal(o.Relieved)
}
