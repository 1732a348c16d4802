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

// records is this replica's copy of the map: the journal, and the state that results from it.
//
// In both roles a record takes the same way. First append writes it to the journal and adds its batch to the tail.
// When the commit seq has reached it, publish applies it and drops it from the tail. So the tail always has exactly
// the records of the journal that come after the applied state, and readers never see a record that could be lost.
//
// The roles differ in how a batch is applied. A primary has computed the state after the batch when it evaluated the
// requests, and only publishes that state. A standby has just the encoded records, and replays them.
//
// Only one goroutine at a time appends, cuts or installs: the writer of a primary, or the syncer of a standby.
// Between two streams it is standby.follow.
type records struct {
	opts      *Options
	core      *core
	space     *diskSpace
	published *published
	// onCommit is called for each committed batch, after its state is published.
	onCommit func(*lockedCore, *batch)
	// reportCorruption must be called with the error of each read of the journal. See [scrubber.report].
	reportCorruption func(error) bool

	writtenBytes      atomic.Int64 // the growth of the journal since the snapshot that was loaded at the start
	writtenAtSnapshot atomic.Int64 // the value of writtenBytes at the newest snapshot
	snapshotSize      atomic.Int64 // the estimated size of the newest snapshot

	largeReady wake.Notifier // wakes runLargeApplier when large is set

	// The core's lock guards the fields below.
	applied *store.ReadView // the published state
	tail    []*batch        // the batches after applied, in order
	// replay is the map to which encoded records are applied. If it is nil, it is made from applied when needed.
	replay *store.Map
	large  *largeTxn // the large transaction that is being applied, or nil
}

// load reads the snapshot and the journal. It applies the records that the disk shows to be committed, and leaves the
// others in the tail. It returns the seq of the snapshot.
func (r *records) load(core *lockedCore) (protocol.Seq, error) {
	m, err := r.openSnapshot()
	if err != nil {
		return 0, err
	}
	r.reset(core, m)
	snapshot, last := m.Position().Seq, r.opts.Journal.Last().Seq
	for next := snapshot + 1; next <= last; {
		data, end, err := r.opts.Journal.Read(next, nil, maxBatchBytes)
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
		r.writtenBytes.Add(int64(len(data)))
		next = end + 1
	}
	// A view is taken only at the end. After each view, the map must copy the nodes of its tree that it changes.
	r.applied = m.ReadView()
	r.published.set(core, r.applied)
	return snapshot, nil
}

// openSnapshot returns the state in the journal's snapshot, or an empty map if there is no snapshot.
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

// reset replaces the state and the tail by the state of a snapshot, and publishes it.
func (r *records) reset(core *lockedCore, m *store.Map) {
	m.LimitBytes(r.opts.MaxBytes)
	r.applied, r.tail, r.replay, r.large = m.ReadView(), nil, m, nil
	r.snapshotSize.Store(sizeOfSnapshot(r.applied))
	r.published.set(core, r.applied)
}

// errJournalFailed means that the journal cannot be used any more. The replica must end.
var errJournalFailed = errors.New("write the journal")

// append writes a batch to the journal, adds it to the tail, and syncs it.
//
// Both callbacks run between the write and the sync, when the disk can no longer be too full for the batch. First
// accept is called with the core's lock. It reports the records to the state machine, or refuses them with an error.
// Unless it refuses, accepted is called without the lock.
//
// After errJournalFailed it is unknown whether the batch is in the journal. After any other error it is not: accept
// has refused it, or the disk is full.
func (r *records) append(b *batch, accept func(*lockedCore) error, accepted func()) error {
	rejected := false
	err := r.opts.Journal.Write(b.buf, func() error {
		if err := r.addToTail(b, accept); err != nil {
			rejected = true
			return err
		}
		accepted()
		return nil
	})
	switch {
	case err == nil:
		r.writtenBytes.Add(int64(len(b.buf) - journal.BatchHeaderSize))
		b.buf = nil
		return nil
	case (rejected || disk.IsFull(err)) && r.opts.Journal.Err() == nil:
		return err
	}
	return fmt.Errorf("%w: %w", errJournalFailed, err)
}

func (r *records) addToTail(b *batch, accept func(*lockedCore) error) error {
	core := r.core.lock()
	defer core.unlock()
	if err := accept(core); err != nil {
		return err
	}
	r.tail = append(r.tail, b)
	return nil
}

// publishedSeq returns the seq up to which readers see the records.
//
// At a primary this can be less than the commit seq, because only whole batches are published. The standbys are sent
// this seq as the commit seq. Otherwise a read there could show a write that a later read at the primary does not
// show.
func (r *records) publishedSeq(_ *lockedCore) protocol.Seq { return r.applied.Position().Seq }

// publish applies the committed records, publishes the new state, and then answers the requests that waited for it.
func (r *records) publish(core *lockedCore) {
	if !r.canPublish(core) || r.large != nil {
		return
	}
	if err := r.apply(core, core.Commit()); err != nil {
		r.core.fail(fmt.Errorf("apply committed records: %w", err))
	}
}

// canPublish reports whether the role allows new states to be published. Between two roles it does not, nor before a
// new primary serves. After an override, the epoch-start gives new revisions to changes before it.
func (r *records) canPublish(core *lockedCore) bool {
	return core.Role() == protocol.RoleStandby || core.Serving()
}

// apply applies the tail up to commit. It stops before a large transaction, and passes that to runLargeApplier.
func (r *records) apply(core *lockedCore, commit protocol.Seq) error {
	before := r.applied.Position()
	n := 0 // counts the batches that are applied completely
	var largeBatch *batch
	for n < len(r.tail) {
		err := r.applyBatch(r.tail[n], commit)
		if errors.Is(err, errLargeTxn) {
			largeBatch = r.tail[n]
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
	if r.replay != nil && r.replay.Position() != r.applied.Position() {
		r.applied = r.replay.ReadView()
	}
	if r.applied.Position() != before {
		r.published.set(core, r.applied)
	}
	for _, b := range r.tail[:n] {
		r.onCommit(core, b)
	}
	r.tail = slices.Delete(r.tail, 0, n)
	if largeBatch != nil {
		r.beginLarge(core, largeBatch)
	}
	return nil
}

// applyBatch applies one batch. If the batch has a state, that is adopted once the whole batch is committed.
// Otherwise its records up to commit are replayed, and the later ones stay in the batch.
func (r *records) applyBatch(b *batch, commit protocol.Seq) (err error) {
	switch {
	case b.state != nil && b.chunk.last <= commit:
		r.applied, r.replay = b.state, nil
	case b.state == nil && len(b.chunk.data) > 0:
		if r.replay == nil {
			r.replay = r.applied.Map(r.opts.MaxBytes)
		}
		b.chunk, err = b.chunk.apply(r.replay, commit, false)
	}
	return err
}

// errLargeTxn means that the next record is a large transaction.
var errLargeTxn = errors.New("next record is a large transaction")

// largeTxn is a transaction that a standby applies without the core's lock. Nothing else is applied meanwhile.
//
// One transaction can delete a million keys. A standby that held the lock for that long would answer neither its
// primary nor the monitors, and would be taken for dead.
type largeTxn struct {
	batch *batch     // its first record is the transaction
	state *store.Map // the state before it; runLargeApplier owns it until endLarge
}

// beginLarge passes the first record of a batch, and the replay map, to runLargeApplier.
func (r *records) beginLarge(_ *lockedCore, b *batch) {
	r.large = &largeTxn{b, r.replay}
	r.replay = nil
	r.largeReady.Notify()
}

// runLargeApplier applies large transactions until ctx ends.
func (r *records) runLargeApplier(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.largeReady:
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

// endLarge publishes the state after a large transaction, and goes on with the tail. It discards that state if a
// snapshot was installed or the role has changed meanwhile.
func (r *records) endLarge(core *lockedCore, l *largeTxn, rec journal.Record, err error) {
	if r.large != l {
		return
	}
	r.large = nil
	if !r.canPublish(core) {
		return // The transaction is still in the tail, and will be applied again.
	}
	if err == nil {
		l.batch.chunk, err = l.batch.chunk.after(rec.Seq)
	}
	if err != nil {
		r.core.fail(fmt.Errorf("apply large transaction %s: %w", rec.Position(), err))
		return
	}
	r.replay = l.state
	r.publish(core)
}

// evaluateTail prepares the tail for a new primary: it gives each batch the state after it, as the writer does for
// its own batches. It returns the newest state.
//
// The tail can have large transactions, so it is applied without the lock. That is safe because nothing else uses the
// tail between two roles.
func (r *records) evaluateTail() (latest *store.Map, err error) {
	core := r.core.lock()
	applied, tail, last := r.applied, r.tail, core.Last().Seq
	r.large = nil
	core.unlock()
	latest = applied.Map(r.opts.MaxBytes)
	for _, b := range tail {
		if _, err = b.chunk.apply(latest, last, true); err != nil {
			return nil, fmt.Errorf("apply the tail of the journal: %w", err)
		}
		b.state, b.registeredAt = latest.ReadView(), time.Now()
	}
	return latest, nil
}

// dropTailStates reduces the tail to its records, at the end of a primary's epoch. The states are of no use any more,
// because the next primary may keep only a part of a batch.
func (r *records) dropTailStates(_ *lockedCore) {
	r.tail = slices.DeleteFunc(r.tail, func(b *batch) bool { return len(b.chunk.data) == 0 })
	for _, b := range r.tail {
		b.state = nil
	}
}

// truncate moves the records after commonEnd from the journal to a file, because the primary does not have them. If the
// disk is too full for that file, or the records are corrupt, nothing changes. Any other error ends the replica.
func (r *records) truncate(commonEnd protocol.Seq) error {
	core := r.core.lock()
	last := core.Last()
	core.unlock()
	if commonEnd >= last.Seq {
		r.space.smallFileBlocked.Store(false)
		return nil
	}
	quarantined, err := r.opts.Journal.Truncate(commonEnd)
	full := r.space.markIfFull(err)
	r.space.smallFileBlocked.Store(full)
	if full || r.reportCorruption(err) {
		return err
	}
	if err == nil {
		core = r.core.lock()
		core.TruncateTo(commonEnd)
		r.tail, err = truncateTail(r.tail, commonEnd)
		core.unlock()
	}
	if err != nil {
		err = fmt.Errorf("truncate journal after %d: %w", commonEnd, err)
		r.core.fail(err)
		return err
	}
	r.opts.Log.Warn().Int("records", quarantined.Records).Str("file", quarantined.File).
		Stringer("end", last).Uint64("kept_to", uint64(commonEnd)).
		Msg("quarantined divergent records")
	return nil
}

// truncateTail returns the batches without the records whose seq is above after.
func truncateTail(tail []*batch, after protocol.Seq) ([]*batch, error) {
	tail = slices.DeleteFunc(tail, func(b *batch) bool { return b.chunk.first > after })
	if len(tail) == 0 {
		return tail, nil
	}
	latest := tail[len(tail)-1]
	var err error
	latest.chunk, err = latest.chunk.upTo(after)
	return tail, err
}

// install replaces the journal and the state by a snapshot from the primary. The old journal stays until the whole
// snapshot is read and verified.
func (r *records) install(body io.Reader) error {
	committed := r.core.commitSeq()
	var m *store.Map
	meta, err := r.opts.Journal.InstallSnapshot(body, func(meta journal.Meta, state io.Reader) (err error) {
		if meta.Cluster != r.opts.Cluster() || meta.Map != r.opts.Map {
			return problem.Errorf(problem.WrongCluster, "snapshot belongs to cluster %s, map %d", meta.Cluster, meta.Map)
		}
		if meta.Position.Seq < committed {
			return fmt.Errorf("snapshot ends at %s, before commit seq %d", meta.Position, committed)
		}
		m, err = store.DecodeMap(state)
		return err
	})
	if disk.IsFull(err) {
		r.space.markFull(err)
	}
	if err != nil {
		r.checkJournal()
		return fmt.Errorf("install the snapshot: %w", err)
	}
	core := r.core.lock()
	core.Installed(meta.Position, meta.Boundaries)
	r.writtenAtSnapshot.Store(r.writtenBytes.Load())
	r.reset(core, m)
	core.unlock()
	r.opts.Log.Info().Stringer("position", meta.Position).Int("keys", m.Len()).Msg("snapshot installed")
	return nil
}

// checkJournal ends the replica if its journal has become unusable.
func (r *records) checkJournal() {
	if err := r.opts.Journal.Err(); err != nil {
		r.core.fail(err)
	}
}

// batch is a run of records that are written and synced together. At a primary it can be without records: none of its
// requests changed anything.
type batch struct {
	chunk chunk
	buf   []byte // journal.BatchHeaderSize free bytes, followed by chunk.data; nil after the write

	// Only a primary sets the fields below.
	state        *store.ReadView // the state after the batch; nil if it has no records
	registeredAt time.Time       // when it began to wait for its commit; zero if it never did, or the disk refused it
	// writes are the requests that are not answered yet. They are answered when all records up to chunk.last are
	// committed. Refused requests wait too, because they were evaluated on a state with these records.
	writes  []evaluatedWrite
	granted []kv.Lease // the leases that these requests have granted
	// interrupted are the requests whose evaluation was interrupted. The writer answers them before it appends the batch.
	interrupted []evaluatedWrite
}

// chunk is a run of encoded records with the seqs first to last, back to back.
type chunk struct {
	first, last protocol.Seq
	data        []byte
}

// upTo returns the records up to and including seq.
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

// after returns the records after seq, which must not be above c.last.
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

// apply applies the records up to upTo to m, and returns the others. Unless allowLarge is set, it stops before a
// large transaction with errLargeTxn.
func (c chunk) apply(m *store.Map, upTo protocol.Seq, allowLarge bool) (rest chunk, err error) {
	for len(c.data) > 0 && c.first <= upTo {
		rec, n, err := journal.ParseRecord(c.data)
		if err != nil {
			return c, fmt.Errorf("record %d: %w", c.first, err)
		}
		if have := m.Position().Seq; rec.Seq != have+1 {
			return c, fmt.Errorf("out-of-order record %d after %d", rec.Seq, have)
		}
		if rec.Kind == journal.LargeTxn && !allowLarge {
			return c, errLargeTxn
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
	case journal.LeaseClock:
		return m.ApplyLeaseClock(rec.Position(), rec.Payload)
	case journal.LeaseRenewal:
		return m.ApplyRenewal(rec.Position(), rec.Payload)
	}
	return fmt.Errorf("record %s has unknown kind %d", rec.Position(), rec.Kind)
}

// published is the state that clients read and watch.
type published struct {
	opts *Options
	core *core
	// view has only committed records. It is stored under the core's lock, and loaded without it.
	view     atomic.Pointer[store.ReadView]
	notifier *notifier
	memory   *memoryAccount

	started      time.Time
	recoveredSeq protocol.Seq // the end of the journal at the start

	// The core's lock guards the fields below.
	waiting []stateWaiter
}

// stateWaiter is a reader that waits until ready accepts the published state. The function is called with the core's
// lock.
type stateWaiter struct {
	ready func(*store.ReadView) bool
	done  chan struct{}
}

// set publishes a state, and wakes the readers and watchers that wait for it.
func (p *published) set(core *lockedCore, view *store.ReadView) {
	p.opts.Siblings.changes.Add(1)
	p.view.Store(view)
	p.notifier.notify()
	p.memory.setPublished(view)
	p.wakeReaders(core)
}

func (p *published) wakeReaders(_ *lockedCore) {
	if len(p.waiting) == 0 {
		return
	}
	view := p.view.Load()
	p.waiting = slices.DeleteFunc(p.waiting, func(w stateWaiter) bool {
		if !w.ready(view) {
			return false
		}
		close(w.done)
		return true
	})
}

// header returns the header of an answer from a state.
func (p *published) header(view *store.ReadView) kv.Header {
	h := view.Header()
	h.Node = p.opts.Name
	return h
}

// await waits until ready accepts the published state, and reports whether it does. It gives up after limit, or when
// ctx or the replica ends.
func (p *published) await(ctx context.Context, limit time.Duration, ready func(*store.ReadView) bool) bool {
	if ready(p.view.Load()) {
		return true
	}
	w := stateWaiter{ready, make(chan struct{})}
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
	p.waiting = slices.DeleteFunc(p.waiting, func(o stateWaiter) bool { return o.done == w.done })
	return false
}

// awaitSeq waits until the record at seq is published, and reports whether it is.
func (p *published) awaitSeq(ctx context.Context, seq protocol.Seq, limit time.Duration) bool {
	return p.await(ctx, limit, func(v *store.ReadView) bool { return v.Position().Seq >= seq })
}

// awaitRecovery waits until the records that the journal had at the start are published, but not beyond
// recoveryTimeout after the start. Only the primary knows which of them are committed. Without the wait, a stale read
// could show an older state than before the restart.
func (p *published) awaitRecovery(ctx context.Context) {
	if left := recoveryTimeout - time.Since(p.started); left > 0 {
		p.awaitSeq(ctx, p.recoveredSeq, left)
	}
}

// close releases the waiting readers, and takes the replica out of the counts of its siblings.
func (p *published) close(_ *lockedCore) {
	for _, w := range p.waiting {
		close(w.done)
	}
	p.waiting = nil
	p.memory.close()
	p.opts.Siblings.replicas.Add(-1)
}

// diskSpace tracks whether the disk is full. It is safe for concurrent use.
type diskSpace struct {
	opts *Options
	core *core
	// full is set when a write finds no space, and cleared when a reservation succeeds.
	full atomic.Bool
	// smallFileBlocked is set while there is no space for a file that must be written first: the accepted epoch, or
	// the records that are cut off. It keeps full set, even if the journal has space.
	smallFileBlocked atomic.Bool
	// gone is set when the data directory was deleted, renamed or replaced. That counts as a disk that stays full.
	// Reads go on, because the state in memory may be the last copy.
	gone atomic.Bool
}

// errGone wraps ENOSPC, so that all code that writes handles it as a full disk.
var errGone = fmt.Errorf("the journal was deleted, renamed or replaced: %w", syscall.ENOSPC)

// reserve makes sure that the journal has space for n bytes, and updates full. It may wait for the disk. Any error
// but a full disk ends the replica.
func (d *diskSpace) reserve(n int) error {
	if d.gone.Load() {
		return errGone
	}
	err := d.opts.Journal.EnsureSpace(n)
	switch {
	case err == nil:
		if !d.smallFileBlocked.Load() && d.full.Swap(false) {
			d.opts.Log.Info().Msg("disk space available again")
		}
	case disk.IsFull(err):
		d.markFull(err)
	default:
		d.core.fail(fmt.Errorf("reserve journal space: %w", err))
	}
	return err
}

// markIfFull reports whether err means that the disk is full and the journal is still usable. If so, it calls
// markFull.
func (d *diskSpace) markIfFull(err error) bool {
	if !disk.IsFull(err) || d.opts.Journal.Err() != nil {
		return false
	}
	d.markFull(err)
	return true
}

// markFull sets full. If it was not set, it logs err and has the monitors informed.
func (d *diskSpace) markFull(err error) {
	if !d.full.Swap(true) {
		d.opts.Log.Error().Err(err).Msg("disk full, rejecting writes")
		d.opts.Changed()
	}
}

// writeError returns the answer to a write while the disk is full. If the data directory is gone, its code lets the
// write wait for the next primary.
func (d *diskSpace) writeError() error {
	if d.gone.Load() {
		return problem.RetryLater(problem.NoPrimary,
			"the data directory of %s was deleted, renamed or replaced: writes are rejected, but reads are still served",
			d.opts.Name)
	}
	return problem.RetryLater(problem.DiskFull, "the disk of %s is full: free up space; reads are still served", d.opts.Name)
}
