package engine

import (
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
)

// Some libraries take a job with one command, and store it elsewhere with the next. Sidekiq's scheduler moves it from a
// sorted set to a queue, and Celery's worker records it as unacknowledged. In between, only the client has the job, and it
// drops the job if the second write fails. In a full map, that write may therefore use the whole reserve. If even that is
// used up, it waits for memory as it would for a primary.

// errAwaitsMemory makes a connection submit its program again, as after an outage.
var errAwaitsMemory = problem.RetryLater(problem.Overloaded, "the map is full")

// allowance is how many bytes a connection may add to collections on account of the jobs that it has just taken.
type allowance struct {
	bytes   int64
	removed int64 // by the current batch
}

// A job grows on its way, by a timestamp or an envelope. Taking 300 bytes allows 2 × 300 + 1,024.
const (
	allowanceRatio = 2
	allowanceSlack = 1 << 10
)

// sizeChange describes the writes of an execution.
type sizeChange struct {
	removed      int64 // bytes, from lists and sorted sets
	added        int64 // bytes, to collections
	shortensList bool
	storesString bool
	recordsJob   bool // it has added to [celeryJobs], which uses another connection than the pop
}

func sizeChangeOf(accesses []executor.Access) (change sizeChange) {
	bytes := func(c *collection.Collection) int64 {
		if c == nil {
			return 0
		}
		return c.Bytes()
	}

	for _, a := range accesses {
		it := a.Item
		if !a.IsWrite() || !it.HasNewValue() {
			continue
		}

		before, after := a.Before().Collection(), it.Collection()
		switch growth := bytes(after) - bytes(before); {
		case it.Exists && it.IsString():
			change.storesString = true
		case growth > 0:
			change.added += growth
			change.recordsJob = change.recordsJob || (after.Type() == collection.TypeHash && strings.HasSuffix(it.Key, celeryJobs))
		case growth < 0 && (before.Type() == collection.TypeList || before.Type() == collection.TypeSortedSet):
			change.removed -= growth
			change.shortensList = change.shortensList || before.Type() == collection.TypeList
		}
	}
	return change
}

// apply accounts for an execution, and reports whether that has stored a job that was taken before.
//
// A rate limiter removes entries too, and must not let the producers on its connection use up the reserve. It gets nothing
// if it adds its own in the same program, and otherwise no more than it has freed. The strings of sessions and caches never
// count as jobs.
func (a *allowance) apply(change sizeChange, pops bool) (storesJob bool) {
	switch {
	case change.added == 0 && change.removed > 0:
		a.removed += change.removed
		earned := a.removed
		if pops || change.shortensList {
			earned = allowanceRatio*a.removed + allowanceSlack
		}
		a.bytes = max(a.bytes, earned) // A scheduler may remove a small index entry between taking its job and storing it.
	case change.added > 0 && change.added <= a.bytes && !change.storesString:
		a.bytes -= change.added
		return true
	}
	return change.recordsJob
}

// noteReserveUse lowers b's share of the reserve to that of p, which has made these accesses.
func (b *batch) noteReserveUse(p *Program, accesses []executor.Access) {
	p.storesJob = b.allowance.apply(sizeChangeOf(accesses), p.Pops) && !p.Pops
	p.allowanceLeft = b.allowance.bytes
	if !p.Pops && !p.storesJob {
		b.reserveShare = min(b.reserveShare, reserveShareOf(accesses))
	}
}

// resetReserveUse prepares b for running its programs from the first.
func (b *batch) resetReserveUse() {
	b.reserveShare = kv.WholeReserve
	b.allowance = allowance{bytes: b.initialAllowance}
}
