package replica

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

// idCost is more than the id of a transaction takes in its record.
const idCost = 128

// errDeposed tells that the epoch is over.
var errDeposed = errors.New("the primary was deposed")

// write is a transaction on its way.
type write struct {
	txn  *kv.Txn
	size int // bytes that it takes in the journal at most, beside a header
	at   time.Time
	done chan result // capacity 1
	own  bool        // housekeeping: the primary writes it by itself
}

type result struct {
	txn *kv.TxnResult
	err error
}

// unknown says that the write may or may not come to be applied, and how to ask again.
func (w *write) unknown(why string) error {
	key := w.txn.ID.AsKey()
	if key == "" {
		return problem.Errorf(problem.OutcomeUnknown, "%s: it may or may not have been applied; read before you repeat it", why)
	}
	err := problem.Errorf(problem.OutcomeUnknown, "%s: it may or may not have been applied; to know, send the same request again with the idempotency key %s", why, key)
	err.Key = key
	return err
}

// refuse answers requests that were not judged.
func refuse(writes []*write, err error) {
	for _, w := range writes {
		w.done <- result{err: err}
	}
}

// sizeOf returns what the records of writes take in the journal at most.
func sizeOf(writes []*write) (n int) {
	for _, w := range writes {
		n += w.size + journal.RecordHeader
	}
	return n
}

// write has a transaction judged, replicated and committed. It ends after the hold at the latest, also
// if its caller has gone before: to watch for that costs more than to wait.
func (l *primary) write(t *kv.Txn) (*kv.TxnResult, error) {
	w := &write{txn: t, size: t.Size() + idCost, at: time.Now(), done: make(chan result, 1)}
	if err := l.enqueue(w); err != nil {
		return nil, err
	}
	res := <-w.done
	return res.txn, res.err
}

func (l *primary) enqueue(w *write) error {
	core := l.core.lock()
	defer core.unlock()
	g := l.current
	switch {
	case g == nil || !core.Serving():
		return core.notServing()
	case !l.enoughCopies(core):
		return l.tooFewCopies(core)
	case len(g.queue) >= maxQueued || g.queueBytes >= maxQueuedBytes:
		return problem.RetryLater(problem.Overloaded, "%d requests wait to be written", len(g.queue))
	}
	g.queue = append(g.queue, w)
	g.queueBytes += w.size
	g.wake.Ring()
	return nil
}

// enoughCopies tells whether as many replicas are in sync as a write needs.
func (l *primary) enoughCopies(core *locked) bool {
	return len(core.MapConfig().InSync) >= l.settings.copies()
}

func (l *primary) tooFewCopies(core *locked) error {
	return problem.RetryLater(problem.TooFewCopies, "%d replicas are in sync and at least %d must be before a write is taken",
		len(core.MapConfig().InSync), l.settings.copies())
}

// work is the writer: the one goroutine that judges and appends while this replica is
// primary. The next batch starts when the last sync returned.
func (g *ownEpoch) work(ctx context.Context) {
	g.opts.Log.Info().Uint64("epoch", uint64(g.epoch)).Stringer("position", g.opts.Journal.Last()).Msg("taking over as primary")
	if !g.writeStart(ctx) {
		return
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.wake:
		case <-g.aging():
		}
		for own := g.housekeeping(); ; own = g.housekeeping() {
			if g.several {
				// Others that are about to queue a request go first: one batch then serves them all.
				runtime.Gosched()
			}
			size := g.due(own)
			if size == 0 {
				break
			}
			g.began.note()
			goesOn := g.writeBatch(size, own)
			if g.began.forget(); !goesOn {
				return
			}
		}
	}
}

// due returns how many bytes of the journal the next batch takes; 0: there is none to be
// written now. Its requests stay in the queue while room is made for it: a disk may take
// long over that, and requests in the queue are answered when the hold ends.
func (g *ownEpoch) due(own []*write) (size int) {
	core := g.core.lock()
	defer core.unlock()
	switch {
	case g.current != g: // deposed: the queue has been answered
		return 0
	case g.trySeal(core): // reopen wakes the writer
		return 0
	case len(g.records.tail) >= maxBatches || g.unsettled >= maxUnsettled: // answer wakes the writer
		return 0
	case !g.enoughCopies(core):
		refuse(g.queue, g.tooFewCopies(core))
		g.queue, g.queueBytes = nil, 0
		return 0
	}
	if _, size = g.next(math.MaxInt); len(own) > 0 {
		size = max(size, journal.MarkSize) + sizeOf(own)
	}
	return size
}

// next returns how many requests at the front of the queue make a batch, at most maxBatch
// bytes, that takes no more than room of the journal, and what it takes.
func (g *ownEpoch) next(room int) (n, size int) {
	bytes := 0
	for _, w := range g.queue {
		whole := max(size, journal.MarkSize) + w.size + journal.RecordHeader
		if bytes += w.size; n > 0 && bytes > maxBatch || whole > room {
			break
		}
		n, size = n+1, whole
	}
	return n, size
}

// writeBatch makes room for the next requests, judges them on the newest state, and appends
// their records. It tells whether the writer can go on.
func (g *ownEpoch) writeBatch(size int, own []*write) bool {
	err := g.room.reserve(size)
	// The housekeeping comes first: their records are small, so none is put back. Otherwise none would have its turn while
	// clients fill each batch.
	writes := append(own, g.take(size-sizeOf(own))...)
	if err != nil {
		answer := g.room.refusal()
		if !disk.IsFull(err) {
			answer = problem.RetryLater(problem.NotPrimary, "%s cannot write to its disk and gives up", g.opts.Name)
		}
		refuse(writes, answer)
		return disk.IsFull(err)
	}
	if g.several = len(writes) > 1; len(writes) == 0 {
		return true // they were answered meanwhile
	}
	b, rest, err := g.judge(writes, make([]byte, journal.MarkSize, size))
	g.putBack(rest)
	if err != nil {
		g.core.die(err)
		refuse(writes, problem.RetryLater(problem.NotPrimary, "%s has found itself broken and gives up", g.opts.Name))
		return false
	}
	state := b.state // the batch is not the writer's afterwards
	err = g.append(b)
	if g.room.isFull(err) {
		g.newest = g.state.Map(g.opts.MaxBytes)
		core := g.core.lock()
		g.leases.follow(g.newest, time.Now())
		core.unlock()
		return true
	}
	if state != nil {
		g.state = state
	}
	return err == nil
}

// take removes from the queue the next requests, as many as there is room for.
func (g *ownEpoch) take(room int) []*write {
	core := g.core.lock()
	defer core.unlock()
	if g.current != g {
		return nil // deposed meanwhile
	}
	n, _ := g.next(room)
	taken := slices.Clone(g.queue[:n])
	clear(g.queue[:n]) // the array is used on: it would keep them
	for _, w := range taken {
		g.queueBytes -= w.size
	}
	if g.queue = g.queue[n:]; len(g.queue) == 0 {
		g.queue = nil
	}
	return taken
}

// putBack makes writes the next ones of the queue again.
func (g *ownEpoch) putBack(writes []*write) {
	if len(writes) == 0 {
		return
	}
	core := g.core.lock()
	defer core.unlock()
	if g.current != g {
		refuse(writes, problem.RetryLater(problem.NotPrimary, "the primary was deposed before the request was applied"))
		return
	}
	g.queue = append(writes, g.queue...)
	for _, w := range writes {
		g.queueBytes += w.size
	}
	g.wake.Ring()
}

// judged is the result of a transaction on the newest state.
type judged struct {
	w        *write
	err      error // why it is refused
	outcome  kv.Outcome
	revision kv.Revision
	wrote    bool // it has changed the map, now or when it came first
	repeated bool // it was answered before
}

// judge carries out transactions one after the other on the newest state. It encodes their
// records after buf, which has the journal's headroom. A record can be much larger than its request, so
// judge ends early when the batch is full, and returns the rest of the writes.
func (g *ownEpoch) judge(writes []*write, buf []byte) (b *batch, rest []*write, err error) {
	core := g.core.lock()
	commit := g.records.shown(core)
	core.unlock()
	pos := protocol.Position{Epoch: g.epoch, Seq: g.newest.Position().Seq}
	b = &batch{writes: make([]judged, 0, len(writes))}
	b.chunk.first = pos.Seq + 1
	g.newest.KeepDeletions(g.opts.Siblings.deletions())
	var payload []byte
	now := g.clock.mapTime()
	for i, w := range writes {
		if len(buf) > journal.MarkSize+maxBatch {
			rest = writes[i:]
			break
		}
		next := protocol.Position{Epoch: g.epoch, Seq: pos.Seq + 1}
		if op := &w.txn.Then; w.own && (*op)[0].Kind == kv.OpRevoke && !g.endLease((*op)[0].Lease, next.Seq) {
			continue // it was renewed meanwhile
		}
		var v store.Verdict
		var err error
		v, payload, err = g.newest.Execute(w.txn, next, now, payload[:0])
		if err != nil {
			return nil, nil, fmt.Errorf("carry out an accepted transaction: %w", err)
		}
		if v.Recorded {
			pos = next
			kind := journal.Txn
			if v.Large {
				kind = journal.LargeTxn
			}
			buf = journal.AppendRecord(buf, &journal.Record{Map: g.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Commit: commit, Kind: kind, Payload: payload})
		}
		g.noteLeases(&v.Applied, next.Seq)
		b.granted = append(b.granted, v.Granted...)
		if v.Repeated {
			g.opts.Metrics.repeats.Inc()
		}
		b.writes = append(b.writes, judged{w: w, err: v.Err, outcome: v.Outcome, revision: v.Revision, wrote: v.Wrote(), repeated: v.Repeated})
	}
	b.chunk.last = pos.Seq
	if len(buf) > journal.MarkSize {
		b.state, b.buf, b.chunk.data = g.newest.View(), buf, buf[journal.MarkSize:]
	}
	return b, rest, nil
}

// append writes a batch to the journal, and sends it to the standbys while the disk syncs.
// They see nothing that the disk has no room for: the error is then one of a full disk, and
// the batch is no part of the epoch. After any other error the epoch is over.
func (g *ownEpoch) append(b *batch) error {
	empty := len(b.chunk.data) == 0
	if err := g.admit(b); err != nil || empty {
		return err
	}
	err := g.records.append(b, func(core *locked) error { return g.show(core, b) }, g.streams.push)
	core := g.core.lock()
	defer core.unlock()
	switch {
	case errors.Is(err, errJournal):
		g.core.die(err)
		return err
	case err != nil:
		g.writing, b.at = nil, time.Time{}
		b.end(g.room.refusal(), "the disk got full before the write was committed")
		return err
	}
	before := core.Commit()
	core.Synced(b.chunk.last, time.Now())
	g.progressed(core, before)
	if g.current != g {
		return errDeposed
	}
	return nil
}

// admit begins to write a batch, unless the epoch is over. One without records is
// answered as soon as what was written before it is committed.
func (g *ownEpoch) admit(b *batch) error {
	core := g.core.lock()
	defer core.unlock()
	if g.current != g {
		b.fail(problem.RetryLater(problem.NotPrimary, "%s was deposed before the request was applied", g.opts.Name))
		return errDeposed
	}
	b.at = time.Now()
	if len(b.chunk.data) > 0 {
		g.writing = b
		return nil
	}
	g.records.tail = append(g.records.tail, b)
	g.records.publish(core)
	return nil
}

// show hands a batch that the disk has room for to the streams, unless the epoch is over.
func (g *ownEpoch) show(core *locked, b *batch) error {
	if g.current != g {
		return errDeposed
	}
	g.writing = nil // it is in the tail from now on
	g.unsettled += len(b.chunk.data)
	now := time.Now()
	if core.Primary().Rouse(now) {
		g.core.wake.Ring()
	}
	g.opts.Siblings.changes.Add(1)
	core.AppendedTo(protocol.Position{Epoch: g.epoch, Seq: b.chunk.last}, now)
	g.streams.add(core, b.chunk)
	return nil
}

// writeStart appends the records that begin an epoch: the epoch-start, and at the birth
// of the map its profile. It waits for room on a full disk.
func (g *ownEpoch) writeStart(ctx context.Context) bool {
	pos := protocol.Position{Epoch: g.epoch, Seq: g.newest.Position().Seq + 1}
	commit, fork := g.fork()
	begin := &journal.Record{Map: g.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Commit: commit, Kind: journal.EpochStart, Payload: fork}
	first, buf := pos.Seq, journal.AppendRecord(make([]byte, journal.MarkSize, 256), begin)
	err := g.newest.ApplyEpochStart(pos, begin.Payload)
	if len(fork) > 0 {
		core := g.core.lock()
		g.leases.begin(g.newest, time.Now()) // their holders must learn of it
		core.unlock()
	}
	// A birth that was cut short after its epoch-start is still a birth.
	if unborn := g.newest.MapTime() == 0 && g.newest.Profile() == nil; unborn && g.opts.Profile != nil {
		pos.Seq++
		buf = journal.AppendRecord(buf, &journal.Record{Map: g.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Kind: journal.Profile, Payload: g.opts.Profile})
		err = g.newest.ApplyProfile(pos, g.opts.Profile)
	}
	if err != nil {
		g.core.die(fmt.Errorf("begin epoch %d: %w", g.epoch, err))
		return false
	}
	for ctx.Err() == nil {
		g.state = g.newest.View()
		err := g.append(&batch{state: g.state, buf: buf, chunk: chunk{first, pos.Seq, buf[journal.MarkSize:]}})
		if !g.room.isFull(err) {
			return err == nil
		}
		_ = wake.Sleep(ctx, 100*time.Millisecond)
	}
	return false
}

// fork returns the seq up to which readers see the records here, and the payload of the record
// that begins the epoch. There is a payload where an
// operator has given the map to this replica although acknowledged writes may be lost, and
// no record of such an epoch is in the journal yet.
func (g *ownEpoch) fork() (shown protocol.Seq, payload []byte) {
	core := g.core.lock()
	defer core.unlock()
	shown = g.records.shown(core)
	if g.newest.Position().Epoch < core.MapConfig().OverrideEpoch {
		payload = store.AppendFork(nil, g.records.applied.Revision())
	}
	return shown, payload
}
