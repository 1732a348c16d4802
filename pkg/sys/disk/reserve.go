package disk

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
)

const (
	reserveOp = "disk reserve"
	// reservePieces is the number of parts that are written and synced separately.
	// Copy-on-write file systems free space only in the units in which it was written.
	reservePieces = 4
)

// Reserve is a file that only occupies disk space. If the disk is full and a small but
// necessary file must be written, the process shrinks the reserve, and fills it again
// later. Its methods may be called concurrently, but not from the functions that are
// passed to them. A nil Reserve has no space to give.
type Reserve struct {
	fs   FS
	name string
	full int64         // size of the complete file in bytes
	turn chan struct{} // held while the file changes, also during slow disk operations
	size atomic.Int64  // present size of the file in bytes; -1: there is none
}

// OpenReserve opens the reserve in the file name, if it exists. Fill brings it to size
// bytes.
func OpenReserve(fsys FS, name string, size int64) (*Reserve, error) {
	r := &Reserve{fs: fsys, name: name, full: size, turn: make(chan struct{}, 1)}
	r.size.Store(-1)
	info, err := fsys.Stat(reserveOp, name)
	if err == nil {
		r.size.Store(info.Size())
	}
	return r, ignoreMissing(err)
}

// Size returns how many bytes the reserve can free.
func (r *Reserve) Size() int64 {
	if r == nil {
		return 0
	}
	return max(0, r.size.Load())
}

// Do calls write. While the disk is full, it frees a part of the reserve and calls
// write again, until write succeeds or nothing is left to free. So write must be
// repeatable. It should replace files and not add to them, or the reserve can never be
// filled again.
func (r *Reserve) Do(write func() error) error { return r.spend(0, write) }

// Keep is [Reserve.Do] for a write that adds up to n bytes for good. It leaves half of
// the reserve for necessary writes.
func (r *Reserve) Keep(n int64, write func() error) error {
	if r == nil || r.size.Load()-n < r.full/2 {
		return write()
	}
	return r.spend(r.full/2, write)
}

// spend calls write, and shrinks the reserve for it, but not below least.
func (r *Reserve) spend(least int64, write func() error) error {
	err := write()
	if r == nil || !IsFull(err) {
		return err
	}
	r.turn <- struct{}{}
	defer func() { <-r.turn }()
	for IsFull(err) {
		freed, cannot := r.shrink(least)
		if cannot != nil {
			return errors.Join(err, cannot)
		}
		if !freed {
			break
		}
		err = write()
	}
	_ = r.fill() // as far as there is room; later calls add the rest
	return err
}

// shrink frees one part, unless less than least would remain. At last it removes the
// file itself: some file systems have room for data, but none for another file. The
// caller holds turn.
func (r *Reserve) shrink(least int64) (freed bool, err error) {
	size := r.size.Load()
	switch {
	case size > least:
		size = max(least, (size-1)/r.piece()*r.piece())
		err = r.resize(size)
	case size == 0 && least == 0:
		size = -1
		err = r.fs.Remove(reserveOp, r.name)
	default:
		return false, nil
	}
	switch {
	case errors.Is(err, fs.ErrNotExist): // removed by hand
		r.size.Store(-1)
		return false, nil
	case err != nil:
		return false, fmt.Errorf("free the reserve: %w", err)
	}
	r.size.Store(size)
	return true, nil
}

func (r *Reserve) piece() int64 { return r.full / reservePieces }

func (r *Reserve) resize(size int64) error {
	f, err := r.fs.OpenFile(reserveOp, r.name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	return errors.Join(f.Truncate(size), f.Close())
}

// Fill brings the reserve to its full size. It is cheap if nothing is missing. If the
// error satisfies IsFull, the disk has no room for the reserve, and so none for other
// data.
func (r *Reserve) Fill() error {
	if r == nil || r.size.Load() == r.full {
		return nil
	}
	r.turn <- struct{}{}
	defer func() { <-r.turn }()
	if err := r.fill(); err != nil {
		return fmt.Errorf("fill the reserve: %w", err)
	}
	return nil
}

// fill writes random bytes, which no file system can compress. The caller holds turn.
func (r *Reserve) fill() (err error) {
	f, err := r.fs.OpenFile(reserveOp, r.name, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if r.size.Load() < 0 {
		if err := r.fs.SyncDir(reserveOp, filepath.Dir(r.name)); err != nil {
			return err
		}
		r.size.Store(0)
	}
	piece := make([]byte, r.piece())
	_, _ = rand.Read(piece) // its error is always nil
	for size := r.size.Load(); size < r.full; size = r.size.Load() {
		n, err := f.WriteAt(piece[size%r.piece():], size)
		r.size.Store(size + int64(n))
		if err == nil {
			err = f.Datasync(reserveOp)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
