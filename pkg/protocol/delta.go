package protocol

import (
	"maps"
	"slices"
)

// maxElements limits the length of a [DeltaCodec]'s list. A node may hold more than MaxMaps replicas, because it can
// still have replicas of maps that were deleted or that the registry has lost.
const maxElements = 4 * MaxMaps

// Element constrains a pointer to an element of a [DeltaCodec]'s list. The list is sorted by map ID and contains at
// most one element per map.
type Element[T any] interface {
	*T
	id() MapID
	equal(*T) bool
}

// Delta is the delta between two consecutive lists of a [DeltaCodec]. Set and Removed are sorted by map ID.
type Delta[T any] struct {
	Seq     uint64  `json:"seq"`               // number of deltas previously sent on the connection
	Set     []T     `json:"set,omitempty"`     // added or modified elements
	Removed []MapID `json:"removed,omitempty"` // IDs of removed elements
}

// DeltaCodec delta-encodes a list over a connection. With many maps, sending the full list would inflate every heartbeat
// and response even though few elements change.
//
// Each endpoint keeps one DeltaCodec per direction, holding the list last transmitted. The sender calls Diff and the
// receiver calls Merge. The zero value holds an empty list, so the first Delta on a connection contains every
// element. A DeltaCodec is not safe for concurrent use.
//
// A DeltaCodec is scoped to its connection, so no process depends on state its peer held before a restart or a lost
// message. Elements are compared by content rather than by version, because a rebuilt or restored registry can reuse a
// version for a different configuration. See "Delta heartbeats" in PROTOCOL.md.
type DeltaCodec[T any, P Element[T]] struct {
	list  []T
	count uint64 // number of deltas so far
}

// ReportCodec delta-encodes a node's map reports.
type ReportCodec = DeltaCodec[MapReport, *MapReport]

// ConfigCodec delta-encodes the registry's map configurations.
type ConfigCodec = DeltaCodec[MapConfig, *MapConfig]

// Diff returns the delta from the previous list to next. It retains next, so the caller must not modify it afterwards.
func (d *DeltaCodec[T, P]) Diff(next []T) Delta[T] {
	c, prev := Delta[T]{Seq: d.count}, d.list
	for i := range next {
		element := P(&next[i])
		for len(prev) > 0 && P(&prev[0]).id() < element.id() {
			c.Removed = append(c.Removed, P(&prev[0]).id())
			prev = prev[1:]
		}
		known := len(prev) > 0 && P(&prev[0]).id() == element.id()
		if !known || !element.equal(&prev[0]) {
			c.Set = append(c.Set, next[i])
		}
		if known {
			prev = prev[1:]
		}
	}
	for i := range prev {
		c.Removed = append(c.Removed, P(&prev[i]).id())
	}
	d.list = next
	d.count++
	return c
}

// Merge applies c and returns the sender's full list, which the caller must not modify. Previously returned lists are
// unaffected. It returns false if c is malformed or not based on the previous list, in which case the caller must close
// the connection.
func (d *DeltaCodec[T, P]) Merge(c Delta[T]) ([]T, bool) {
	if c.Seq != d.count {
		return nil, false
	}
	list, set, removed := make([]T, 0, len(d.list)), c.Set, c.Removed
	for i := range d.list {
		id := P(&d.list[i]).id()
		for len(set) > 0 && P(&set[0]).id() < id {
			list = append(list, set[0])
			set = set[1:]
		}
		switch {
		case len(set) > 0 && P(&set[0]).id() == id:
			list = append(list, set[0])
			set = set[1:]
		case len(removed) > 0 && removed[0] == id:
			removed = removed[1:]
		default:
			list = append(list, d.list[i])
		}
	}
	list = append(list, set...)
	if len(removed) > 0 || len(list) > maxElements || !isSortedByID[T, P](list) {
		return nil, false
	}
	d.list = list
	d.count++
	return list, true
}

func isSortedByID[T any, P Element[T]](list []T) bool {
	for i := 1; i < len(list); i++ {
		if P(&list[i-1]).id() >= P(&list[i]).id() {
			return false
		}
	}
	return true
}

// HasSameMaps reports whether n and o have equal State, Maps and Dropped fields.
func (n *NodeReport) HasSameMaps(o *NodeReport) bool {
	return n.State == o.State && slices.Equal(n.Dropped, o.Dropped) &&
		slices.EqualFunc(n.Maps, o.Maps, func(a, b MapReport) bool { return a.equal(&b) })
}

func (r *MapReport) id() MapID { return r.Map }

// equal must compare every field, because changes to an omitted field would never be sent. A test enforces this.
func (r *MapReport) equal(o *MapReport) bool {
	return r.Map == o.Map && r.Name == o.Name && r.Role == o.Role && r.State == o.State &&
		r.Epoch == o.Epoch && r.Version == o.Version && r.Serving == o.Serving && r.Unverified == o.Unverified &&
		r.Position == o.Position && r.Durable == o.Durable && r.Commit == o.Commit &&
		r.Keys == o.Keys && r.Bytes == o.Bytes && r.BytesWritten == o.BytesWritten && r.BusyMS == o.BusyMS &&
		r.Upstream == o.Upstream && r.Fault == o.Fault && r.Diverged == o.Diverged && slices.Equal(r.Peers, o.Peers) &&
		r.DedupQuota == o.DedupQuota && r.MemoryFull == o.MemoryFull && r.MaxBytes == o.MaxBytes &&
		r.CachedBytes == o.CachedBytes && r.OffersDeclined == o.OffersDeclined && r.Limit == o.Limit &&
		r.InternalKeys == o.InternalKeys && r.ClientWrites == o.ClientWrites
}

func (c *MapConfig) id() MapID { return c.Map }

// equal must compare every field. See [MapReport.equal].
func (c *MapConfig) equal(o *MapConfig) bool {
	return c.Map == o.Map && c.Name == o.Name && c.Version == o.Version && c.Epoch == o.Epoch &&
		c.Primary == o.Primary && slices.Equal(c.InSync, o.InSync) && maps.Equal(c.Addresses, o.Addresses) &&
		slices.Equal(c.Leaving, o.Leaving) && slices.Equal(c.Down, o.Down) && slices.Equal(c.InMaintenance, o.InMaintenance) &&
		slices.Equal(c.Members, o.Members) && slices.Equal(c.AsyncStandbys, o.AsyncStandbys) &&
		c.ForcedEpoch == o.ForcedEpoch && c.Hidden == o.Hidden && c.Pinned == o.Pinned && c.Limit == o.Limit &&
		c.DegradedFailoverAt.Equal(o.DegradedFailoverAt)
}
