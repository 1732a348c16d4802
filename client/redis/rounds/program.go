package rounds

import (
	"maps"
	"slices"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// Program is an [executor.Program] with what the rounds have learned from its executions. Its result is provisional until
// [Runner.Execute] reports it as finished.
type Program struct {
	executor.Program
	Cost Cost

	hasFailed bool        // the reply is final, and the program has no effect
	isCostly  bool        // its latest execution reached costlyBytes
	isLong    bool        // its latest execution reached longSteps
	width     retry.Width // see wide.go
	wideErr   error       // why it was narrowed, if so
	large     largeState
	rejection *sharedRejection // nil outside a pipeline
	demand    demand           // of its latest execution in a pipeline

	// These describe its latest execution; see taken_jobs.go.
	storesJob     bool
	allowanceLeft int64
}

// HasFailed reports whether p has its final reply from [Program.Fail], and so has no effect.
func (p *Program) HasFailed() bool { return p.hasFailed }

// NeedsRounds reports whether p has turned out to be too large or too wide to run anywhere else.
func (p *Program) NeedsRounds() bool { return p.width != retry.Ordinary || p.HasLargeValues() }

// Fail makes err the final reply of p, unless it has failed before.
func (p *Program) Fail(err error) {
	if p.hasFailed {
		return
	}

	failure := resp.ReplyForError(err)
	if p.wideErr != nil && failure.Code == resp.CodeLimit { // The limits of an ordinary run are not the real ones.
		failure = resp.ReplyForError(p.wideErr)
	}
	p.Reply = failure
	p.Evictions = nil
	p.hasFailed = true
}

// appendReads appends the reads of the keys that the program has declared. If lazily is true, scripts get the values only
// when they use them.
func (p *Program) appendReads(reads []keyRead, lazily bool) []keyRead {
	if p.hasFailed {
		return reads
	}

	if p.IsTransaction {
		reads = appendReads(reads, slices.Collect(maps.Keys(p.Watched)), false)
	}
	usesPrefixes := p.isWide() && p.HasManyKeys()
	for _, c := range p.Calls {
		if usesPrefixes && (lazily || c.Command.IsScript || c.Command.OnlyDeletes) { // See [prefixIndex].
			continue
		}

		// A large write needs the old root in order to delete its pages, or it would outrun the sweeper.
		existenceOnly := c.ExistenceOnly() && (lazily || !c.HasLargeArgument())
		reads = appendReads(reads, c.Keys(), existenceOnly || (lazily && c.Command.IsScript))
	}
	return reads
}
