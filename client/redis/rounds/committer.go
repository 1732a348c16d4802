package rounds

import (
	"slices"
	"time"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/wake"
)

const (
	// MaxRoundKeys is the number of declared keys after which no further program joins a round.
	MaxRoundKeys = 1024
	// retryDelay is the pause after a round that has neither finished a batch nor waited for a commit.
	retryDelay = time.Millisecond
)

// committer executes the batches of one map, whatever their keys. It runs the waiting ones as a [round], on one goroutine at
// a time, and exits when there are none. While one round waits for the disk, the next one accumulates. A committer per key
// would need a commit for each key, and without any, programs on one key would mostly conflict with each other.
type committer struct {
	runner *Runner
	committerKey
	arrivals []*batch // guarded by runner.mu
	arrived  wake.Notifier

	// roundTimes are the durations of the last two ordinary rounds that sent a commit.
	roundTimes   [2]time.Duration
	hasCommitted bool // the last round sent a commit
}

// committerKey gives the batches that only read a committer of their own, so that they never wait for another client's
// commit. Scripts stay with the writers, because there is memory for only one at a time. Each kind has a second
// committer for large values; see large.go.
type committerKey struct {
	mapID     kv.MapID
	onlyReads bool
	isLarge   bool
}

func (k committerKey) writesLarge() bool { return k.isLarge && !k.onlyReads }

// execute hands b to the committer of a map, and waits until it is done. A new committer starts on the caller's
// goroutine, because starting another and waking a thread for it costs more than a small round.
//
// There are two exceptions. A script can grow the stack to megabytes, which every idle connection would keep. A large
// write cleans up after its commit, and the reply must not wait for that.
func (r *Runner) execute(id kv.MapID, b *batch) {
	c, isNew := r.submit(id, b)
	switch {
	case !isNew:
	case c.writesLarge() || slices.ContainsFunc(b.programs, (*Program).HasScript):
		r.running.Go(func() { c.run(nil, nil) })
	default:
		c.run(nil, b)
	}

	select {
	case <-b.done:
	case <-b.ctx.Done():
		c.withdraw(b)
		<-b.done
	}
}

// withdraw drops b unless the committer has taken it. The committer can wait for a whole outage, in which the batches of
// departed clients must not accumulate.
func (c *committer) withdraw(b *batch) {
	c.runner.mu.Lock()
	defer c.runner.mu.Unlock()
	if i := slices.Index(c.arrivals, b); i >= 0 {
		c.arrivals = slices.Delete(c.arrivals, i, i+1)
		b.finish(0, ErrClientLeft)
	}
}

// submit queues b. If the committer is new, the caller must run it.
func (r *Runner) submit(id kv.MapID, b *batch) (_ *committer, isNew bool) {
	b.done = make(chan struct{})
	b.programs = SameSizeClass(b.programs)

	key := committerKey{mapID: id, onlyReads: true, isLarge: b.programs[0].HasLargeValues()}
	for _, p := range b.programs {
		key.onlyReads = key.onlyReads && p.IsPlainRead()
		if p.width == retry.Ordinary && r.startsWide(p) {
			p.width = retry.Wide
		}
	}
	if key.onlyReads && slices.ContainsFunc(b.programs, (*Program).HasManyKeys) { // They take as long as large values.
		key.isLarge = true
	}
	if key.writesLarge() {
		b.retry.RunAlone()
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	c := r.committers[key]
	isNew = c == nil
	if isNew {
		c = &committer{runner: r, committerKey: key, arrived: wake.NewNotifier()}
		r.committers[key] = c
	}
	c.arrivals = append(c.arrivals, b)
	c.arrived.Notify()
	return c, isNew
}

// run executes rounds until there are no batches. own is the calling connection's batch, or nil. Any other batch gets a new
// goroutine, or the connection's reply could wait for another client's commit.
func (c *committer) run(batches []*batch, own *batch) {
	for {
		batches = c.addArrivals(batches, true)
		if len(batches) == 0 {
			return
		}
		if own != nil && (len(batches) > 1 || batches[0] != own) {
			c.runner.running.Go(func() { c.run(batches, nil) })
			return
		}

		before := len(batches)
		var isLocked bool
		batches, isLocked = c.executeRound(deferBulk(batches))
		batches = dropFinished(batches)

		switch {
		case len(batches) < before, c.hasCommitted: // After a conflict, others wait for its intents.
		case isLocked:
			select {
			case <-c.arrived:
			case <-time.After(lockPollInterval):
			}
		default:
			time.Sleep(retryDelay)
		}
	}
}

// addArrivals appends the new batches to batches. If there are none at all and mayExit is true, it removes the
// committer from the runner.
func (c *committer) addArrivals(batches []*batch, mayExit bool) []*batch {
	c.runner.mu.Lock()
	defer c.runner.mu.Unlock()

	batches = append(batches, c.arrivals...)
	c.arrivals = nil
	if mayExit && len(batches) == 0 {
		delete(c.runner.committers, c.committerKey)
	}
	return batches
}

// deferBulk moves all bulk batches but the first to the end, so that another batch waits for at most one of them.
func deferBulk(batches []*batch) []*batch {
	var deferred []*batch
	kept := batches[:slices.IndexFunc(batches, func(b *batch) bool { return b.isBulk })+1]
	for _, b := range batches[len(kept):] {
		if b.isBulk {
			deferred = append(deferred, b)
		} else {
			kept = append(kept, b)
		}
	}
	return append(kept, deferred...)
}

// executeRound executes some of the first batches, and returns all of them in the order for the next round. isLocked
// reports that they are waiting for the write lock.
func (c *committer) executeRound(batches []*batch) (_ []*batch, isLocked bool) {
	mayLock := c.runner.mayLock() || c.runner.env.IsAborted() // After an abort, the attempt fails the batch.
	chosen, others, reads := chooseBatches(batches, mayLock)
	if len(chosen) == 0 {
		c.hasCommitted = false
		return others, true
	}

	// The first batch's caller is charged for the round, but may get its reply and disconnect before the commit.
	ctx, cancel := c.runner.env.Detach(chosen[0].ctx)
	defer cancel()
	r := newRound(ctx, c.runner, c.mapID, chosen)
	defer r.turn.release()
	r.isLarge = c.isLarge
	r.onlyReads = c.onlyReads
	r.roundTime = slices.Min(c.roundTimes[:]) // One slow round, as in a failover, predicts nothing.

	if r.lane == retry.WideLane { // All writers would wait too if it held the lock already.
		_ = r.turn.take(ctx) // If ctx is done, the round's first request fails.
	}

	run := r.run
	if mayLock && slices.ContainsFunc(chosen, (*batch).wantsLock) {
		run = r.runLocked
	}
	start := time.Now()
	tried := run(reads)
	c.hasCommitted = r.hasCommitted
	if r.hasCommitted && r.lock == nil {
		c.roundTimes = [2]time.Duration{c.roundTimes[1], time.Since(start)}
	}

	// The intents of a large write would expire if it had to wait for another one.
	if c.writesLarge() {
		return slices.Concat(chosen, others), r.intents.isLocked()
	}

	// Batches that were not tried go first, so that a batch that keeps failing cannot starve them.
	if r.lane != retry.OrdinaryLane {
		others = c.addArrivals(others, false)
	}
	return slices.Concat(chosen[tried:], others, chosen[:tried]), r.intents.isLocked()
}

// dropFinished removes the batches that are done, or whose clients have left.
func dropFinished(batches []*batch) []*batch {
	return slices.DeleteFunc(batches, func(b *batch) bool {
		b.accesses, b.unit = nil, nil // They would keep the whole round in memory.
		if !b.isDone && !b.client.IsWanted(time.Time{}) {
			b.finish(0, ErrClientLeft)
		}
		return b.isDone
	})
}

// chooseBatches returns the first batch that can run and those that may join it, and the reads that they are expected to
// need.
func chooseBatches(batches []*batch, mayLock bool) (chosen, others []*batch, reads []keyRead) {
	for _, b := range batches {
		mayJoin := mayLock || b.lane() != retry.WideLane
		if len(chosen) > 0 {
			mayJoin = b.lane() == chosen[0].lane() && !b.isAlone() && !chosen[0].isAlone() && len(reads) < MaxRoundKeys
		}

		if mayJoin {
			reads = b.choosePrograms(reads)
			chosen = append(chosen, b)
		} else {
			others = append(others, b)
		}
	}
	return chosen, others, reads
}

// choosePrograms decides how many programs may run in the next round, and appends their reads.
func (b *batch) choosePrograms(reads []keyRead) []keyRead {
	if b.programs[0].isWide() {
		b.retry.RunAlone()
		b.noteAccesses(nil)
	}

	b.chosen = 0
	for _, p := range b.programs {
		if b.chosen > 0 && (b.isAlone() || p.isWide() || len(reads) >= MaxRoundKeys) {
			break
		}
		reads = p.appendReads(reads, b.retry.Plan().LazyValues)
		b.chosen++
	}

	return b.appendReadSet(reads)
}
