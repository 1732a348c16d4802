package engine

import (
	"maps"
	"slices"

	"understudy.example/client/redis/engine/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// Program is an [executor.Program] with what the engine has learned from its executions. Its result is provisional until
// [Conn.Execute] reports it as finished.
type Program struct {
	executor.Program
	Cost Cost

	mapID     kv.MapID    // of its latest execution
	hasFailed bool        // the reply is final, and the program has no effect
	isCostly  bool        // its latest execution reached costlyBytes
	isLong    bool        // its latest execution reached longSteps
	width     retry.Width // see wide.go
	wideErr   error       // why it was narrowed, if so
	large     largeState
	offer     offerState
	rejection *sharedRejection // nil outside a pipeline
	demand    demand           // of its latest execution in a pipeline

	// These describe its latest execution; see taken_jobs.go.
	storesJob     bool
	allowanceLeft int64
}

// NewProgram returns the program for a single command or script.
func NewProgram(call executor.Call) *Program { return &Program{Calls: []executor.Call{call}} }

// NewTransaction returns the program for EXEC. Its reply is an array with that of each call, or [resp.NullArray] if a
// key in watched has changed.
func NewTransaction(calls []executor.Call, watched executor.WatchSet) *Program {
	return &Program{Calls: calls, IsTransaction: true, Watched: watched}
}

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
	usesPrefixes := p.isWide() && p.hasManyKeys()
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
