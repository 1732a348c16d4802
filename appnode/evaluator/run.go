package evaluator

import (
	"errors"
	"slices"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/scripting"
	"understudy.example/pkg/store"
)

// All other writes to the map wait for a request, so it has small limits. A program that exceeds one alone is declined. One
// that only exceeds what the earlier programs have left must wait for another request.
const (
	// maxRequestSteps is the budget of all its programs together, about 5 ms.
	maxRequestSteps = 5_000_000
	// maxProgramBytes limits a program's keys and intermediate results, and maxWriteBytes the writes of a request.
	maxProgramBytes = 1 << 20
	maxWriteBytes   = 1 << 20
	// maxReadBytes is how much a reply may exceed what its program has written and removed. Verdicts are a part of the
	// record, so reading a large value would otherwise write it to both disks.
	maxReadBytes = 2 << 10
	// maxSearches limits the comparisons for a request's patches to about 2 ms. Its remaining values are recorded whole.
	maxSearches = 4000
)

// The work around the executor, in its steps.
const (
	decodeSteps = 30  // for each byte of an offer's size, which includes binding its calls
	encodeSteps = 1   // for each byte of a write or a verdict
	searchSteps = 500 // see [kv.Differ.Searches]

	// stepsPerStoreStep converts them to the steps of a [store.Meter]. A request that uses most of its budget ends its batch.
	stepsPerStoreStep = 12
	// costlySteps is the work from which a program's time is reported. Any other may only have been descheduled.
	costlySteps = 1e6
)

// run is one evaluation of a request. Its programs share a workspace, and so one set of writes.
type run struct {
	executor.Workspace
	evaluator *Evaluator
	caches    *caches
	reader    *store.Reader
	pinned    []scripting.Handle

	hasIntents bool
	peers      *presence.Peers // nil until a program needs them

	longestProgram int64 // in steps; 0 until one has run
	steps          int64
	writeBytes     int
	verdictBytes   int

	completed         map[uint64]uint64 // like [Evaluator.sequences]
	continuesSequence bool
	changes           []*executor.Change
}

func newRun(e *Evaluator, reader *store.Reader, pinned []scripting.Handle) *run {
	r := &run{evaluator: e, caches: e.node.loadCaches(), reader: reader, pinned: pinned, completed: map[uint64]uint64{}}
	e.differ.Searches = maxSearches
	r.Workspace = executor.Workspace{
		Pages:    r.caches.pages,
		Owner:    e.owner,
		Geometry: e.node.options.Geometry,
		Log:      zerolog.Nop(), // The proxy reports a corrupt collection.
		Differ:   &e.differ,
		Revision: reader.Revision(),
		Items:    map[string]*executor.Item{},
	}
	return r
}

// evaluate runs the offers in order.
func (r *run) evaluate(offers []kv.Op) store.CallResult {
	r.hasIntents = r.hasIntent(redisformat.IntentPrefix)

	verdicts := make([]string, len(offers))
	for i := range offers {
		var verdict offer.VerdictBuilder
		reason := r.runOffer(offers[i].Value, &verdict)
		verdicts[i] = verdict.Finish(reason)
	}

	writes := r.writes()
	r.steps += searchSteps * int64(maxSearches-r.Differ.Searches)

	return store.CallResult{
		Verdicts:    verdicts,
		Writes:      writes,
		NeedsRecord: r.continuesSequence, // Without one, the connection's next offers would have to wait.
		Steps:       r.steps / stepsPerStoreStep,
	}
}

// runOffer adds the results of an offer's first programs to verdict, and returns the reason for the rest.
func (r *run) runOffer(encoded string, verdict *offer.VerdictBuilder) offer.Reason {
	if r.steps >= maxRequestSteps {
		return offer.RequestFull
	}

	r.steps += decodeSteps * int64(min(len(encoded), offer.MaxBytes))
	o, err := offer.Decode(encoded, r.evaluator.node.options.Release)
	switch {
	case err != nil:
		return offer.Unavailable
	case o.IsSuccessor && !r.hasCompleted(o.Connection, o.Serial-1):
		return offer.BrokenSequence
	}

	for _, p := range o.Programs {
		if r.steps >= maxRequestSteps {
			return offer.RequestFull
		}

		first := len(r.Undo)
		if reason := r.runProgram(p, &o.Header, verdict); reason != offer.Complete {
			r.Undo.RollBack(first)
			return reason
		}
	}

	r.completed[o.Connection] = o.Serial
	r.continuesSequence = r.continuesSequence || o.IsSuccessor || o.ExpectsSuccessor
	return offer.Complete
}

// hasCompleted reports whether serial is the last offer of a connection that has run completely.
func (r *run) hasCompleted(connection, serial uint64) bool {
	last, ok := r.completed[connection]
	if !ok {
		last, ok = r.evaluator.sequences.Peek(connection)
	}
	return ok && last == serial
}

// runProgram adds the result of a program to verdict. If it returns another reason than [offer.Complete], the caller
// must undo the program.
func (r *run) runProgram(encoded offer.Program, header *offer.Header, verdict *offer.VerdictBuilder) offer.Reason {
	p, reason := r.bind(encoded)
	if p == nil {
		return reason
	}

	first := len(r.Undo)
	x := r.newExecution(p, header)
	result := x.execute()
	r.steps += x.Steps
	r.longestProgram = max(r.longestProgram, x.Steps)

	accesses := r.Undo[first:]
	switch err := x.Err(); {
	case errors.Is(err, executor.ErrTooMuchWork) && x.Limits.Steps < maxRequestSteps/2:
		return offer.RequestFull // With more, it is declined, because on a busy proxy it might never be the first.
	case errors.Is(err, executor.ErrTooMuchWork), errors.Is(err, scripting.ErrMemory):
		return offer.OverBudget
	case err != nil:
		return offer.NeedsProxy
	case r.meetsIntent(accesses):
		return offer.MetIntent
	}

	writeBytes, freedBytes := int(max(0, x.Written)), 0
	for _, access := range accesses {
		writeBytes += access.Overhead()
		freedBytes += int(access.Freed())
	}
	result.Change = executor.SizeChangeOf(accesses)
	extended, ok := verdict.With(&result)
	verdictBytes := extended.Size() - verdict.Size()
	r.steps += encodeSteps * int64(min(writeBytes, maxWriteBytes)+verdictBytes)

	switch {
	case !ok || writeBytes > maxWriteBytes || verdictBytes > offer.MaxVerdictBytes:
		return offer.NeedsProxy
	case !result.Pops && verdictBytes > writeBytes+freedBytes+maxReadBytes: // A job is returned only once.
		return offer.LargeReply
	case r.writeBytes+writeBytes > maxWriteBytes || r.verdictBytes+verdictBytes > offer.MaxVerdictBytes:
		return offer.RequestFull
	}

	r.writeBytes += writeBytes
	r.verdictBytes += verdictBytes
	*verdict = extended
	return offer.Complete
}

// bind returns the executable form of a program, or nil and the reason.
func (r *run) bind(encoded offer.Program) (*executor.Program, offer.Reason) {
	p := &executor.Program{IsTransaction: encoded.IsTransaction, Watched: encoded.Watched}
	p.Calls = make([]executor.Call, len(encoded.Calls))
	for i, c := range encoded.Calls {
		if c.Reply != nil {
			p.Calls[i] = executor.FixedCall(fixedCommand, c.Reply)
			continue
		}

		entry, rejection := r.caches.commands.Lookup(c.Args)
		cmd := &entry.Command
		if rejection == nil && (cmd.Name == "evalsha" || cmd.Name == "evalsha_ro") {
			if cmd, _, rejection = r.caches.scripts.Bind(cmd.Name, c.Args, r.pinned...); rejection != nil {
				return nil, offer.UnknownScript // The proxy has ruled out any other cause.
			}
		}
		if rejection != nil || cmd.Run == nil {
			return nil, offer.NeedsProxy
		}

		if p.Calls[i], rejection = executor.NewCall(cmd, c.Args, c.Database); rejection != nil {
			return nil, offer.NeedsProxy
		}
	}
	return p, offer.Complete
}

var fixedCommand = &executor.Command{ReadOnly: true}

// meetsIntent reports whether the accesses must wait for a program that runs in a proxy. That would otherwise conflict
// forever on a busy key, and the write lock would exclude nothing.
func (r *run) meetsIntent(accesses []executor.Access) bool {
	if !r.hasIntents || !slices.ContainsFunc(accesses, executor.Access.IsWrite) {
		return false
	}

	hasIntent := func(a executor.Access) bool {
		return a.IsWrite() && r.hasIntent(redisformat.IntentsOf(a.Item.Key))
	}
	return r.hasIntent(redisformat.IntentsOf("")) || slices.ContainsFunc(accesses, hasIntent)
}

// hasIntent reports whether there is an intent with that prefix. A key without a deadline would never go away, and so
// does not count.
func (r *run) hasIntent(prefix string) bool {
	const maxExamined = 16 // Only other protocols can have put more there.

	examined := 0
	for e := range r.reader.Range(prefix, kv.PrefixEnd(prefix)) {
		if examined++; e.Lease == kv.DeadlineLease || examined == maxExamined {
			return true
		}
	}
	return false
}

// writes returns the operations that store the net changes of all programs.
func (r *run) writes() (ops []kv.Op) {
	for _, access := range r.Undo { // Subscribers get messages in the order of the operations.
		it := access.Item
		if !access.IsFirst() || it.Writes() == 0 {
			continue
		}

		var change *executor.Change
		if ops, change = r.AppendWrite(ops, it); change != nil {
			r.changes = append(r.changes, change)
		}
	}

	for _, change := range r.changes {
		ops = append(append(ops, change.Ops...), change.Puts...)
	}
	return ops
}
