package disk

import (
	"errors"
	"os"
	"sync/atomic"
	"time"
)

// Probe writes a file from time to time. So a disk that does not answer is noticed before the process
// has to write. Its methods may be called concurrently, but Write must not run twice.
type Probe struct {
	fs    FS
	file  string
	began atomic.Pointer[time.Time] // of the present Write; nil: there is none
}

// NewProbe returns a probe that writes a file.
func NewProbe(fsys FS, file string) *Probe { return &Probe{fs: fsys, file: file} }

// Write writes data to the file and syncs it, if ready returns no error. ready may ask the disk, too.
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

// Waiting returns how long the present Write has been waiting for the disk.
func (p *Probe) Waiting() time.Duration {
	if began := p.began.Load(); began != nil {
		return time.Since(*began)
	}
	return 0
}
