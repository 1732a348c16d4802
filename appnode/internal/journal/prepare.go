package journal

import (
	"errors"
	"path/filepath"
	"sync"
	"time"

	"understudy.example/pkg/sys/disk"
)

// fullPause is how long to wait after a full disk before the next attempt. Each attempt
// fills the disk completely for a moment, which disturbs other processes.
const fullPause = time.Second

// preparer creates the next segment before it is needed, so that no write waits for a new file. Only
// the holder of the journal's turn uses it.
type preparer struct {
	o       *Options
	stop    <-chan struct{} // ends a preparation early
	running sync.WaitGroup
	next    *preparation
}

// preparation is the creation of the next segment in the background. Its fields, except
// done, may be read after done is closed.
type preparation struct {
	done    chan struct{}
	segment *segment
	err     error
	ended   time.Time
}

// firstSize returns the size of the first segment.
func (o *Options) firstSize() int64 { return min(firstSegmentBytes, o.SegmentBytes) }

// prepare begins to create the segment after last, with room for at least n bytes of
// records.
func (r *preparer) prepare(last *segment, n int64) {
	p := &preparation{done: make(chan struct{})}
	r.next = p
	size := max(min(4*last.size, r.o.SegmentBytes), segmentHeaderSize+MarkSize+n)
	index := last.header.index + 1
	r.running.Go(func() {
		defer close(p.done)
		// First restore the reserve for necessary writes. It is more important than
		// room for more records of clients.
		if p.err = r.o.Reserve.Fill(); p.err == nil {
			p.segment, p.err = r.o.makeSegment("journal prepare", last.header.generation, index, size, r.stop)
		}
		p.ended = time.Now()
	})
}

// needNext waits until the next segment exists and has room for a batch of n bytes. If
// its creation in the background failed, it is tried again, and only the new result
// counts.
func (r *preparer) needNext(last *segment, n int64) error {
	if r.next != nil {
		<-r.next.done
		switch p := r.next; {
		case p.err == nil && p.segment.size-segmentHeaderSize-MarkSize >= n:
			return nil
		case disk.IsFull(p.err) && time.Since(p.ended) < fullPause:
			return p.err
		}
		if err := r.dropNext(); err != nil {
			return err
		}
	}
	r.prepare(last, n)
	<-r.next.done
	return r.next.err
}

// needSmall creates a small segment for epoch-start records if a full disk has no room
// for a normal one.
func (r *preparer) needSmall(last *segment) error {
	if err := r.dropNext(); err != nil {
		return err
	}
	s, err := r.o.makeSmall("journal prepare", last.header.generation, last.header.index+1)
	if err != nil {
		return err
	}
	r.next = ready(s)
	return nil
}

// dropNext stops the creation of the next segment and removes its file.
func (r *preparer) dropNext() error {
	p := r.next
	if p == nil {
		return nil
	}
	<-p.done
	r.next = nil
	if p.segment == nil {
		return nil
	}
	h := p.segment.header
	return errors.Join(p.close(), r.o.FS.Remove("journal prepare", filepath.Join(r.o.Dir, segmentName(h.generation, h.index))))
}

// close waits for the preparation, and closes its file.
func (r *preparer) close() error {
	r.running.Wait()
	p := r.next
	r.next = nil
	return p.close()
}

func (p *preparation) close() error {
	if p == nil || p.segment == nil {
		return nil
	}
	return p.segment.file.Close()
}
