package replica

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file loads a replica from disk, and bounds the memory and time that this takes.
//
// A restart passes through every state since the latest snapshot. Those states may be much larger than the current one,
// and other maps may have taken their memory since. A node has memory for one old state alongside its data, so only one
// large map is loaded at a time. See "Restarts" in PROTOCOL.md.

// copiesPerJournalByte is roughly how many bytes of a value can be copied in the time it takes to replay one byte of
// small records.
const copiesPerJournalByte = 32

// smallStateBytes returns the size up to which an old state is negligible, even if each of the maps that the node opens
// concurrently has one.
func (s *Shared) smallStateBytes() int64 {
	s.memory.mu.Lock()
	defer s.memory.mu.Unlock()
	return max(1<<20, s.memory.local.limits.Total/256)
}

// farExceeds reports whether size is more than twice that of state, by a margin that is not negligible.
func (s *Shared) farExceeds(size int64, state *store.ReadView) bool {
	return size > 2*stateBytes(state)+s.smallStateBytes()
}

// sizedState is a [store.Map] or a [store.ReadView].
type sizedState interface {
	Bytes() int64
	Footprint() int64
	History() (from kv.Revision, bytes int64)
	Stage() (stage kv.Stage, bytes, lastStepTime int64)
}

// stateBytes estimates the memory that s uses. Deleted keys count until they are compacted out of the history.
func stateBytes(s sizedState) int64 {
	_, history := s.History()
	_, staged, _ := s.Stage()
	return max(s.Footprint(), s.Bytes()+staged) + history
}

// restartCost tracks the costs of a replay that the size of the journal does not reveal.
type restartCost struct {
	peakBytes        int64 // largest stateBytes of the snapshot and the states after it
	copiedAtSnapshot int64 // TotalCopiedBytes of the snapshot's state
}

func newRestartCost(snapshot *store.ReadView) restartCost {
	return restartCost{peakBytes: stateBytes(snapshot), copiedAtSnapshot: snapshot.TotalCopiedBytes()}
}

// observe records that a replay passes through a state of the given size.
func (c *restartCost) observe(size int64) { c.peakBytes = max(c.peakBytes, size) }

// copyCost returns the size of a journal that takes as long to replay as the copies between the snapshot and view.
func (c *restartCost) copyCost(view *store.ReadView) int64 {
	return (view.TotalCopiedBytes() - c.copiedAtSnapshot) / copiesPerJournalByte
}

// hasShrunk reports whether a restart would pass through a state that far exceeds the current one.
func (r *records) hasShrunk(_ *lockedCore) bool {
	return r.opts.Shared.farExceeds(r.restart.peakBytes, r.applied)
}

// beginSnapshot returns the published state and tracks the restart cost from there, because the map keeps changing
// while the snapshot is written. The caller must call onFailure if the previous snapshot remains in place.
func (r *records) beginSnapshot() (view *store.ReadView, onFailure func()) {
	core := r.core.lock()
	defer core.unlock()

	view = r.published.view.Load()
	if r.hasShrunk(core) {
		r.shrunkSeq = view.Position().Seq
	}
	previous := r.restart
	r.restart = newRestartCost(view)

	return view, func() {
		core := r.core.lock()
		defer core.unlock()
		r.restart.observe(previous.peakBytes)
		// A snapshot that was installed in the meantime has restarted the count at 0.
		r.restart.copiedAtSnapshot = min(r.restart.copiedAtSnapshot, previous.copiedAtSnapshot)
	}
}

// load reads the snapshot and the journal. It applies the records known from disk to be committed and leaves the rest
// in the tail. It returns the snapshot's seq.
func (r *records) load(core *lockedCore) (protocol.Seq, error) {
	l := &loader{opts: r.opts, smallBytes: r.opts.Shared.smallStateBytes()}
	defer l.close()

	m, err := l.readSnapshot()
	if err != nil {
		return 0, err
	}
	snapshotSeq, snapshotSize := m.Position().Seq, estimateSnapshotSize(m)

	tail, journalBytes, err := l.replay(m)
	if err != nil {
		return 0, err
	}

	// Publish only now, because an earlier read view would retain every entry that the journal replaces.
	r.reset(core, m)
	r.tail = tail
	r.restart = l.cost
	r.shrunkSeq = snapshotSeq // Nothing is known about earlier states.
	r.snapshotSize.Store(snapshotSize)
	r.writtenBytes.Store(journalBytes)
	return snapshotSeq, nil
}

// loader rebuilds one map's state. It acquires the node's load slot only once the state turns out to be large, so small
// maps load concurrently, however long their journals are.
type loader struct {
	opts       *Options
	smallBytes int64 // see [Shared.smallStateBytes]
	holdsSlot  bool
	cost       restartCost
}

// admit blocks until the state may have the given size.
func (l *loader) admit(size int64) {
	if size > l.smallBytes && !l.holdsSlot {
		l.opts.Shared.loadSlot <- struct{}{}
		l.holdsSlot = true
	}
}

func (l *loader) close() {
	if l.holdsSlot {
		<-l.opts.Shared.loadSlot
	}
}

// readSnapshot returns the state in the journal's snapshot, or an empty map if there is no snapshot.
func (l *loader) readSnapshot() (*store.Map, error) {
	_, body, err := l.opts.Journal.OpenSnapshot()
	if errors.Is(err, journal.ErrNoSnapshot) {
		return store.NewMap(), nil
	}
	if err != nil {
		return nil, fmt.Errorf("open the snapshot of map %d: %w", l.opts.Map, err)
	}

	m, err := store.DecodeMap(&admittingReader{r: body, admit: l.admit})
	if err = errors.Join(err, body.Close()); err != nil {
		return nil, fmt.Errorf("read the snapshot of map %d: %w", l.opts.Map, err)
	}
	l.cost.observe(stateBytes(m))
	return m, nil
}

// replay applies the committed records to m. It returns the remaining records, and the size of all that it read.
func (l *loader) replay(m *store.Map) (tail []*batch, size int64, _ error) {
	for next := m.Position().Seq + 1; next <= l.opts.Journal.Last().Seq; {
		data, end, err := l.opts.Journal.Read(next, nil, maxBatchBytes)
		if err != nil {
			return nil, 0, fmt.Errorf("read the journal of map %d at %d: %w", l.opts.Map, next, err)
		}

		rest := chunk{next, end, data}
		for len(rest.data) > 0 && rest.first <= l.opts.Commit {
			l.admit(l.cost.peakBytes)
			rest, err = rest.apply(m, rest.first, nil)
			if err != nil {
				return nil, 0, fmt.Errorf("apply the journal of map %d: %w", l.opts.Map, err)
			}
			l.cost.observe(stateBytes(m))
		}

		// Only taking a view advances the pass that frees overwritten values, which could otherwise double the state.
		if m.NeedsDefragmenting() {
			m.ReadView()
		}

		if len(rest.data) > 0 {
			// These records are applied only after the replica has joined an epoch, which is too late to reject its data.
			if err := rest.checkFormat(); err != nil {
				return nil, 0, fmt.Errorf("read the journal of map %d: %w", l.opts.Map, err)
			}

			// Nearly every map has a short tail, which must not retain the whole read buffer.
			rest.data = bytes.Clone(rest.data)
			tail = append(tail, &batch{chunk: rest})
		}
		size += int64(len(data))
		next = end + 1
	}
	return tail, size, nil
}

// admittingReader calls admit with the total number of bytes read, before it returns them.
type admittingReader struct {
	r     io.Reader
	admit func(int64)
	total int64
}

// Read implements [io.Reader].
func (a *admittingReader) Read(p []byte) (int, error) {
	n, err := a.r.Read(p)
	a.total += int64(n)
	a.admit(a.total)
	return n, err
}
