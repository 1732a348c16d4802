package journal

import (
	"fmt"
	"time"

	"understudy.example/pkg/sys/disk"
)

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

// takeBack overwrites n bytes after the records with zeros, durably. Otherwise the next
// opening could find parts of a refused batch. After an error the segment is unusable.
func (s *segment) takeBack(n int, reserve *disk.Reserve) error {
	if _, err := s.file.WriteAt(make([]byte, n), s.end); disk.IsFull(err) {
		return s.hollow(reserve)
	} else if err != nil {
		return fmt.Errorf("take records back: %w", err)
	}
	return s.settle()
}

// hollow frees the room after the records, durably. The file then has a hole there,
// which reads as zeros. After an error the segment is unusable.
func (s *segment) hollow(reserve *disk.Reserve) error {
	if err := reserve.Do(func() error { return hollow(s.file, s.end, s.size) }); err != nil {
		return fmt.Errorf("free the end of the segment: %w", err)
	}
	return s.settle()
}

// settle syncs a segment before the next one is written to, so that only zeros follow
// its records.
func (s *segment) settle() error {
	if err := s.file.Datasync("journal sync"); err != nil {
		return fmt.Errorf("sync the end of the segment: %w: %w", ErrAtRisk, err)
	}
	return nil
}

// hollow replaces everything from offset at on by a hole. The file keeps its size.
func hollow(f disk.File, at, size int64) error {
	if err := f.Truncate(at); err != nil {
		return err
	}
	return f.Truncate(size)
}
