package journal

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file appends batches. A batch is a mark (see format.go) followed by records. It costs one write into the
// zeros of the active segment and one fdatasync. No other file says where the journal ends, because that would cost
// a second write and sync.
//
// Recovery relies on two invariants. A batch is written only after the batch before it has been synced. And between
// calls, only zeros follow the last batch. So a batch that is refused after some of its bytes were written is
// erased durably before Write returns. Otherwise the next start could find records that the caller believes were
// never stored.
//
// A full disk is the one disk error that leaves the journal usable. It can show in two places:
//
//   - The next segment cannot be created. [Journal.EnsureSpace] reports that before the caller builds a batch. It also
//     keeps a little space for epoch-start records, so that a failover works on a full disk.
//   - A write into an existing segment fails. That happens on copy-on-write file systems such as btrfs, where
//     overwriting needs new blocks. See writeAtEnd.
//
// Any other error makes the journal unusable, because the state of the file is then unknown.
//
// Write and [Journal.EnsureSpace] hold writeLock throughout, and all other methods here run under it. See "Writing a
// batch" and "A full disk" in DESIGN.md.

// Write appends a batch and makes it durable. The first BatchHeaderSize bytes of batch are overwritten with its mark.
// Records follow, with seqs that continue from Last. If Write returns nil, the whole batch is durable.
//
// written, if not nil, is called between the write and the sync. From then on a full disk cannot refuse the batch,
// so a primary can send it to the standbys while its own disk syncs. If written returns an error, the batch is
// erased, and Write returns that error. written must not call methods that change the journal.
//
// An invalid batch is refused and changes nothing. The same holds if the disk is full; the error then satisfies
// disk.IsFull. If Err returns an error afterwards, the journal is unusable, and it is unknown whether the batch is
// on disk.
func (j *Journal) Write(batch []byte, written func() error) error {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if err := j.Err(); err != nil {
		return err
	}
	if len(batch) <= BatchHeaderSize {
		return fmt.Errorf("batch of %d bytes contains no records after its %d-byte header", len(batch), BatchHeaderSize)
	}
	checked, err := j.checkBatch(batch[BatchHeaderSize:])
	if err != nil {
		return err
	}
	defer j.trackWrite()()
	if err := j.ensureSegment(int64(checked.header.length), checked.epochStart); err != nil {
		return err
	}
	if j.active().free() < int64(checked.header.length) {
		j.rollOver()
	}
	s := j.active()
	checked.header.encode(batch, s.seed, s.end)
	if err := j.writeAtEnd(batch, checked.epochStart); err != nil {
		return fmt.Errorf("write records from %d: %w", checked.header.first, err)
	}
	if written != nil {
		if err := written(); err != nil {
			if undoErr := s.eraseBatch(len(batch), j.opts.Reserve); undoErr != nil {
				return errors.Join(err, j.fail(undoErr))
			}
			return err
		}
	}
	return j.syncBatch(checked)
}

// checkedBatch describes a valid batch that is not durable yet.
type checkedBatch struct {
	header     batchHeader
	last       protocol.Position
	boundaries []protocol.Boundary // of the epochs that begin in the batch
	epochStart bool                // all records of the batch are epoch-start records
}

// checkBatch checks that the records continue the journal. It parses each of them, so that nothing is written that
// could not be read back.
func (j *Journal) checkBatch(records []byte) (checkedBatch, error) {
	j.mu.RLock()
	last := j.last
	j.mu.RUnlock()
	checked := checkedBatch{
		header:     batchHeader{first: last.Seq + 1, length: uint32(len(records))},
		last:       last,
		epochStart: true,
	}
	err := EachRecord(records, func(r Record, _ []byte) error {
		if err := checkFollows(&r, j.opts.Map, checked.last); err != nil {
			return err
		}
		if r.Epoch > checked.last.Epoch {
			checked.boundaries = append(checked.boundaries, protocol.Boundary{Epoch: r.Epoch, First: r.Seq})
		}
		checked.last = r.Position()
		checked.header.count++
		checked.epochStart = checked.epochStart && r.Kind == EpochStart
		return nil
	})
	if err != nil {
		return checkedBatch{}, fmt.Errorf("batch after %s: %w", last, err)
	}
	return checked, nil
}

// checkFollows returns an error if r cannot come after the record at last in the journal of mapID.
func checkFollows(r *Record, mapID protocol.MapID, last protocol.Position) error {
	switch {
	case r.Map != mapID:
		return fmt.Errorf("record %s belongs to map %d, not to map %d", r.Position(), r.Map, mapID)
	case r.Seq != last.Seq+1 || r.Epoch < last.Epoch:
		return fmt.Errorf("record %s cannot follow %s", r.Position(), last)
	}
	return nil
}

// trackWrite makes Unsynced count from now, until end is called.
func (j *Journal) trackWrite() (end func()) {
	j.writeStart.Store(int64(time.Since(j.openedAt)) + 1)
	return func() { j.writeStart.Store(0) }
}

// rollOver makes the prepared segment the active one, and starts to prepare the next. ensureSegment must have
// succeeded before.
func (j *Journal) rollOver() {
	s := j.preparer.next.segment
	j.mu.Lock()
	j.segments = append(j.segments, s)
	j.mu.Unlock()
	j.preparer.start(j.active(), 0)
}

// writeAtEnd writes b after the last batch of the active segment, without a sync. If the disk is full, nothing of b
// stays and the journal remains usable. Any other error makes it unusable. If epochStart is set, the write may use
// the disk's reserve.
//
// Only a copy-on-write file system can be full here, because the segment was filled with zeros in advance. There
// the zeros occupy space, but overwriting them needs more. So writeAtEnd releases the zeros and tries again.
func (j *Journal) writeAtEnd(b []byte, epochStart bool) error {
	s := j.active()
	write := func() error {
		_, err := s.file.WriteAt(b, s.end)
		return err
	}
	err := write()
	if disk.IsFull(err) {
		if j.preparer.next != nil {
			// The creation of the next segment may have taken the last space. If it fails, it frees that space.
			<-j.preparer.next.done
		}
		if err := s.releaseTail(j.opts.Reserve); err != nil {
			return j.fail(err)
		}
		err = write()
	}
	if disk.IsFull(err) && epochStart {
		err = j.opts.Reserve.Do(write)
	}
	switch {
	case err == nil:
		if !epochStart {
			j.fullErr = nil
		}
		return nil
	case !disk.IsFull(err):
		return j.fail(err)
	}
	// The disk is still full. Remove the part of b that may have been written.
	if err := s.releaseTail(j.opts.Reserve); err != nil {
		return j.fail(err)
	}
	j.fullErr, j.fullAt = err, time.Now()
	return err
}

// syncBatch makes a written batch durable, and then visible to readers.
func (j *Journal) syncBatch(checked checkedBatch) error {
	s := j.active()
	if !j.opts.NoSync {
		start := time.Now()
		if err := s.file.Datasync("journal sync"); err != nil {
			return j.fail(fmt.Errorf("sync records from %d: %w: %w", checked.header.first, ErrAtRisk, err))
		}
		if j.opts.OnSync != nil {
			j.opts.OnSync(time.Since(start))
		}
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	s.addBatch(checked.header, s.end)
	j.last = checked.last
	if len(checked.boundaries) > 0 {
		j.boundaries = append(slices.Clip(j.boundaries), checked.boundaries...)
	}
	return nil
}

// EnsureSpace ensures that there is space for a batch with n bytes of records, and after it for epoch-start records. It
// is cheap if the active segment has that space. On a copy-on-write file system the disk can still be full when the
// batch is written.
//
// If the error satisfies disk.IsFull, the journal remains usable. Any other error makes it unusable.
func (j *Journal) EnsureSpace(n int) error {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if err := j.Err(); err != nil {
		return err
	}
	defer j.trackWrite()()
	if err := j.probeFullDisk(n); err != nil {
		return err
	}
	return j.ensureSegment(int64(n)+j.opts.epochStartBytes(), false)
}

// probeFullDisk returns an error if the disk has refused a write into the active segment and is still full. At most
// once in fullRetryDelay it finds out, by writing zeros where a batch with n bytes of records would go.
func (j *Journal) probeFullDisk(n int) error {
	switch {
	case j.fullErr == nil:
		return nil
	case time.Since(j.fullAt) < fullRetryDelay:
		return j.fullErr
	}
	zeros := make([]byte, BatchHeaderSize+min(int64(n), j.active().free()))
	return j.writeAtEnd(zeros, false)
}

// ensureSegment ensures that the active segment or the prepared one has space for n bytes of records. If they are
// epoch-start records and the disk is full, it falls back to a small segment.
func (j *Journal) ensureSegment(n int64, epochStart bool) error {
	if j.active().free() >= n {
		return nil
	}
	err := j.preparer.awaitNext(j.active(), n)
	if epochStart && disk.IsFull(err) {
		err = j.preparer.createSmallNext(j.active())
	}
	if err == nil {
		return nil
	}
	err = fmt.Errorf("preallocate segment: %w", err)
	if disk.IsFull(err) {
		return err
	}
	return j.fail(err)
}
