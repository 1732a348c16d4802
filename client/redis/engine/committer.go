package engine

import (
	"errors"
	"slices"
	"time"

	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/reroute"
)

const (
	// maxGroupKeys is the number of declared keys after which no further program joins a group.
	maxGroupKeys = 1024
	// retryDelay is the pause after a group in which no batch finished.
	retryDelay = time.Millisecond
	// maxContentionTime is how long a program retries conflicts.
	maxContentionTime = 10 * time.Second
)

var errContended = resp.Failuref(resp.CodeLimit, "other clients kept changing the keys: nothing was applied")

// committer executes the batches of one map, whatever their keys. Its goroutine runs the waiting ones as a [group], and
// exits when there are none. This is group commit: while one group waits for the disk, the next one accumulates. A
// committer per key would need a commit for each key, and without any, programs on one key would mostly conflict with
// each other.
type committer struct {
	engine   *Engine
	mapID    kv.MapID
	arrivals []*batch // guarded by engine.mu
}

// execute hands b to the committer of a map, and waits until it is done.
func (e *Engine) execute(id kv.MapID, b *batch) {
	c := e.submit(id, b)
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
	c.engine.mu.Lock()
	defer c.engine.mu.Unlock()
	if i := slices.Index(c.arrivals, b); i >= 0 {
		c.arrivals = slices.Delete(c.arrivals, i, i+1)
		b.finish(0, ErrClientLeft)
	}
}

func (e *Engine) submit(id kv.MapID, b *batch) *committer {
	b.done = make(chan struct{})

	e.mu.Lock()
	defer e.mu.Unlock()
	c := e.committers[id]
	if c == nil {
		c = &committer{engine: e, mapID: id}
		e.committers[id] = c
		e.running.Go(c.run)
	}
	c.arrivals = append(c.arrivals, b)
	return c
}

func (c *committer) run() {
	var batches []*batch
	for {
		batches = c.addArrivals(batches)
		if len(batches) == 0 {
			return
		}

		before := len(batches)
		batches = c.executeGroup(deferBulk(batches))
		if len(batches) == before {
			time.Sleep(retryDelay)
		}
	}
}

// addArrivals appends the new batches to batches. If there are none at all, it removes the committer from the engine.
func (c *committer) addArrivals(batches []*batch) []*batch {
	c.engine.mu.Lock()
	defer c.engine.mu.Unlock()

	batches = append(batches, c.arrivals...)
	c.arrivals = nil
	if len(batches) == 0 {
		delete(c.engine.committers, c.mapID)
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

// executeGroup executes some of the first batches, and returns the unfinished ones in the order for the next group.
func (c *committer) executeGroup(batches []*batch) []*batch {
	// The first batch's caller is charged for the group, but may get its reply and disconnect before the commit.
	ctx, cancel := c.engine.detach(batches[0].ctx)
	defer cancel()

	chosen, reads := chooseBatches(batches)
	g := newGroup(ctx, c.engine, c.mapID, chosen)

	tried := len(chosen)
	err := g.loadSnapshot(reads)
	if err == nil {
		tried = g.execute()
		err = g.err
	}
	if err == nil {
		err = g.commit()
	} else {
		handleReadError(chosen, err)
	}

	if !resp.IsOutage(err) {
		g.discardStaged()
	}

	for _, b := range batches {
		b.accesses, b.subgroup = nil, nil // They would keep the whole group in memory.
		if !b.isDone && !b.client.IsWanted(time.Time{}) {
			b.finish(0, ErrClientLeft)
		}
	}

	// Batches that were not tried go first, so that a batch that keeps failing cannot starve them.
	remaining := slices.Concat(batches[tried:], batches[:tried])
	return slices.DeleteFunc(remaining, func(b *batch) bool { return b.isDone })
}

// chooseBatches returns a prefix of batches, and the reads that they are expected to need.
func chooseBatches(batches []*batch) (chosen []*batch, reads []keyRead) {
	for _, b := range batches {
		if len(chosen) > 0 && (b.alone || chosen[0].alone || len(reads) >= maxGroupKeys) {
			break
		}

		b.chosen = 0
		for _, p := range b.programs {
			reads = p.appendReads(reads, b.lazily)
			b.chosen++
			if b.alone || len(reads) >= maxGroupKeys {
				break
			}
		}
		reads = b.appendReadSet(reads)
		if b.needsSizes {
			reads = appendReads(reads, b.writeSet, false)
		}
		chosen = append(chosen, b)
	}
	return chosen, reads
}

// handleReadError handles the failure of a group's read.
func handleReadError(batches []*batch, err error) {
	for _, b := range batches {
		switch {
		case b.isDone || errors.Is(err, reroute.ErrWithdrawn):
		case problem.CodeOf(err) == problem.TooLarge && b.alone && !b.lazily:
			b.lazily = true
		case resp.IsRejection(err):
			b.handleRejection(err)
		default:
			b.finish(0, err)
		}
	}
}
