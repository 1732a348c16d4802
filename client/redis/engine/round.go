package engine

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/client/redis/engine/retry"
	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/routing"
)

// group is one round of group commit. It has the three phases of optimistic concurrency control:
//
//  1. Read. One request fetches a snapshot of all declared keys (snapshot.go). The programs then run one after another
//     on private copies of them, the items, so each sees the writes of those before it.
//  2. Validation. One transaction checks that no key of the read set has changed (commit.go).
//  3. Write. If so, the same transaction stores the net changes of the write set.
//
// The programs thus take effect in their order, at the instant of the commit. After a conflict nothing is applied, and
// the batches join a later group. The committer's goroutine owns the group.
type group struct {
	mapClient
	lane      retry.Lane
	isLarge   bool          // it belongs to a committer for large values
	roundTime time.Duration // how long recent groups have taken

	chosen   []*batch // the batches whose keys the snapshot includes
	executed []*batch // those that have run, in order, and await the commit
	blocked  []*batch // those that wait for a reservation, or need a later snapshot

	// What it has read.
	snapshot     snapshot
	index        *prefixIndex // nil outside [retry.WideLane]
	reservations reservations
	headroom     headroom
	pageQueue    pageQueue
	largeString  assembledString

	// What its programs have done.
	undo   undoLog
	budget budget
	timer  transferTimer

	// What it has written.
	lock         *writeLock // nil unless the group holds it
	staged       stagedPages
	hasCommitted bool // a transaction was sent, whatever its outcome
}

// mapClient is what a group and its parts need to make requests. It is immutable.
type mapClient struct {
	engine *Engine
	ctx    context.Context // done once the group has ended
	mapID  kv.MapID
}

func newGroup(ctx context.Context, e *Engine, id kv.MapID, batches []*batch) *group {
	g := &group{lane: batches[0].lane(), chosen: batches, timer: transferTimer{created: time.Now()}}
	g.mapClient = mapClient{engine: e, ctx: routing.WithWantedFunc(ctx, g.isWanted), mapID: id}
	g.staged = stagedPages{mapClient: g.mapClient}
	if g.lane == retry.WideLane {
		g.index = newPrefixIndex(e.options.Memory / indexMemoryRatio)
	}
	return g
}

// isWanted is the group's [routing.WantedFunc]. It asks every batch, so that one withdrawal finds all whose clients have
// left.
func (g *group) isWanted(lastOutage time.Time) bool {
	g.timer.noteOutage(lastOutage)

	wanted := true
	for _, b := range g.chosen {
		if !b.isDone && !b.client.IsWanted(lastOutage) {
			wanted = false
		}
	}
	return wanted
}

// run takes the group through its phases, and returns how many of the chosen batches it has tried.
func (g *group) run(reads []keyRead) (tried int) {
	if first := g.chosen[0]; first.needsSweep { // It is alone.
		first.needsSweep = false
		_ = g.engine.sweepMap(g.ctx) // If this fails, so does the write.
	}

	tried, err := g.runPhases(reads)
	if !resp.IsOutage(err) {
		g.staged.discard()
	}
	return tried
}

func (g *group) runPhases(reads []keyRead) (tried int, _ error) {
	if err := g.loadSnapshot(reads); err != nil {
		g.handleReadError(err)
		return len(g.chosen), err
	}

	g.renewReservations()
	tried = g.execute()
	if err := g.snapshot.err; err != nil {
		g.handleReadError(err)
		return tried, err
	}
	return tried, g.commit()
}

// loadSnapshot reads the programs' keys, and the internal keys that the group needs.
func (g *group) loadSnapshot(reads []keyRead) error {
	isPinned := g.lane == retry.ReaderLane || g.lane == retry.WideLane
	needsStrictRead := slices.ContainsFunc(g.chosen, func(b *batch) bool { return b.retry.Plan().StrictRead })
	g.snapshot = snapshot{
		mapClient:       g.mapClient,
		isPinned:        isPinned,
		allowsReadLease: !g.engine.options.StrictReads && !needsStrictRead && !isPinned && g.lock == nil,
	}

	var err error
	g.reservations, g.headroom, err = g.snapshot.load(reads, slices.ContainsFunc(g.chosen, (*batch).mayUsePeers))
	return err
}

// handleReadError handles the failure of a group's read.
func (g *group) handleReadError(err error) {
	for _, b := range g.chosen {
		if !b.isDone {
			b.reportError(retry.Attempt{Outcome: retry.ReadRejected}, err)
		}
	}
}

// execute runs the programs of the first batches, and returns how many batches it has tried. Those that lack pages wait,
// and run again after one read for all of them.
func (g *group) execute() int {
	g.budget = budget{started: time.Now()}
	tried, waiting := g.executeBatches(g.chosen)
	for len(waiting) > 0 && !g.isFull() {
		g.pageQueue.flush(&g.snapshot)
		_, waiting = g.executeBatches(waiting)
	}
	return tried
}

func (g *group) executeBatches(batches []*batch) (tried int, waiting []*batch) {
	for i, b := range batches {
		if g.snapshot.err != nil || (i > 0 && g.isFull()) {
			return i, waiting
		}

		g.pageQueue.admit(len(batches) > 1 && !g.isLarge && b.retry.MayWaitForPages())
		switch err := g.executeBatch(b); {
		case errors.Is(err, errPagesMissing):
			b.report(retry.Attempt{Outcome: retry.PagesMissing})
			waiting = append(waiting, b)
		case errors.Is(err, errStaleSnapshot):
			b.report(retry.Attempt{Outcome: retry.StaleSnapshot})
			g.blocked = append(g.blocked, b)
		case errors.Is(err, errLargeValue):
			b.finish(0, nil) // The connection submits it again.
		}
	}
	return len(batches), waiting
}

func (g *group) isFull() bool { return g.snapshot.err != nil || g.budget.isSpent() }

// executeBatch adds a batch to g.executed or, if it would write a reserved key, to g.blocked. It does neither if it
// returns an error, which is from [group.executeProgram].
func (g *group) executeBatch(b *batch) error {
	g.reservations.assignPriority(b)
	keysChanged := b.noteChanges(g.snapshot.items)
	b.retry.OnSnapshot(keysChanged, b.hasTooManyToReserve())
	if g.mustWait(b) { // It would most likely write the same keys as last time.
		g.blocked = append(g.blocked, b)
		return nil
	}

	first := len(g.undo)
	repliesBefore := g.budget.replyBytes
	b.index = len(g.executed)
	b.headroom = consumerHeadroom
	for b.executed = 0; b.executed == 0 || (b.executed < b.chosen && !g.isFull()); b.executed++ {
		err := g.executeProgram(b, b.programs[b.executed])
		mustMove := errors.Is(err, errTooManyKeys) || errors.Is(err, errLargeValue)
		if mustMove && b.executed > 0 { // The earlier programs commit without it.
			break
		}
		if err != nil {
			g.undo.rollBack(first)
			return err
		}
	}

	if bytes := g.budget.replyBytes - repliesBefore; !b.client.AdmitsReply(bytes) {
		g.undo.rollBack(first)
		b.finish(0, BuffersFullError{bytes})
		return nil
	}

	// A failover can lose the response to a huge commit, which must not include another program's pop.
	if (len(g.executed) > 0 || b.executed > 1) && g.budget.writtenBytes > kv.MaxTxn/2 {
		g.undo.rollBack(first)
		b.report(retry.Attempt{Outcome: retry.HugeCommit})
		return nil
	}

	b.accesses = g.undo[first:]
	b.noteAccesses(b.accesses)
	if len(b.writeSet) > 0 {
		b.retry.OnWrite()
	}
	if g.mustWait(b) {
		g.undo.rollBack(first)
		g.blocked = append(g.blocked, b)
		return nil
	}

	for _, key := range b.writeSet {
		if it := g.snapshot.items[key]; it.priority == "" || b.priority < it.priority {
			it.priority = b.priority
		}
	}
	g.executed = append(g.executed, b)
	return nil
}

// executeProgram runs a program of b and sets its reply. If it exceeds a limit, it is undone and fails, but no other program
// does. After an error, it must run again later unless b is done.
func (g *group) executeProgram(b *batch, p *Program) error {
	if p.hasFailed {
		return nil
	}

	first := len(g.undo)
	x := g.runProgram(p)
	if x.err == nil && p.rejection != nil {
		p.demand = demandOf(p, g.undo[first:])
		x.abort(p.rejection.onExecution(p.demand))
	}
	if errors.Is(x.err, errTooManyKeys) {
		b.reportFor(p, retry.Attempt{Outcome: retry.TooManyKeys}, nil)
	}

	switch {
	case g.snapshot.err != nil:
		return nil
	case errors.Is(x.err, errPagesMissing), errors.Is(x.err, errStaleSnapshot),
		errors.Is(x.err, errTooManyKeys), errors.Is(x.err, errLargeValue):
		g.undo.rollBack(first)
		return x.err
	case x.err != nil && p.isWide(): // The index has no undo log, so the group must not commit.
		p.Fail(x.err)
		b.finish(1, nil)
		return x.err
	case x.err != nil:
		g.undo.rollBack(first)
		p.Fail(x.err)
		return nil
	}

	accesses := g.undo[first:]
	if !p.isTransaction {
		p.noteCreatedKeys(accesses)
	}
	if !p.pops {
		b.headroom = max(b.headroom, headroomFor(accesses))
	}

	g.budget.charge(x, accesses)
	return nil
}
