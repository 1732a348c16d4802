package rounds

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

// round is a set of batches that share one read and one commit. It has the three phases of optimistic concurrency control:
//
//  1. Read. One request fetches a snapshot of all declared keys (snapshot.go). The programs then run one after another
//     on private copies of them, the items, so each sees the writes of those before it.
//  2. Validation. One transaction checks that no key of the read set has changed (commit.go).
//  3. Write. If so, the same transaction stores the net changes of the write set.
//
// The programs thus take effect in their order, at the instant of the commit. After a conflict nothing is applied, and
// the batches join a later round. The committer's goroutine owns the round.
type round struct {
	mapClient
	lane      retry.Lane
	isLarge   bool          // it belongs to a committer for large values
	onlyReads bool          // it belongs to a committer for plain reads
	isMapFull bool          // it claims the reserve
	roundTime time.Duration // how long recent rounds have taken

	chosen   []*batch // the batches whose keys the snapshot includes
	executed []*batch // those that have run, in order, and await the commit
	blocked  []*batch // those that wait for an intent, or need a later snapshot

	// What it has read.
	snapshot  snapshot
	index     *prefixIndex // nil outside [retry.WideLane]
	intents   intents
	pageQueue pageQueue
	turn      bulkTurn

	// What its programs have done.
	executor.Workspace
	priorities map[string]priority // of the oldest among the batches that have modified each key
	usage      roundUsage
	timer      transferTimer

	// What it has written.
	lock         *writeLock // nil unless the round holds it
	staged       stagedPages
	hasCommitted bool // a transaction was sent, whatever its outcome
}

// mapClient holds what a round and its parts need to make requests. It is immutable.
type mapClient struct {
	runner *Runner
	env    *Env            // the runner's
	ctx    context.Context // done once the round must be abandoned
	mapID  kv.MapID
}

func newRound(ctx context.Context, runner *Runner, id kv.MapID, batches []*batch) *round {
	r := &round{lane: batches[0].lane(), chosen: batches, timer: transferTimer{created: time.Now()}}
	r.mapClient = mapClient{runner: runner, env: &runner.env, ctx: routing.WithWantedFunc(ctx, r.isWanted), mapID: id}
	r.Workspace = executor.Workspace{Pages: runner.pages, Geometry: r.env.Geometry, Log: r.env.Log}
	r.priorities = map[string]priority{}
	r.isMapFull = r.env.IsMapFull()
	r.staged = stagedPages{mapClient: r.mapClient}
	r.turn = bulkTurn{slot: runner.bulkSlot}
	if r.lane == retry.WideLane {
		r.index = newPrefixIndex(r.env.Limits.Index)
	}
	return r
}

// isWanted is the round's [routing.WantedFunc]. It asks every batch, so that one withdrawal finds all whose clients have
// left.
func (r *round) isWanted(lastOutage time.Time) bool {
	r.timer.noteOutage(lastOutage)

	wanted := true
	for _, b := range r.chosen {
		if !b.isDone && !b.client.IsWanted(lastOutage) {
			wanted = false
		}
	}
	return wanted
}

// run takes the round through its phases, and returns how many of the chosen batches it has tried.
func (r *round) run(reads []keyRead) (tried int) {
	tried, err := r.runPhases(reads)
	if !resp.IsOutage(err) {
		r.staged.discard()
	}
	return tried
}

func (r *round) runPhases(reads []keyRead) (tried int, _ error) {
	stopRenewing := r.renewIntents()
	defer stopRenewing()

	err := r.loadSnapshot(reads)
	if err == nil { // The read may have waited for another primary.
		err = r.env.SyncClock(r.ctx, r.mapID)
	}
	if err != nil {
		r.handleReadError(err)
		return len(r.chosen), err
	}

	tried = r.execute()
	if err := r.snapshot.err; err != nil {
		r.handleReadError(err)
		return tried, err
	}
	return tried, r.commit()
}

// loadSnapshot reads the programs' keys, and the internal keys that the round needs.
func (r *round) loadSnapshot(reads []keyRead) error {
	isPinned := r.lane == retry.ReaderLane || r.lane == retry.WideLane
	needsStrictRead := slices.ContainsFunc(r.chosen, func(b *batch) bool { return b.retry.Plan().StrictRead })
	r.snapshot = snapshot{
		mapClient:       r.mapClient,
		Workspace:       &r.Workspace,
		isPinned:        isPinned,
		turn:            &r.turn,
		allowsReadLease: !r.env.StrictReads && !needsStrictRead && !isPinned && r.lock == nil,
	}

	var err error
	withIntents := !r.onlyReads || isPinned // A plain read waits for none.
	withPeers := slices.ContainsFunc(r.chosen, (*batch).mayUsePeers)
	r.intents, err = r.snapshot.load(reads, withIntents, withPeers)

	// Several programs run singly instead, so that one's keys do not use up the memory of another.
	if problem.CodeOf(err) == problem.TooLarge && r.chosen[0].isAlone() && !r.chosen[0].prefersLazyValues() {
		r.intents, err = r.snapshot.loadInParts(reads, withPeers)
	}
	return err
}

// handleReadError handles the failure of a round's read.
func (r *round) handleReadError(err error) {
	for _, b := range r.chosen {
		switch {
		case b.isDone:
		case errors.Is(err, errStaleSnapshot):
			b.report(retry.Attempt{Outcome: retry.StaleSnapshot})
			b.report(retry.Attempt{Outcome: retry.Blocked})
		default:
			b.reportError(retry.Attempt{Outcome: retry.ReadRejected}, err)
		}
	}
}

// execute runs the programs of the first batches, and returns how many batches it has tried. Those that lack pages wait,
// and run again after one read for all of them.
func (r *round) execute() int {
	r.usage = roundUsage{started: time.Now()}
	tried, waiting := r.executeBatches(r.chosen)
	for len(waiting) > 0 && !r.isFull() {
		r.pageQueue.flush(&r.snapshot)
		_, waiting = r.executeBatches(waiting)
	}
	return tried
}

func (r *round) executeBatches(batches []*batch) (tried int, waiting []*batch) {
	for i, b := range batches {
		if r.snapshot.err != nil || (i > 0 && r.isFull()) {
			return i, waiting
		}

		r.pageQueue.admit(len(batches) > 1 && !r.isLarge && b.retry.MayWaitForPages())
		switch err := r.executeBatch(b); {
		case errors.Is(err, errPagesMissing):
			b.report(retry.Attempt{Outcome: retry.PagesMissing})
			waiting = append(waiting, b)
		case errors.Is(err, errStaleSnapshot):
			b.report(retry.Attempt{Outcome: retry.StaleSnapshot})
			r.blocked = append(r.blocked, b)
		case errors.Is(err, errLargeValue):
			b.finish(0, nil) // The connection submits it again.
		}
	}
	return len(batches), waiting
}

func (r *round) isFull() bool {
	return r.snapshot.err != nil || r.usage.isAtLimit() || len(r.Items) > maxRoundItems
}

// executeBatch adds a batch to r.executed or, if an intent is in its way, to r.blocked. It does neither if it
// returns an error, which is from [round.executeProgram].
func (r *round) executeBatch(b *batch) error {
	r.intents.assignPriority(b)
	keysChanged := b.noteChanges(r.Items)
	b.retry.OnSnapshot(keysChanged, b.hasMaxIntents())
	if r.mustWait(b) { // It would most likely write the same keys as last time.
		r.blocked = append(r.blocked, b)
		return nil
	}

	first := len(r.Undo)
	repliesBefore := r.usage.replyBytes
	b.index = len(r.executed)
	b.resetReserveUse()
	prefetched := 1 // The first program shows whether pages are missing.
	for b.executed = 0; b.executed == 0 || (b.executed < b.chosen && !r.isFull()); b.executed++ {
		if r.onlyReads && r.pageQueue.hasMissed && b.executed >= prefetched {
			prefetched = b.executed + r.prefetchPages(b.programs[b.executed:b.chosen])
		}

		err := r.executeProgram(b, b.programs[b.executed])
		mustMove := errors.Is(err, errTooManyKeys) || errors.Is(err, errLargeValue)
		if mustMove && b.executed > 0 { // The earlier programs commit without it.
			break
		}
		if err != nil {
			r.Undo.RollBack(first)
			return err
		}
	}

	if bytes := r.usage.replyBytes - repliesBefore; !b.client.AdmitsReply(bytes) {
		r.Undo.RollBack(first)
		b.finish(0, BuffersFullError{bytes})
		return nil
	}

	// A failover can lose the response to a huge commit, which must not include another program's pop.
	if (len(r.executed) > 0 || b.executed > 1) && r.usage.writtenBytes > kv.MaxTxn/2 {
		r.Undo.RollBack(first)
		b.report(retry.Attempt{Outcome: retry.HugeCommit})
		return nil
	}

	b.accesses = r.Undo[first:]
	if !r.onlyReads || b.hasLateItems() { // Otherwise it cannot run again.
		b.noteAccesses(b.accesses)
	}
	if len(b.writeSet) > 0 {
		b.retry.OnWrite()
	}
	if r.mustWait(b) {
		r.Undo.RollBack(first)
		r.blocked = append(r.blocked, b)
		return nil
	}

	for _, key := range b.writeSet {
		if oldest, isWritten := r.priorities[key]; !isWritten || b.priority < oldest {
			r.priorities[key] = b.priority
		}
	}
	r.executed = append(r.executed, b)
	return nil
}

// executeProgram runs a program of b and sets its reply. If it exceeds a limit, it is undone and fails, but no other program
// does. After an error, it must run again later unless b is done.
func (r *round) executeProgram(b *batch, p *Program) error {
	if p.hasFailed {
		return nil
	}

	first := len(r.Undo)
	x := r.runProgram(p)
	err := x.Err()
	if err == nil {
		b.noteReserveUse(p, r.Undo[first:])
	}
	if err == nil && p.rejection != nil {
		p.demand = demandOf(p, r.Undo[first:])
		err = p.rejection.onExecution(p.demand)
	}
	if errors.Is(err, errTooManyItems) {
		err = x.explainItems()
	}
	if errors.Is(err, errTooManyKeys) {
		b.reportFor(p, retry.Attempt{Outcome: retry.TooManyKeys}, nil)
	}

	switch {
	case r.snapshot.err != nil:
		return nil
	case errors.Is(err, errPagesMissing), errors.Is(err, errStaleSnapshot),
		errors.Is(err, errTooManyKeys), errors.Is(err, errLargeValue):
		r.Undo.RollBack(first)
		return err
	case err != nil && p.isWide(): // The index has no undo log, so the round must not commit.
		p.Fail(err)
		b.finish(1, nil)
		return err
	case err != nil:
		r.Undo.RollBack(first)
		p.Fail(err)
		return nil
	}

	r.usage.charge(x, r.Undo[first:])
	return nil
}
