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
	// reservePieces is the number of pieces that are written and synced separately.
	// Copy-on-write file systems free space only in the units in which it was written.
	reservePieces = 4
)

// Reserve is a file that only occupies disk space, so that the space can be freed when the disk is full.
//
// A process on a full disk must still make a few small writes. A node, for example, has to count its boot and to
// store a new epoch, or it could neither start nor take part in a failover. Checking the free space beforehand does
// not secure these writes, because other processes share the disk. Replacing a file needs space too, since the old
// one exists until the rename.
//
// So a necessary write runs through Do. If it fails because the disk is full, Do frees one piece of the reserve and
// repeats it, piece by piece. Afterwards Do takes back as much space as there is, before ordinary data can use it.
// Callers also call Fill before they let ordinary data grow. This works as long as necessary writes only replace
// data. A write that stays for good goes through DoPermanent, which leaves half of the reserve.
//
// The file holds random bytes, because a file system may store zeros or compressible data in less space than their
// length.
//
// All methods may be called concurrently. The first attempt of a write takes no lock, so the reserve costs nothing
// while the disk has space. On a full disk, lock is held from the first shrinking until the refill, so that a
// concurrent Fill cannot take the freed space. A write function must therefore not call the Reserve itself.
//
// A nil *Reserve is valid, and has no space to give.
type Reserve struct {
	fs       FS
	name     string
	fullSize int64         // size of the complete file in bytes
	lock     chan struct{} // held while the file changes, also during slow disk operations
	size     atomic.Int64  // present size of the file in bytes; -1 if there is no file
}

// OpenReserve returns the reserve in the file name, with a full size of size bytes. It writes nothing, and the file
// need not exist: Fill creates and completes it.
func OpenReserve(fsys FS, name string, size int64) (*Reserve, error) {
	r := &Reserve{fs: fsys, name: name, fullSize: size, lock: make(chan struct{}, 1)}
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

// Do calls write, and returns its last error. While the disk is full, it frees a piece of the reserve and calls
// write again, until nothing is left to free. So write must be repeatable. It should replace files and not add to
// them, or the reserve can never be filled again.
func (r *Reserve) Do(write func() error) error { return r.spend(0, write) }

// DoPermanent is [Reserve.Do] for a write that adds up to n bytes for good. It uses the reserve only if half of it
// remains for necessary writes.
func (r *Reserve) DoPermanent(n int64, write func() error) error {
	if r == nil || r.size.Load()-n < r.fullSize/2 {
		return write()
	}
	return r.spend(r.fullSize/2, write)
}

// spend calls write. While the disk is full, it shrinks the reserve and repeats the call, down to minSize bytes.
func (r *Reserve) spend(minSize int64, write func() error) error {
	err := write()
	if r == nil || !IsFull(err) {
		return err
	}
	r.lock <- struct{}{}
	defer func() { <-r.lock }()
	for IsFull(err) {
		freed, shrinkErr := r.shrink(minSize)
		if shrinkErr != nil {
			return errors.Join(err, shrinkErr)
		}
		if !freed {
			break
		}
		err = write()
	}
	_ = r.fill() // this fills only as far as there is space; a later Fill adds the rest
	return err
}

// shrink frees one piece, but keeps minSize bytes, and reports whether it freed anything. If minSize is 0, its last
// step removes the empty file: some file systems have space for data, but none for another file. The caller holds
// lock.
func (r *Reserve) shrink(minSize int64) (freed bool, err error) {
	size := r.size.Load()
	switch {
	case size > minSize:
		// Round down to the start of the last piece, which may be incomplete.
		size = max(minSize, (size-1)/r.pieceSize()*r.pieceSize())
		err = r.resize(size)
	case size == 0 && minSize == 0:
		size = -1
		err = r.fs.Remove(reserveOp, r.name)
	default:
		return false, nil
	}
	switch {
	case errors.Is(err, fs.ErrNotExist): // the file was removed from outside
		r.size.Store(-1)
		return false, nil
	case err != nil:
		return false, fmt.Errorf("free the reserve: %w", err)
	}
	r.size.Store(size)
	return true, nil
}

func (r *Reserve) pieceSize() int64 { return r.fullSize / reservePieces }

// resize truncates the file to size bytes.
func (r *Reserve) resize(size int64) error {
	f, err := r.fs.OpenFile(reserveOp, r.name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	return errors.Join(f.Truncate(size), f.Close())
}

// Fill brings the reserve to its full size. It is cheap if nothing is missing. If the error satisfies IsFull, the
// disk has no space for the reserve, and the caller should not add other data either.
func (r *Reserve) Fill() error {
	if r == nil || r.size.Load() == r.fullSize {
		return nil
	}
	r.lock <- struct{}{}
	defer func() { <-r.lock }()
	if err := r.fill(); err != nil {
		return fmt.Errorf("fill the reserve: %w", err)
	}
	return nil
}

// fill creates the file if needed, and appends and syncs pieces until it has its full size. The caller holds lock.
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
	piece := make([]byte, r.pieceSize())
	_, _ = rand.Read(piece) // its error is always nil
	for size := r.size.Load(); size < r.fullSize; size = r.size.Load() {
		n, err := f.WriteAt(piece[size%r.pieceSize():], size)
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
