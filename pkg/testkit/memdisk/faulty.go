package memdisk

import (
	"errors"
	"io"
	"io/fs"
	"sync"
	"time"

	"understudy.example/pkg/sys/disk"
)

// Faulty wraps a file system and makes selected operations fail or block. It is safe for concurrent use.
//
// Operations are identified by the op argument that the code under test passes. Reads, writes and truncations have no
// such argument, so they use the op passed to OpenFile followed by " read", " write" or " truncate".
type Faulty struct {
	disk.FS

	mu       sync.Mutex // guards the maps below, which are keyed by operation
	failures map[string]*failure
	stalls   map[string]chan struct{}
	delays   map[string]time.Duration
	calls    map[string]int
}

// failure is an error injected into an operation.
type failure struct {
	countdown   int // successful calls remaining before the failure
	err         error
	permanent   bool // every call fails
	afterEffect bool // the call takes effect before failing
}

// NewFaulty wraps base, initially with no faults.
func NewFaulty(base disk.FS) *Faulty {
	return &Faulty{
		FS:       base,
		failures: map[string]*failure{},
		stalls:   map[string]chan struct{}{},
		delays:   map[string]time.Duration{},
		calls:    map[string]int{},
	}
}

// Fail makes the nth subsequent call of op fail once with err. The next call is number 1.
func (f *Faulty) Fail(op string, nth int, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failures[op] = &failure{countdown: nth - 1, err: err}
}

// FailLate is like Fail, but the call takes effect and only its result is replaced by err.
func (f *Faulty) FailLate(op string, nth int, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failures[op] = &failure{countdown: nth - 1, err: err, afterEffect: true}
}

// FailAlways makes every call of op fail with err until Heal is called.
func (f *Faulty) FailAlways(op string, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failures[op] = &failure{err: err, permanent: true}
}

// Heal clears the failure injected into op. It does not undo Stall or Slow.
func (f *Faulty) Heal(op string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.failures, op)
}

// Stall blocks every call of an operation until release is called. The test must call
// release exactly once.
func (f *Faulty) Stall(op string) (release func()) {
	gate := make(chan struct{})
	f.mu.Lock()
	defer f.mu.Unlock()
	f.stalls[op] = gate
	return func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		delete(f.stalls, op)
		close(gate)
	}
}

// Slow delays every call of an operation.
func (f *Faulty) Slow(op string, delay time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.delays[op] = delay
}

// Calls returns the number of times op was called.
func (f *Faulty) Calls(op string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.calls[op]
}

// call runs do, subject to any fault injected into op.
func (f *Faulty) call(op string, do func() error) error {
	fault := f.begin(op)
	if fault == nil {
		return do()
	}
	if fault.afterEffect {
		_ = do() // the fault replaces its result
	}
	return fault.err
}

// begin counts a call and waits out any delay or stall without holding mu. It returns the failure to inject, or nil.
func (f *Faulty) begin(op string) *failure {
	f.mu.Lock()
	f.calls[op]++
	gate, delay := f.stalls[op], f.delays[op]
	f.mu.Unlock()
	time.Sleep(delay)
	if gate != nil {
		<-gate
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	fault := f.failures[op]
	switch {
	case fault == nil || fault.permanent:
		return fault
	case fault.countdown > 0:
		fault.countdown--
		return nil
	}
	delete(f.failures, op)
	return fault
}

// OpenFile implements [disk.FS].
func (f *Faulty) OpenFile(op, name string, flag int, perm fs.FileMode) (disk.File, error) {
	var file disk.File
	err := f.call(op, func() (err error) {
		file, err = f.FS.OpenFile(op, name, flag, perm)
		return err
	})
	if err != nil {
		if file != nil {
			_ = file.Close() // do not leak the file when returning an error
		}
		return nil, asPathError("open", name, err)
	}
	return &faultyFile{File: file, fs: f, op: op, name: name}, nil
}

// Rename implements [disk.FS].
func (f *Faulty) Rename(op, old, name string) error {
	return asPathError("rename", old, f.call(op, func() error { return f.FS.Rename(op, old, name) }))
}

// Remove implements [disk.FS].
func (f *Faulty) Remove(op, name string) error {
	return asPathError("remove", name, f.call(op, func() error { return f.FS.Remove(op, name) }))
}

// Mkdir implements [disk.FS].
func (f *Faulty) Mkdir(op, name string, perm fs.FileMode) error {
	return asPathError("mkdir", name, f.call(op, func() error { return f.FS.Mkdir(op, name, perm) }))
}

// Access implements [disk.FS].
func (f *Faulty) Access(op, name string) error {
	return asPathError("access", name, f.call(op, func() error { return f.FS.Access(op, name) }))
}

// SyncDir implements [disk.FS].
func (f *Faulty) SyncDir(op, name string) error {
	return asPathError("sync", name, f.call(op, func() error { return f.FS.SyncDir(op, name) }))
}

// asPathError wraps err as package os would.
func asPathError(op, name string, err error) error {
	if _, ok := errors.AsType[*fs.PathError](err); err == nil || ok {
		return err
	}
	return pathError(op, name, err)
}

// faultyFile is an open file of a Faulty. op is the operation that opened it.
type faultyFile struct {
	disk.File
	fs       *Faulty
	op, name string
}

// transfer performs a read or write. With FailLate, the bytes are transferred even though the call returns an error.
func (f *faultyFile) transfer(what string, do func() (int, error)) (n int, err error) {
	err = f.fs.call(f.op+" "+what, func() error {
		n, err = do()
		return err
	})
	if errors.Is(err, io.EOF) {
		return n, err
	}
	return n, asPathError(what, f.name, err)
}

func (f *faultyFile) Read(p []byte) (int, error) {
	return f.transfer("read", func() (int, error) { return f.File.Read(p) })
}

func (f *faultyFile) ReadAt(p []byte, at int64) (int, error) {
	return f.transfer("read", func() (int, error) { return f.File.ReadAt(p, at) })
}

func (f *faultyFile) Write(p []byte) (int, error) {
	return f.transfer("write", func() (int, error) { return f.File.Write(p) })
}

func (f *faultyFile) WriteAt(p []byte, at int64) (int, error) {
	return f.transfer("write", func() (int, error) { return f.File.WriteAt(p, at) })
}

func (f *faultyFile) Truncate(size int64) error {
	return asPathError("truncate", f.name, f.fs.call(f.op+" truncate", func() error { return f.File.Truncate(size) }))
}

func (f *faultyFile) Datasync(op string) error {
	return asPathError("sync", f.name, f.fs.call(op, func() error { return f.File.Datasync(op) }))
}

func (f *faultyFile) Sync(op string) error {
	return asPathError("sync", f.name, f.fs.call(op, func() error { return f.File.Sync(op) }))
}
