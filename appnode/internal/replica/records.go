package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

// records is this replica's copy of the map. All records pass through it, whatever the
// role: load and install begin with a snapshot, append adds records to the journal, cut
// removes some, and publish applies those that are committed.
//
// Only one goroutine at a time changes the journal: the writer of a primary, or that which
// runs a standby's stream.
type records struct {
	opts      *Options
	core      *core
	room      *room
	published *published
	// answer is called for each batch that is committed, after its state is published.
	answer func(*locked, *batch)

	written    atomic.Int64 // bytes of journal since the snapshot that was loaded
	snapshotAt atomic.Int64 // what written was at the newest snapshot

	snapshotSize atomic.Int64 // of the newest snapshot, in memory

	begun wake.Bell // large was set

	// The lock of the core guards the fields below.
	applied *store.View // the published state
	tail    []*batch    // the records of the journal behind applied, in order
	// following applies the records that this replica has not judged itself. nil: it has judged
	// the newest one that is applied.
	following *store.Map
	large     *large // nil: no large transaction is being applied
}

// load reads the snapshot and the journal, and applies what the disk shows to be committed.
// It returns the seq of the snapshot.
func (r *records) load(core *locked) (protocol.Seq, error) {
	m, err := r.openSnapshot()
	if err != nil {
		return 0, err
	}
	r.begin(core, m)
	snapshot, last := m.Position().Seq, r.opts.Journal.Last().Seq
	for next := snapshot + 1; next <= last; {
		data, end, err := r.opts.Journal.Read(next, nil, maxBatch)
		if err != nil {
			return 0, fmt.Errorf("read the journal of map %d at %d: %w", r.opts.Map, next, err)
		}
		rest, err := chunk{next, end, data}.apply(m, r.opts.Commit, true)
		if err != nil {
			return 0, fmt.Errorf("apply the journal of map %d: %w", r.opts.Map, err)
		}
		if len(rest.data) > 0 {
			r.tail = append(r.tail, &batch{chunk: rest})
		}
		r.written.Add(int64(len(data)))
		next = end + 1
	}
	// Only one view is taken: after each, the map copies all nodes that it changes.
	r.applied = m.View()
	r.published.show(core, r.applied)
	return snapshot, nil
}

func (r *records) openSnapshot() (*store.Map, error) {
	_, body, err := r.opts.Journal.OpenSnapshot()
	if errors.Is(err, journal.ErrNoSnapshot) {
		return store.NewMap(), nil
	}
	if err != nil {
		return nil, fmt.Errorf("open the snapshot of map %d: %w", r.opts.Map, err)
	}
	m, err := store.DecodeMap(body)
	if err = errors.Join(err, body.Close()); err != nil {
		return nil, fmt.Errorf("read the snapshot of map %d: %w", r.opts.Map, err)
	}
	return m, nil
}

// begin publishes the state of a snapshot in the place of what was there.
func (r *records) begin(core *locked, m *store.Map) {
	m.LimitBytes(r.opts.MaxBytes)
	r.applied, r.tail, r.following, r.large = m.View(), nil, m, nil
	r.snapshotSize.Store(sizeOfSnapshot(r.applied))
	r.published.show(core, r.applied)
}

// errJournal tells that the journal cannot be used any more, so that the replica must end.
var errJournal = errors.New("write the journal")

// append makes a batch durable, and adds it to the tail. accept is called, with the core
// locked, when the disk has room for the batch: it takes the batch into the protocol's
// history, or refuses it. If it takes the batch, accepted is called before the sync, without the lock.
//
// After an errJournal, whether the batch is in the journal is not known. After any other
// error it is not: accept has refused it, or the disk is full.
func (r *records) append(b *batch, accept func(*locked) error, accepted func()) error {
	refused := false
	err := r.opts.Journal.Write(b.buf, func() error {
		if err := r.addToTail(b, accept); err != nil {
			refused = true
			return err
		}
		accepted()
		return nil
	})
	switch {
	case err == nil:
		r.written.Add(int64(len(b.buf) - journal.MarkSize))
		b.buf = nil
		return nil
	case (refused || disk.IsFull(err)) && r.opts.Journal.Err() == nil:
		return err
	}
	return fmt.Errorf("%w: %w", errJournal, err)
}

func (r *records) addToTail(b *batch, accept func(*locked) error) error {
	core := r.core.lock()
	defer core.unlock()
	if err := accept(core); err != nil {
		return err
	}
	r.tail = append(r.tail, b)
	return nil
}

// shown returns the seq up to which readers see the records here.
//
// As primary, this can be less than the commit seq, which may lie within a batch. Standbys are
// told this one: no reader there may see what the primary does not show yet.
func (r *records) shown(_ *locked) protocol.Seq { return r.applied.Position().Seq }

// publish applies what is committed, shows it to readers, and then has the requests answered that
// waited for it.
//
// Between two primaries nothing new is shown: the record that begins the next epoch may give
// new revisions to what comes before it.
func (r *records) publish(core *locked) {
	if !r.mayPublish(core) || r.large != nil {
		return
	}
	if err := r.apply(core, core.Commit()); err != nil {
		r.core.die(fmt.Errorf("apply committed records: %w", err))
	}
}

func (r *records) mayPublish(core *locked) bool {
	return core.Role() == protocol.RoleStandby || core.Serving()
}

// apply applies what is committed. It leaves large transactions to applyLarge.
func (r *records) apply(core *locked, commit protocol.Seq) error {
	before := r.applied.Position()
	n := 0
	var stopped *batch
	for n < len(r.tail) {
		err := r.applyBatch(r.tail[n], commit)
		if errors.Is(err, errLarge) {
			stopped = r.tail[n]
			break
		}
		if err != nil {
			return err
		}
		if r.tail[n].chunk.last > commit {
			break
		}
		n++
	}
	if r.following != nil && r.following.Position() != r.applied.Position() {
		r.applied = r.following.View()
	}
	if r.applied.Position() != before {
		r.published.show(core, r.applied)
	}
	for _, b := range r.tail[:n] {
		r.answer(core, b)
	}
	r.tail = slices.Delete(r.tail, 0, n)
	if stopped != nil {
		r.beginLarge(core, stopped)
	}
	return nil
}

// applyBatch applies the records of a batch up to commit, or takes the state after them. Records
// behind commit stay in the batch.
func (r *records) applyBatch(b *batch, commit protocol.Seq) (err error) {
	switch {
	case b.state != nil && b.chunk.last <= commit:
		r.applied, r.following = b.state, nil
	case b.state == nil && len(b.chunk.data) > 0:
		if r.following == nil {
			r.following = r.applied.Map(r.opts.MaxBytes)
		}
		b.chunk, err = b.chunk.apply(r.following, commit, false)
	}
	return err
}

// A transaction can delete a million keys. A standby that applied it with the core locked would answer neither its
// primary nor the monitors meanwhile, and would be taken for dead.

// errLarge tells that the next record is a large transaction.
var errLarge = errors.New("a large transaction is next")

// large is a large transaction that a standby applies without the lock of the core. Nothing else is applied meanwhile.
type large struct {
	batch *batch // begins with it
	state *store.Map
}

// beginLarge has applyLarge apply the next record.
func (r *records) beginLarge(_ *locked, b *batch) {
	r.large = &large{b, r.following}
	r.following = nil
	r.begun.Ring()
}

// applyLarge applies large transactions until ctx ends.
func (r *records) applyLarge(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.begun:
		}
		core := r.core.lock()
		l := r.large
		var data []byte
		if l != nil {
			data = l.batch.chunk.data
		}
		core.unlock()
		if l == nil {
			continue
		}
		rec, _, err := journal.ParseRecord(data)
		if err == nil {
			err = applyRecord(l.state, rec)
		}
		core = r.core.lock()
		r.endLarge(core, l, rec, err)
		core.unlock()
	}
}

// endLarge takes in the state after a large transaction, unless this replica was given another one or
// begins to be primary.
func (r *records) endLarge(core *locked, l *large, rec journal.Record, err error) {
	if r.large != l {
		return
	}
	r.large = nil
	if !r.mayPublish(core) {
		return // the transaction is still in the tail
	}
	if err == nil {
		l.batch.chunk, err = l.batch.chunk.after(rec.Seq)
	}
	if err != nil {
		r.core.die(fmt.Errorf("apply large transaction %s: %w", rec.Position(), err))
		return
	}
	r.following = l.state
	r.publish(core)
}

// judged has every batch of the tail hold the state after it, as those do that a primary judges. It returns the newest
// state. The core is not locked while it applies the tail, which can have large transactions: between two roles nothing
// else uses the tail.
func (r *records) judged() (newest *store.Map, err error) {
	core := r.core.lock()
	applied, tail, last := r.applied, r.tail, core.Last().Seq
	r.large = nil
	core.unlock()
	newest = applied.Map(r.opts.MaxBytes)
	for _, b := range tail {
		if _, err = b.chunk.apply(newest, last, true); err != nil {
			return nil, fmt.Errorf("apply the tail of the journal: %w", err)
		}
		b.state, b.at = newest.View(), time.Now()
	}
	return newest, nil
}

// unjudged reduces the tail to its records: the next primary may commit only some of a batch.
func (r *records) unjudged(_ *locked) {
	r.tail = slices.DeleteFunc(r.tail, func(b *batch) bool { return len(b.chunk.data) == 0 })
	for _, b := range r.tail {
		b.state = nil
	}
}

// cut sets the records after part aside: the primary does not have them.
func (r *records) cut(part protocol.Seq) error {
	core := r.core.lock()
	last := core.Last()
	core.unlock()
	if part >= last.Seq {
		r.room.stuck.Store(false)
		return nil
	}
	aside, err := r.opts.Journal.Cut(part)
	full := r.room.isFull(err)
	r.room.stuck.Store(full)
	if full {
		return err
	}
	if err == nil {
		core = r.core.lock()
		core.CutTo(part)
		r.tail, err = cutTail(r.tail, part)
		core.unlock()
	}
	if err != nil {
		err = fmt.Errorf("cut the journal after %d: %w", part, err)
		r.core.die(err)
		return err
	}
	r.opts.Log.Warn().Int("records", aside.Records).Str("file", aside.File).Stringer("end", last).Uint64("kept_to", uint64(part)).
		Msg("records that the primary does not have were set aside")
	return nil
}

// cutTail returns the batches without the records behind after.
func cutTail(tail []*batch, after protocol.Seq) ([]*batch, error) {
	tail = slices.DeleteFunc(tail, func(b *batch) bool { return b.chunk.first > after })
	if len(tail) == 0 {
		return tail, nil
	}
	newest := tail[len(tail)-1]
	var err error
	newest.chunk, err = newest.chunk.upTo(after)
	return tail, err
}

// install replaces the journal and the state by a snapshot of the primary's. The old
// journal stays until the new state is read and verified.
func (r *records) install(body io.Reader) error {
	least := r.core.commit()
	var m *store.Map
	meta, err := r.opts.Journal.InstallSnapshot(body, func(meta journal.Meta, state io.Reader) (err error) {
		if meta.Cluster != r.opts.Cluster() || meta.Map != r.opts.Map {
			return problem.Errorf(problem.WrongCluster, "the snapshot is of cluster %s, map %d", meta.Cluster, meta.Map)
		}
		if meta.Position.Seq < least {
			return fmt.Errorf("the snapshot ends at %s, below the committed %d", meta.Position, least)
		}
		m, err = store.DecodeMap(state)
		return err
	})
	if disk.IsFull(err) {
		r.room.fillUp(err)
	}
	if err != nil {
		r.checkJournal()
		return fmt.Errorf("install the snapshot: %w", err)
	}
	core := r.core.lock()
	core.Installed(meta.Position, meta.Boundaries)
	r.snapshotAt.Store(r.written.Load())
	r.begin(core, m)
	core.unlock()
	r.opts.Log.Info().Stringer("position", meta.Position).Int("keys", m.Len()).Msg("snapshot installed")
	return nil
}

// checkJournal ends the replica if an error has ended its journal: it could keep no more
// records.
func (r *records) checkJournal() {
	if err := r.opts.Journal.Err(); err != nil {
		r.core.die(err)
	}
}

// batch is a run of records that enter the journal together.
type batch struct {
	chunk chunk
	buf   []byte // the chunk with the journal's headroom before it, until it is written

	// The fields below are set while this replica is primary: it has applied the records
	// when it judged the requests.
	state *store.View // after the batch; nil if it has no records
	at    time.Time   // when it was appended
	// writes are the requests that were not answered yet. They are answered when all
	// records up to chunk.last are committed. That goes for refused ones, too: they were
	// judged on a state that holds these records.
	writes  []judged
	granted []kv.Lease // by these requests
}

// chunk is a run of back-to-back encoded records with contiguous seqs.
type chunk struct {
	first, last protocol.Seq
	data        []byte
}

// upTo returns the part of the chunk that ends with seq, which it holds.
func (c chunk) upTo(seq protocol.Seq) (chunk, error) {
	if c.last <= seq {
		return c, nil
	}
	rest, err := c.after(seq)
	if err != nil {
		return c, err
	}
	size := len(c.data) - len(rest.data)
	c.data, c.last = c.data[:size:size], seq
	return c, nil
}

// after returns the part of the chunk behind seq, which it holds.
func (c chunk) after(seq protocol.Seq) (chunk, error) {
	for c.first <= seq {
		_, n, err := journal.ParseRecord(c.data)
		if err != nil {
			return c, fmt.Errorf("records from %d: %w", c.first, err)
		}
		c.data, c.first = c.data[n:], c.first+1
	}
	return c, nil
}

// apply applies the chunk's records up to upTo. It returns the rest of the chunk. If large is not set, it stops at a
// large transaction with errLarge.
func (c chunk) apply(m *store.Map, upTo protocol.Seq, large bool) (rest chunk, err error) {
	for len(c.data) > 0 && c.first <= upTo {
		rec, n, err := journal.ParseRecord(c.data)
		if err != nil {
			return c, fmt.Errorf("record %d: %w", c.first, err)
		}
		if have := m.Position().Seq; rec.Seq != have+1 {
			return c, fmt.Errorf("record %d comes after %d", rec.Seq, have)
		}
		if rec.Kind == journal.LargeTxn && !large {
			return c, errLarge
		}
		if err := applyRecord(m, rec); err != nil {
			return c, fmt.Errorf("record %s: %w", rec.Position(), err)
		}
		c.data, c.first = c.data[n:], rec.Seq+1
	}
	return c, nil
}

func applyRecord(m *store.Map, rec journal.Record) error {
	switch rec.Kind {
	case journal.EpochStart:
		return m.ApplyEpochStart(rec.Position(), rec.Payload)
	case journal.Profile:
		return m.ApplyProfile(rec.Position(), rec.Payload)
	case journal.Txn, journal.LargeTxn:
		return m.ApplyTxn(rec.Position(), rec.Payload)
	}
	return fmt.Errorf("record %s is of an unknown kind %d", rec.Position(), rec.Kind)
}

// published is the state that clients read, and what they watch.
type published struct {
	opts *Options
	core *core
	// view is every record up to the commit seq, as far as it has been applied. Never nil.
	// It changes under the lock of the core.
	view     atomic.Pointer[store.View]
	notifier *notifier // has its own lock

	started   time.Time
	recovered protocol.Seq // the last record of the journal at the start

	// The lock of the core guards the fields below.
	waiting []stateWait // readers that wait for a state
	history int64       // what it takes, in bytes
}

// stateWait is a reader that waits for a state.
type stateWait struct {
	ready func(*store.View) bool
	done  chan struct{}
}

// show publishes a state.
func (p *published) show(core *locked, view *store.View) {
	p.opts.Siblings.changes.Add(1)
	p.view.Store(view)
	p.notifier.ring()
	_, history := view.History()
	p.opts.Siblings.history.Add(history - p.history)
	p.history = history
	p.wakeReaders(core)
}

// wakeReaders wakes those whose state is published.
func (p *published) wakeReaders(_ *locked) {
	if len(p.waiting) == 0 {
		return
	}
	view := p.view.Load()
	p.waiting = slices.DeleteFunc(p.waiting, func(w stateWait) bool {
		if !w.ready(view) {
			return false
		}
		close(w.done)
		return true
	})
}

// header returns what an answer from a state begins with.
func (p *published) header(view *store.View) kv.Header {
	h := view.Header()
	h.Node = p.opts.Name
	return h
}

// await waits until the published state is ready, and tells whether it is.
func (p *published) await(ctx context.Context, limit time.Duration, ready func(*store.View) bool) bool {
	if ready(p.view.Load()) {
		return true
	}
	w := stateWait{ready, make(chan struct{})}
	core := p.core.lock()
	if core.closed || ready(p.view.Load()) {
		core.unlock()
		return ready(p.view.Load())
	}
	p.waiting = append(p.waiting, w)
	core.unlock()
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case <-w.done:
		return ready(p.view.Load())
	case <-ctx.Done():
	case <-timer.C:
	}
	core = p.core.lock()
	defer core.unlock()
	p.waiting = slices.DeleteFunc(p.waiting, func(o stateWait) bool { return o.done == w.done })
	return false
}

// awaitSeq waits until a record is applied, and tells whether it is.
func (p *published) awaitSeq(ctx context.Context, seq protocol.Seq, limit time.Duration) bool {
	return p.await(ctx, limit, func(v *store.View) bool { return v.Position().Seq >= seq })
}

// awaitStart waits, for a time after the start, until the records that the journal had are applied.
// Before, only the primary knows which of them are committed.
func (p *published) awaitStart(ctx context.Context) {
	if left := startWait - time.Since(p.started); left > 0 {
		p.awaitSeq(ctx, p.recovered, left)
	}
}

// close ends every wait for a state, after the end of the replica.
func (p *published) close(_ *locked) {
	for _, w := range p.waiting {
		close(w.done)
	}
	p.waiting = nil
	p.opts.Siblings.history.Add(-p.history)
	p.opts.Siblings.replicas.Add(-1)
}

// room is whether the disk has room. Any goroutine may ask.
type room struct {
	opts *Options
	core *core
	// full: the disk had no room for the last batch.
	full atomic.Bool
	// stuck: it has none for a small file that must be written first, whatever else there
	// is room for. That is an accepted epoch, or records that are to be set aside.
	stuck atomic.Bool
	// gone: the files have lost their names. That is a full disk for good: reads go on, and what
	// this replica holds in memory may be all that is left.
	gone atomic.Bool
}

// errGone is a full disk for all that writes.
var errGone = fmt.Errorf("the journal was deleted, renamed or replaced: %w", syscall.ENOSPC)

// reserve makes sure of room in the journal, and notes whether there is. Any error but a
// full disk ends the replica.
func (r *room) reserve(n int) error {
	if r.gone.Load() {
		return errGone
	}
	err := r.opts.Journal.Reserve(n)
	switch {
	case err == nil:
		if !r.stuck.Load() && r.full.Swap(false) {
			r.opts.Log.Info().Msg("the disk has room again")
		}
	case disk.IsFull(err):
		r.fillUp(err)
	default:
		r.core.die(fmt.Errorf("reserve room in the journal: %w", err))
	}
	return err
}

// isFull tells whether err is that of a full disk, and the journal can still be used. It
// notes that the disk is full.
func (r *room) isFull(err error) bool {
	if !disk.IsFull(err) || r.opts.Journal.Err() != nil {
		return false
	}
	r.fillUp(err)
	return true
}

// fillUp notes that the disk is full.
func (r *room) fillUp(err error) {
	if !r.full.Swap(true) {
		r.opts.Log.Error().Err(err).Msg("the disk is full, nothing can be written")
		r.opts.Changed()
	}
}

// refusal is the answer to a write while the disk is full. If the files are gone, the write can wait
// for the next primary.
func (r *room) refusal() error {
	if r.gone.Load() {
		return problem.RetryLater(problem.NoPrimary, "the data directory of %s was deleted, renamed or replaced: it takes no more writes, and reads go on", r.opts.Name)
	}
	return problem.RetryLater(problem.DiskFull, "the disk of %s is full: make room on it; reads go on", r.opts.Name)
}
