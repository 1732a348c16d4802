package disk

import (
	"errors"
	"os"
	"sync/atomic"
	"time"
)

// Probe measures how long the disk takes for a small write. An idle process calls Write regularly, and so notices a
// disk that hangs before it has real data to write. Waiting may be called at any time, but calls of Write must not
// overlap.
type Probe struct {
	fs    FS
	file  string
	began atomic.Pointer[time.Time] // when the running Write began; nil if none is running
}

// NewProbe returns a probe that writes to the given file.
func NewProbe(fsys FS, file string) *Probe { return &Probe{fs: fsys, file: file} }

// Write calls ready, then writes data to the start of the file and syncs it. If ready returns an error, Write
// returns that error and writes nothing. Time spent in ready counts for Waiting, so ready may use the disk too.
func (p *Probe) Write(data []byte, ready func() error) (err error) {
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
