package rounds

import (
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
)

// A full map rejects every write that adds a byte, but a worker must often add some in order to take or finish a job. The
// nodes therefore keep a reserve beyond their limits, of which a commit claims the share that its kind of write may use.
// Producers are thus rejected first, and workers last.

// reserveShareOf returns the share of a program that has made these accesses:
//   - none if it adds to a list, or to a stream with consumer groups;
//   - all if it takes or finishes a job, publishes, or only removes data;
//   - half for any other write.
func reserveShareOf(accesses []executor.Access) kv.ReserveShare {
	share := kv.WholeReserve
	for _, a := range accesses {
		it := a.Item
		if !a.IsWrite() || strings.HasPrefix(it.Key, redisformat.MessagePrefix) {
			continue
		}

		before, after := a.Before().Collection(), it.Collection()
		shrank := before != nil && (after == nil || after.Len() < before.Len())
		switch {
		case shrank && (before.Type() == collection.TypeList || before.Type() == collection.TypeSortedSet):
			return kv.WholeReserve
		case it.HasNewValue() && isGroupWork(before, after):
			return kv.WholeReserve
		case shrank || !it.Exists:
		case it.HasNewValue() && after != nil && (after.Type() == collection.TypeList || after.HasGroups()):
			share = kv.NoReserve
		case !isBookkeeping(a):
			share = min(share, kv.HalfReserve)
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

// celeryJobs is the hash in which Celery's transport, kombu, records the jobs that its workers have taken.
const celeryJobs = "unacked"

// isBookkeeping reports whether a writes a key in which a job library records its work, other than a new job.
//
// Their workers register themselves, and start and finish each job, in transactions that pop nothing. Only the names
// distinguish those from the writes of sessions. Celery's results do not count, because they outlast their jobs and would
// use up the reserve.
func isBookkeeping(a executor.Access) bool {
	name := executor.DatabaseOf(a.Item.Key).NameOf(a.Item.Key)
	if strings.HasPrefix(name, "rq:") {
		return a.Before().Exists || !strings.HasPrefix(name, "rq:job:")
	}

	// Celery's names may have any prefix.
	return strings.HasSuffix(name, celeryJobs) || strings.HasSuffix(name, celeryJobs+"_index") ||
		strings.HasSuffix(name, celeryJobs+"_mutex") || strings.Contains(name, "_kombu.binding.")
}

// reserveClaim returns the share that all of the round's batches may use, if the map is full.
func (r *round) reserveClaim() kv.ReserveShare {
	if !r.isMapFull {
		return kv.NoReserve
	}

	share := kv.WholeReserve
	for _, b := range r.executed {
		share = min(share, b.reserveShare)
	}
	return share
}
