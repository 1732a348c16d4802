package engine

import (
	"iter"
	"maps"
	"slices"

	"understudy.example/client/redis/engine/retry"
	"understudy.example/pkg/redis/resp"
)

// Program is what must be atomic: a command, a script or a transaction. It may be executed any number of times before
// one execution commits.
type Program struct {
	Calls   []Call
	Reply   resp.Reply // provisional until [Conn.Execute] reports the program as finished
	Cost    Cost
	Lookups Lookups // of its latest execution
	Tracer  Tracer  // may be nil

	isTransaction bool
	// watched is shared with the connection. A transaction is aborted if one of these keys has changed, and any other
	// program marks those that were created.
	watched   WatchSet
	hasFailed bool        // the reply is final, and the program has no effect
	isCostly  bool        // its latest execution reached costlyBytes
	isLong    bool        // its latest execution reached longSteps
	width     retry.Width // see wide.go
	wideErr   error       // why it was narrowed, if so
	large     largeState
	rejection *sharedRejection // nil outside a pipeline
	demand    demand           // of its latest execution in a pipeline
	delivery

	// These describe its latest execution; see taken_jobs.go.
	storesJob     bool
	allowanceLeft int64
}

// Lookups counts the keys of read-only commands by whether they existed.
type Lookups struct{ Hits, Misses int64 }

func (l *Lookups) add(exists bool) {
	if exists {
		l.Hits++
	} else {
		l.Misses++
	}
}

// delivery holds the requests of a program's latest execution to its connection, besides the reply.
type delivery struct {
	pops      bool         // the reply may be the only copy of an element; see delivery.go
	putBack   *Call        // undoes a lone pop
	wait      *waitRequest // if a blocking command has found nothing
	evictions []Eviction
}

// NewProgram returns the program for a single command or script. watched is the connection's, and may be nil.
func NewProgram(call Call, watched WatchSet) *Program {
	return &Program{Calls: []Call{call}, watched: watched}
}

// NewTransaction returns the program for EXEC. Its reply is an array with that of each call, or [resp.NullArray] if a
// key in watched has changed.
func NewTransaction(calls []Call, watched WatchSet) *Program {
	return &Program{Calls: calls, isTransaction: true, watched: watched}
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
	p.hasFailed = true
}

// appendReads appends the reads of the keys that the program has declared. If lazily is true, scripts get the values only
// when they use them.
func (p *Program) appendReads(reads []keyRead, lazily bool) []keyRead {
	if p.hasFailed {
		return reads
	}

	if p.isTransaction {
		reads = appendReads(reads, slices.Collect(maps.Keys(p.watched)), false)
	}
	usesPrefixes := p.isWide() && p.hasManyKeys()
	for _, c := range p.Calls {
		if usesPrefixes && (lazily || c.Command.IsScript || c.Command.OnlyDeletes) { // See [prefixIndex].
			continue
		}

		// A large write needs the old root in order to delete its pages, or it would outrun the sweeper.
		existenceOnly := c.existenceOnly() && (lazily || !c.hasLargeArgument)
		reads = appendReads(reads, c.keys, existenceOnly || (lazily && c.Command.IsScript))
	}
	return reads
}

// MayWrite reports whether p has a command or script that can write, whether or not it does.
func (p *Program) MayWrite() bool {
	return slices.ContainsFunc(p.Calls, func(c Call) bool { return !c.Command.ReadOnly && c.reply == nil })
}

// isPlainRead reports whether p neither writes nor runs a script.
func (p *Program) isPlainRead() bool { return !p.MayWrite() && !p.hasScript() }

func (p *Program) hasScript() bool {
	return slices.ContainsFunc(p.Calls, func(c Call) bool { return c.Command.IsScript })
}

// ReadKeys iterates over the declared keys of p's scripts and read-only commands, as they are stored.
func (p *Program) ReadKeys() iter.Seq[string] {
	return p.declaredKeys(func(c *Command) bool { return c.ReadOnly || c.IsScript })
}

// WritableKeys iterates over the declared keys that p may write, as they are stored.
func (p *Program) WritableKeys() iter.Seq[string] {
	return p.declaredKeys(func(c *Command) bool { return !c.ReadOnly })
}

func (p *Program) declaredKeys(selects func(*Command) bool) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, c := range p.Calls {
			for _, key := range c.keys {
				if selects(c.Command) && key != overlongKey && !yield(key) {
					return
				}
			}
		}
	}
}
