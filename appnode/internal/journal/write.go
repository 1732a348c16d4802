package journal

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// Write appends a batch and makes it durable, with one write and one sync. The first
// MarkSize bytes of batch are for the journal's own use. Records follow, with seqs that
// continue from Last. If Write returns nil, the whole batch is durable.
//
// taken, if set, is called between the write and the sync. From then on the disk cannot
// be too full for the batch. If taken returns an error, the batch is dropped, and Write
// returns that error.
//
// An invalid batch is refused and changes nothing. The same holds if the disk is full;
// the error then satisfies disk.IsFull. If Err returns an error afterwards, the journal
// is unusable, and it is unknown whether the batch is on disk.
func (j *Journal) Write(batch []byte, taken func() error) error {
	j.turn <- struct{}{}
	defer func() { <-j.turn }()
	if err := j.Err(); err != nil {
		return err
	}
	if len(batch) <= MarkSize {
		return fmt.Errorf("a batch of %d bytes holds no record: %d are for the mark", len(batch), MarkSize)
	}
	c, err := j.examine(batch[MarkSize:])
	if err != nil {
		return err
	}
	defer j.begin()()
	if err := j.reserve(int64(c.mark.length), c.start); err != nil {
		return err
	}
	if j.current().room() < int64(c.mark.length) {
		j.rollOver()
	}
	s := j.current()
	c.mark.put(batch, s.seed, s.end)
	if err := j.put(batch, c.start); err != nil {
		return fmt.Errorf("write records from %d: %w", c.mark.first, err)
	}
	if taken != nil {
		if err := taken(); err != nil {
			if failed := s.takeBack(len(batch), j.o.Reserve); failed != nil {
				return errors.Join(err, j.fail(failed))
			}
			return err
		}
	}
	return j.sync(c)
}

// candidate is a valid batch that is not written yet.
type candidate struct {
	mark       mark
	last       protocol.Position
	boundaries []protocol.Boundary // the boundaries that it adds
	start      bool                // it has only epoch-start records
}

// examine checks that the records continue the journal. It parses them again, so that
// nothing is written that could not be read back.
func (j *Journal) examine(records []byte) (candidate, error) {
	j.mu.RLock()
	last := j.last
	j.mu.RUnlock()
	c := candidate{mark: mark{first: last.Seq + 1, length: uint32(len(records))}, last: last, start: true}
	err := EachRecord(records, func(r Record, _ []byte) error {
		if err := follows(&r, j.o.Map, c.last); err != nil {
			return err
		}
		if r.Epoch > c.last.Epoch {
			c.boundaries = append(c.boundaries, protocol.Boundary{Epoch: r.Epoch, First: r.Seq})
		}
		c.last = r.Position()
		c.mark.count++
		c.start = c.start && r.Kind == EpochStart
		return nil
	})
	if err != nil {
		return candidate{}, fmt.Errorf("batch after %s: %w", last, err)
	}
	return c, nil
}

// follows returns an error if r cannot come after the record at last.
func follows(r *Record, mapID protocol.MapID, last protocol.Position) error {
	switch {
	case r.Map != mapID:
		return fmt.Errorf("record %s is of map %d, and the journal of map %d", r.Position(), r.Map, mapID)
	case r.Seq != last.Seq+1 || r.Epoch < last.Epoch:
		return fmt.Errorf("record %s cannot follow %s", r.Position(), last)
	}
	return nil
}

// begin records that a write waits for the disk, until end is called. The caller holds
// turn.
func (j *Journal) begin() (end func()) {
	j.writing.Store(int64(time.Since(j.opened)) + 1)
	return func() { j.writing.Store(0) }
}

// rollOver makes the prepared segment the present one.
func (j *Journal) rollOver() {
	s := j.preparer.next.segment
	j.mu.Lock()
	j.segments = append(j.segments, s)
	j.mu.Unlock()
	j.preparer.prepare(j.current(), 0)
}

// put writes b after the records of the present segment, without a sync. If the disk is
// full, nothing of b stays and the journal remains usable. Any other error makes it
// unusable. An epoch-start may use the disk's reserve. The caller holds turn.
//
// Only copy-on-write file systems can be full here, because the segment was
// preallocated. On those, the preallocated zeros take up room but do not reserve it for
// the records. So put frees the zeros and tries again.
func (j *Journal) put(b []byte, start bool) error {
	s := j.current()
	write := func() error {
		_, err := s.file.WriteAt(b, s.end)
		return err
	}
	err := write()
	if disk.IsFull(err) {
		if j.preparer.next != nil {
			<-j.preparer.next.done // its creation may have taken the last room; on a full disk it is removed again
		}
		if err := s.hollow(j.o.Reserve); err != nil {
			return j.fail(err)
		}
		err = write()
	}
	if disk.IsFull(err) && start {
		err = j.o.Reserve.Do(write)
	}
	switch {
	case err == nil:
		if !start {
			j.lack = nil
		}
		return nil
	case !disk.IsFull(err):
		return j.fail(err)
	}
	if err := s.hollow(j.o.Reserve); err != nil {
		return j.fail(err)
	}
	j.lack, j.lacked = err, time.Now()
	return err
}

// sync makes a written batch durable.
func (j *Journal) sync(c candidate) error {
	s := j.current()
	if !j.o.NoSync {
		wrote := time.Now()
		if err := s.file.Datasync("journal sync"); err != nil {
			return j.fail(fmt.Errorf("sync records from %d: %w: %w", c.mark.first, ErrAtRisk, err))
		}
		if j.o.OnSync != nil {
			j.o.OnSync(time.Since(wrote))
		}
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	s.note(c.mark, s.end)
	j.last = c.last
	if len(c.boundaries) > 0 {
		j.boundaries = append(slices.Clip(j.boundaries), c.boundaries...)
	}
	return nil
}

// Reserve ensures that there is room for a batch of n bytes of records, and after it
// for epoch-start records. It is cheap if the present segment has room. On a
// copy-on-write file system the disk can still be full when the batch is written. If
// the error satisfies disk.IsFull, the journal remains usable. Any other error makes it
// unusable.
func (j *Journal) Reserve(n int) error {
	j.turn <- struct{}{}
	defer func() { <-j.turn }()
	if err := j.Err(); err != nil {
		return err
	}
	defer j.begin()()
	if err := j.retry(n); err != nil {
		return err
	}
	return j.reserve(int64(n)+j.o.startRoom(), false)
}

// retry checks whether a disk that was full has room again, by writing n zeros in the
// place of the next batch. The caller holds turn.
func (j *Journal) retry(n int) error {
	switch {
	case j.lack == nil:
		return nil
	case time.Since(j.lacked) < fullPause:
		return j.lack
	}
	return j.put(make([]byte, min(int64(MarkSize+n), j.current().room()+MarkSize)), false)
}

// reserve ensures that there is a segment with room for n bytes of records. For
// epoch-start records (start) a small segment is enough.
func (j *Journal) reserve(n int64, start bool) error {
	if j.current().room() >= n {
		return nil
	}
	err := j.preparer.needNext(j.current(), n)
	if start && disk.IsFull(err) {
		err = j.preparer.needSmall(j.current())
	}
	if err == nil {
		return nil
	}
	err = fmt.Errorf("prepare a segment: %w", err)
	if disk.IsFull(err) {
		return err
	}
	return j.fail(err)
}
