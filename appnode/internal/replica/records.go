package replica

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"understudy.example/appnode/internal/journal"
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
