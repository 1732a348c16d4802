package engine

import (
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/kv/redisformat"
)

// A full map rejects every write that adds a byte, but a worker must often add some in order to take or finish a job. The
// nodes therefore keep a reserve beyond their limits, of which a commit claims the share that its kind of write may use.
// Producers are thus rejected first, and workers last.

// fullMapTime is how long the map counts as full after it has rejected a write. Until then, commits claim the reserve at
// their first attempt, and workers do not prepare large batches that would be rejected.
const fullMapTime = 10 * time.Second

// reserveShare is the part of the nodes' reserve that a write may use.
type reserveShare int

const (
	noReserve    reserveShare = iota // it adds to a list, or to a stream with consumer groups
	halfReserve                      // it is any other write
	wholeReserve                     // it takes or finishes a job, publishes, or only removes data
)

var reserveKeys = [...]string{halfReserve: redisformat.HalfReserveKey, wholeReserve: redisformat.WholeReserveKey}

// reserveShareOf returns the share of a program that has made these accesses.
func reserveShareOf(accesses []itemAccess) reserveShare {
	share := wholeReserve
	for _, a := range accesses {
		it := a.item
		if it.writes == a.before().writes || strings.HasPrefix(it.Key, redisformat.MessagePrefix) {
			continue
		}

		before, after := a.before().Collection(), it.Collection()
		shrank := before != nil && (after == nil || after.Len() < before.Len())
		switch {
		case shrank && (before.Type() == collection.TypeList || before.Type() == collection.TypeSortedSet):
			return wholeReserve
		case it.valueChanged && isGroupWork(before, after):
			return wholeReserve
		case shrank || !it.Exists:
		case it.valueChanged && after != nil && (after.Type() == collection.TypeList || after.HasGroups()):
			share = noReserve
		case !isBookkeeping(a):
			share = min(share, halfReserve)
		}
	}
	return share
}

// isGroupWork reports whether a stream with consumer groups has changed without gaining an entry. Both may be nil.
func isGroupWork(before, after *collection.Collection) bool {
	if !before.HasGroups() || after == nil || after.Type() != collection.TypeStream {
		return false
	}
	return collection.Stream{Collection: after}.LastID() == collection.Stream{Collection: before}.LastID()
}

// bookkeepingKeys lists the keys in which job libraries record their work. Their workers register themselves, and start and
// finish each job, in transactions that pop nothing. Only the names distinguish those from the writes of sessions. The first
// match applies. Celery's results are absent, because they outlast their jobs and would use up the reserve.
var bookkeepingKeys = []struct {
	name     string
	isPrefix bool
	isJob    bool // creating the key adds a job, so only later writes count
}{
	// RQ
	{name: "rq:job:", isPrefix: true, isJob: true},
	{name: "rq:", isPrefix: true},

	// Celery, through the Redis transport of kombu
	{name: "unacked"},
	{name: "unacked_index"},
	{name: "unacked_mutex"},
	{name: "_kombu.binding.", isPrefix: true},
}

// isBookkeeping reports whether a writes one of the [bookkeepingKeys], other than a new job.
func isBookkeeping(a itemAccess) bool {
	name := strings.TrimPrefix(a.item.Key, redisformat.FolderOf(a.item.Key).KeyPrefix())
	for _, k := range bookkeepingKeys {
		if name == k.name || (k.isPrefix && strings.HasPrefix(name, k.name)) {
			return a.before().Exists || !k.isJob
		}
	}
	return false
}

// IsMapFull reports whether the map has recently rejected a write, so that a worker should add as little as it can.
func (c *Call) IsMapFull() bool { return c.execution.round.isMapFull }

// isMapFull reports whether the map has rejected a write within [fullMapTime].
func (e *Engine) isMapFull() bool {
	rejectedAt := e.rejectedAt.Load()
	return rejectedAt != nil && time.Since(*rejectedAt) < fullMapTime
}

// claimReserve appends to a commit's branch the claim of the share that all its batches may use, if the map is full.
func (r *round) claimReserve(ops []kv.Op) []kv.Op {
	share := wholeReserve
	for _, b := range r.executed {
		share = min(share, b.reserveShare)
	}

	if !r.isMapFull || share == noReserve || !(&kv.Txn{Then: ops}).Writes() {
		return ops
	}
	return append(ops, kv.Op{Kind: kv.OpDelete, Key: reserveKeys[share]})
}
