package protocol

import (
	"maps"
	"slices"
)

// maxListed bounds the list of a [Mirror]. A node may hold more than MaxMaps replicas, because it also has those of
// maps that were dropped, or that the registry has lost.
const maxListed = 4 * MaxMaps

// Listed is a pointer to an element of a [Mirror]'s list. Such a list has at most one element for each map, and is
// ordered by the ids of the maps.
type Listed[T any] interface {
	*T
	id() MapID
	equal(*T) bool
}

// Changes is the difference between one list of a [Mirror] and the next. Set and Gone are ordered by id.
type Changes[T any] struct {
	After uint64  `json:"after"`          // the number of earlier Changes on the connection
	Set   []T     `json:"set,omitempty"`  // the elements that are new or different
	Gone  []MapID `json:"gone,omitempty"` // the maps that the list no longer has
}

// Mirror lets a connection carry only the changes of a list. With many maps, whole lists would make each heartbeat
// and each answer large, although few elements change.
//
// Each end has a Mirror for each direction, which holds the list that was carried last. The sender calls Diff, and
// the receiver calls Merge. The zero value has an empty list, so the first Changes of a connection have all
// elements. A Mirror is not safe for concurrent use.
//
// A Mirror ends with its connection. So no process relies on what another one knew before a restart or a lost
// message. Elements are compared by content and not by version, because a rebuilt or restored registry can give the
// same version to another configuration. See DESIGN.md, section 12.
type Mirror[T any, P Listed[T]] struct {
	list  []T
	count uint64 // the number of Changes so far
}

// ReportMirror mirrors a node's reports of its maps.
type ReportMirror = Mirror[MapReport, *MapReport]

// ConfigMirror mirrors the registry's configurations of the maps.
type ConfigMirror = Mirror[MapConfig, *MapConfig]

// Diff returns the changes from the last list to next. It keeps next, which must not be modified afterwards.
func (m *Mirror[T, P]) Diff(next []T) Changes[T] {
	c, before := Changes[T]{After: m.count}, m.list
	for i := range next {
		element := P(&next[i])
		for len(before) > 0 && P(&before[0]).id() < element.id() {
			c.Gone = append(c.Gone, P(&before[0]).id())
			before = before[1:]
		}
		known := len(before) > 0 && P(&before[0]).id() == element.id()
		if !known || !element.equal(&before[0]) {
			c.Set = append(c.Set, next[i])
		}
		if known {
			before = before[1:]
		}
	}
	for i := range before {
		c.Gone = append(c.Gone, P(&before[i]).id())
	}
	m.list = next
	m.count++
	return c
}

// Merge applies c, and returns the sender's whole list, which must not be modified. Earlier lists stay as they are.
// It returns false if c was not made from the last list, or is malformed. The caller must then close the connection.
func (m *Mirror[T, P]) Merge(c Changes[T]) ([]T, bool) {
	if c.After != m.count {
		return nil, false
	}
	list, set, gone := make([]T, 0, len(m.list)), c.Set, c.Gone
	for i := range m.list {
		id := P(&m.list[i]).id()
		for len(set) > 0 && P(&set[0]).id() < id {
			list = append(list, set[0])
			set = set[1:]
		}
		switch {
		case len(set) > 0 && P(&set[0]).id() == id:
			list = append(list, set[0])
			set = set[1:]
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

func (r *MapReport) id() MapID { return r.Map }

// equal compares every field. A change of a field that is missing here would never be sent, so a test checks that.
func (r *MapReport) equal(o *MapReport) bool {
	return r.Map == o.Map && r.Name == o.Name && r.Role == o.Role && r.State == o.State &&
		r.Epoch == o.Epoch && r.Version == o.Version && r.Serving == o.Serving && r.Unverified == o.Unverified &&
		r.Position == o.Position && r.Durable == o.Durable && r.Commit == o.Commit &&
		r.Keys == o.Keys && r.Bytes == o.Bytes && r.Written == o.Written && r.BusyMS == o.BusyMS &&
		r.Upstream == o.Upstream && r.Fault == o.Fault && slices.Equal(r.Peers, o.Peers)
}

func (c *MapConfig) id() MapID { return c.Map }

// equal compares every field, like [MapReport.equal].
func (c *MapConfig) equal(o *MapConfig) bool {
	return c.Map == o.Map && c.Name == o.Name && c.Version == o.Version && c.Epoch == o.Epoch &&
		c.Primary == o.Primary && slices.Equal(c.InSync, o.InSync) && maps.Equal(c.Addresses, o.Addresses) &&
		slices.Equal(c.Leaving, o.Leaving) && slices.Equal(c.Down, o.Down) && slices.Equal(c.InMaintenance, o.InMaintenance) &&
		slices.Equal(c.Members, o.Members) && slices.Equal(c.AsyncStandbys, o.AsyncStandbys) &&
		c.ForcedEpoch == o.ForcedEpoch && c.Hidden == o.Hidden && c.Placed == o.Placed &&
		c.Relieved.Equal(o.Relieved)
}
