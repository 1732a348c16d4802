package journal

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file implements appends. A batch is a header (see format.go) followed by records, and costs one write to the
// zero-filled active segment plus one fdatasync. The end of the journal is not recorded in a separate file, which would
// cost a second write and sync.
//
// Recovery relies on two invariants: a batch is written only after the previous batch has been synced, and between
// calls only zeros follow the last batch. A batch that is rejected after being partly written is therefore durably
// erased before Write returns. Otherwise a restart could recover records that the caller believes were never stored.
//
// A full disk is the only I/O error that leaves the journal usable. It can occur in two places:
//
//   - Creating the next segment fails. [Journal.EnsureSpace] reports this before the caller builds a batch. It also
//     reserves headroom for epoch-start records, so that failover works on a full disk.
//   - Writing to an existing segment fails. This happens on copy-on-write file systems such as btrfs, where overwrites
//     allocate new blocks. See writeAtEnd.
//
// Any other error leaves the file in an unknown state and makes the journal unusable.
//
// Write and [Journal.EnsureSpace] hold writeLock throughout, and all other methods in this file require it. See
// "Write path" and "Full disks" in DESIGN.md.

// Write durably appends a batch. The first BatchHeaderSize bytes of batch are overwritten with the header, and must be
// followed by records whose seqs continue from Last. If Write returns nil, the entire batch is durable.
//
// If onWritten is non-nil, it is called between the write and the sync. At that point a full disk can no longer reject
// the batch, so a primary can replicate it in parallel with its own sync. If onWritten returns an error, Write erases
// the batch and returns that error. onWritten must not modify the journal.
//
// An invalid batch is rejected without side effects. So is a batch that does not fit on the disk, with an error that
// satisfies disk.IsFull. If Err returns an error afterwards, the journal is unusable and the batch may or may not be on
// disk.
func (j *Journal) Write(batch []byte, onWritten func() error) error {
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
	if err := j.ensureSegment(int64(checked.header.length), checked.epochStartOnly); err != nil {
		return err
	}
	if j.active().free() < int64(checked.header.length) {
		j.rollOver()
	}
	s := j.active()
	checked.header.encode(batch, s.seed, s.end)
	if err := j.writeAtEnd(batch, checked.epochStartOnly); err != nil {
		return fmt.Errorf("write records from %d: %w", checked.header.first, err)
	}
	if onWritten != nil {
		if err := onWritten(); err != nil {
			if undoErr := s.eraseBatch(len(batch), j.opts.Reserve); undoErr != nil {
				return errors.Join(err, j.fail(undoErr))
			}
			return err
		}
	}
	return j.syncBatch(checked)
}

// checkedBatch describes a validated batch that is not yet durable.
type checkedBatch struct {
	header         batchHeader
	last           protocol.Position
	boundaries     []protocol.Boundary // epochs that start in the batch
	epochStartOnly bool                // the batch contains only epoch-start records
}

// checkBatch verifies that records continue the journal. It parses every record, so that nothing unreadable is ever
// written.
func (j *Journal) checkBatch(records []byte) (checkedBatch, error) {
	j.mu.RLock()
	last := j.last
	j.mu.RUnlock()
	checked := checkedBatch{
		header:         batchHeader{first: last.Seq + 1, length: uint32(len(records))},
		last:           last,
		epochStartOnly: true,
	}
	err := EachRecord(records, func(r Record, _ []byte) error {
		if err := checkSuccessor(&r, j.opts.Map, checked.last); err != nil {
			return err
		}
		if r.Epoch > checked.last.Epoch {
			checked.boundaries = append(checked.boundaries, protocol.Boundary{Epoch: r.Epoch, First: r.Seq})
		}
		checked.last = r.Position()
		checked.header.count++
		checked.epochStartOnly = checked.epochStartOnly && r.Kind == EpochStart
		return nil
	})
	if err != nil {
		return checkedBatch{}, fmt.Errorf("batch after %s: %w", last, err)
	}
	return checked, nil
}

// checkSuccessor returns an error if r is not a valid successor of last in the journal of mapID.
func checkSuccessor(r *Record, mapID protocol.MapID, last protocol.Position) error {
	switch {
	case r.Map != mapID:
		return fmt.Errorf("record %s belongs to map %d, not to map %d", r.Position(), r.Map, mapID)
	case r.Seq != last.Seq+1 || r.Epoch < last.Epoch:
		return fmt.Errorf("record %s cannot follow %s", r.Position(), last)
	}
	return nil
}

// trackWrite starts the timer reported by StallDuration and returns a function that stops it.
func (j *Journal) trackWrite() (end func()) {
	j.writeStart.Store(int64(time.Since(j.openedAt)) + 1)
	return func() { j.writeStart.Store(0) }
}

// rollOver activates the preallocated segment and starts preallocating the next. It requires a prior successful
// ensureSegment.
func (j *Journal) rollOver() {
	s := j.preparer.next.segment
	j.mu.Lock()
	j.segments = append(j.segments, s)
	j.mu.Unlock()
	j.preparer.start(j.active(), 0)
}

// writeAtEnd writes b after the active segment's last batch, without syncing. If the disk is full, no part of b remains
// and the journal stays usable; any other error makes it unusable. If epochStartOnly is set, the write may use the disk
// reserve.
//
// Because the segment is zero-filled in advance, only a copy-on-write file system can run out of space here. The zeros
// occupy blocks but overwriting them needs new ones, so writeAtEnd deallocates the zeros and retries.
func (j *Journal) writeAtEnd(b []byte, epochStart bool) error {
	s := j.active()
	write := func() error {
		_, err := s.file.WriteAt(b, s.end)
		return err
	}
	err := write()
	if disk.IsFull(err) {
		if j.preparer.next != nil {
			// Preallocation may have consumed the remaining space, which it frees if it fails.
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
	// The disk is still full. Remove any partial write.
	if err := s.releaseTail(j.opts.Reserve); err != nil {
		return j.fail(err)
	}
	j.fullErr, j.fullErrTime = err, time.Now()
	return err
}

// syncBatch makes a written batch durable and then publishes it to readers.
func (j *Journal) syncBatch(checked checkedBatch) error {
	s := j.active()
	if !j.opts.NoSync {
		start := time.Now()
		if err := s.file.Datasync("journal sync"); err != nil {
			return j.fail(fmt.Errorf("sync records from %d: %w: %w", checked.header.first, ErrSyncFailed, err))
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

// EnsureSpace allocates space for a batch with n bytes of records, plus headroom for epoch-start records. It is cheap
// if the active segment already has the space. On a copy-on-write file system, the subsequent write can still fail with
// a full disk.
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

// probeFullDisk returns an error if a write to the active segment failed on a full disk and the disk is still full. It
// probes at most once per fullRetryDelay, by writing zeros where a batch with n bytes of records would go.
func (j *Journal) probeFullDisk(n int) error {
	switch {
	case j.fullErr == nil:
		return nil
	case time.Since(j.fullErrTime) < fullRetryDelay:
		return j.fullErr
	}
	zeros := make([]byte, BatchHeaderSize+min(int64(n), j.active().free()))
	return j.writeAtEnd(zeros, false)
}

// ensureSegment ensures that the active or preallocated segment has space for n bytes of records. For epoch-start
// records on a full disk, it falls back to a small segment.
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
