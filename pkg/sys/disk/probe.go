package disk

import (
	"errors"
	"os"
	"sync/atomic"
	"time"
)

// Probe tests the disk with a small write. An idle process calls Write regularly, and so notices a disk that hangs or
// has failed before it has real data to write. Waiting and Failure may be called at any time, but calls of Write must
// not overlap.
type Probe struct {
	fs      FS
	file    string
	began   atomic.Pointer[time.Time] // when the running Write began; nil if none is running
	failure atomic.Pointer[error]     // the result of Failure
}

// NewProbe returns a probe that writes to the given file.
func NewProbe(fsys FS, file string) *Probe { return &Probe{fs: fsys, file: file} }

// Write calls ready, then writes data to the start of the file and syncs it. If ready returns an error, Write
// returns that error and writes nothing. Time spent in ready counts for Waiting, so ready may use the disk too.
func (p *Probe) Write(data []byte, ready func() error) error {
	err := p.write(data, ready)
	if !IsFull(err) && !IsOutOfDescriptors(err) && !errors.Is(err, ErrGone) {
		p.failure.Store(&err)
	}
	return err
}

func (p *Probe) write(data []byte, ready func() error) (err error) {
	const op = "disk probe"
	began := time.Now()
	p.began.Store(&began)
	defer p.began.Store(nil)
	if err := ready(); err != nil {
		return err
	}
	f, err := p.fs.OpenFile(op, p.file, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if _, err := f.WriteAt(data, 0); err != nil {
		return err
	}
	return f.Datasync(op)
}

// Waiting returns how long the running Write has been waiting for the disk, or 0 if none is running.
func (p *Probe) Waiting() time.Duration {
	if began := p.began.Load(); began != nil {
		return time.Since(*began)
	}
	return 0
}

// Failure returns why the disk counts as failed, or nil. A Write that fails sets it, and one that succeeds clears it.
// A lack of space or of file descriptors, and [ErrGone], say nothing about the disk's health, and do neither.
func (p *Probe) Failure() error {
	if err := p.failure.Load(); err != nil {
		return *err
	}
	return nil
}
