package rounds

import (
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
)

// Some libraries take a job with one command, and store it elsewhere with the next. Sidekiq's scheduler moves it from a
// sorted set to a queue, and Celery's worker records it as unacknowledged. In between, only the client has the job, and it
// drops the job if the second write fails. In a full map, that write may therefore use the whole reserve. If even that is
// used up, it waits for memory as it would for a primary.

// errAwaitsMemory makes a connection submit its program again, as after an outage.
var errAwaitsMemory = problem.RetryLater(problem.Overloaded, "the map is full")

// Allowance is how many bytes a connection may add to collections on account of the jobs that it has just taken.
type Allowance struct {
	Bytes   int64
	Removed int64 // by the current batch
}

// A job grows on its way, by a timestamp or an envelope. Taking 300 bytes allows 2 × 300 + 1,024.
const (
	allowanceRatio = 2
	allowanceSlack = 1 << 10
)

// Apply accounts for an execution, and reports whether that has stored a job that was taken before.
//
// A rate limiter removes entries too, and must not let the producers on its connection use up the reserve. It gets nothing
// if it adds its own in the same program, and otherwise no more than it has freed. The strings of sessions and caches never
// count as jobs.
func (a *Allowance) Apply(change executor.SizeChange, pops bool) (storesJob bool) {
	switch {
	case change.Added == 0 && change.Removed > 0:
		a.Removed += change.Removed
		earned := a.Removed
		if pops || change.ShortensList {
			earned = allowanceRatio*a.Removed + allowanceSlack
		}
		a.Bytes = max(a.Bytes, earned) // A scheduler may remove a small index entry between taking its job and storing it.
	case change.Added > 0 && change.Added <= a.Bytes && !change.StoresString:
		a.Bytes -= change.Added
		return true
	}
	return false
}

// recordsJob reports whether a has added to [celeryJobs], which uses another connection than the pop.
func recordsJob(a executor.Access) bool {
	return strings.HasSuffix(a.Item.Key, celeryJobs) && a.Growth() > 0 && a.Item.Collection().Type() == collection.TypeHash
}

// noteReserveUse lowers b's share of the reserve to that of p, which has made these accesses.
func (b *batch) noteReserveUse(p *Program, accesses []executor.Access) {
	isAllowed := b.allowance.Apply(executor.SizeChangeOf(accesses), p.Pops)
	p.storesJob = (isAllowed || slices.ContainsFunc(accesses, recordsJob)) && !p.Pops
	p.allowanceLeft = b.allowance.Bytes
	if !p.Pops && !p.storesJob {
		b.reserveShare = min(b.reserveShare, reserveShareOf(accesses))
	}
}

// resetReserveUse prepares b for running its programs from the first.
func (b *batch) resetReserveUse() {
	b.reserveShare = kv.WholeReserve
	b.allowance = Allowance{Bytes: b.initialAllowance}
}
