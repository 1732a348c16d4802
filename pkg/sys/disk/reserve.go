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
	// reservePieces is the number of separately written and synced pieces. Copy-on-write file systems free space only
	// in the extents in which it was written.
	reservePieces = 4
)

// Reserve is a ballast file whose space can be freed when the disk is full.
//
// A process on a full disk must still make a few small writes. For example, a node must persist its incarnation and any
// new epoch, or it can neither start nor take part in a failover. Checking free space in advance is not enough, because
// other processes share the disk. Even replacing a file needs space, since the old one exists until the rename.
//
// Essential writes therefore run through Do. If one fails on a full disk, Do frees the reserve piece by piece and
// retries. It then reclaims as much space as it can, before ordinary data can use it. Callers also call Fill before
// letting ordinary data grow. This works as long as essential writes only replace data; a write that adds data
// permanently uses DoPermanent, which preserves half of the reserve.
//
// The freed space is not guaranteed. Another process can take it first, and on ext4 an unprivileged process gets none
// while root is using the blocks that are reserved for root.
//
// The file contains random bytes, because file systems may store zeros or compressible data in less space.
//
// Reserve is safe for concurrent use. A write's first attempt takes no lock, so the reserve costs nothing while the
// disk has space. On a full disk, lock is held from the first shrink until the refill, so that a concurrent Fill cannot
// take the freed space. A write function must therefore not call back into the Reserve.
//
// A nil *Reserve is valid and empty.
type Reserve struct {
	fs       FS
	name     string
	fullSize int64         // target file size in bytes
	lock     chan struct{} // held while the file is modified, including during slow I/O
	size     atomic.Int64  // current file size in bytes; -1 if the file does not exist
}

// OpenReserve returns a reserve of size bytes backed by the named file. It writes nothing, and the file need not exist:
// Fill creates and extends it.
func OpenReserve(fsys FS, name string, size int64) (*Reserve, error) {
	r := &Reserve{fs: fsys, name: name, fullSize: size, lock: make(chan struct{}, 1)}
	r.size.Store(-1)
	info, err := fsys.Stat(reserveOp, name)
	if err == nil {
		r.size.Store(info.Size())
	}
	return r, IgnoreMissing(err)
}

// Size returns how many bytes the reserve can free.
func (r *Reserve) Size() int64 {
	if r == nil {
		return 0
	}
	return max(0, r.size.Load())
}

// Do calls write and returns its last error. While the disk is full, it frees a piece of the reserve and retries until
// none is left, so write must be idempotent. It should replace files rather than grow them, or the reserve can never be
// refilled.
func (r *Reserve) Do(write func() error) error { return r.retryWithReserve(0, write) }

// DoPermanent is [Reserve.Do] for a write that permanently adds up to n bytes. It uses the reserve only if half remains
// for essential writes.
func (r *Reserve) DoPermanent(n int64, write func() error) error {
	if r == nil || r.size.Load()-n < r.fullSize/2 {
		return write()
	}
	return r.retryWithReserve(r.fullSize/2, write)
}

// retryWithReserve calls write. While the disk is full, it shrinks the reserve, down to minSize bytes, and retries.
func (r *Reserve) retryWithReserve(minSize int64, write func() error) error {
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
	_ = r.fill() // best effort; a later Fill adds the rest
	return err
}

// shrink frees one piece, keeping at least minSize bytes, and reports whether it freed anything. If minSize is 0, the
// final step removes the empty file, because some file systems have space for data but not for another file. The caller
// must hold lock.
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
	case errors.Is(err, fs.ErrNotExist): // the file was removed externally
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

// Fill restores the reserve to its full size. It is cheap if the reserve is already full. If the error satisfies
// IsFull, the disk has no space for the reserve and the caller should not add other data either.
func (r *Reserve) Fill() error {
	if r == nil {
		return nil
	}

	// Without the lock, the size could still include a piece that has just been freed.
	r.lock <- struct{}{}
	defer func() { <-r.lock }()
	if r.size.Load() == r.fullSize {
		return nil
	}
	if err := r.fill(); err != nil {
		return fmt.Errorf("fill the reserve: %w", err)
	}
	return nil
}

// fill creates the file if needed, then appends and syncs pieces until it reaches full size. The caller must hold lock.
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
	_, _ = rand.Read(piece) // never fails
	for size := r.size.Load(); size < r.fullSize; size = r.size.Load() {
		n, err := f.WriteAt(piece[size%r.pieceSize():], size)
		r.size.Store(size + int64(n))
		if err != nil {
			return err
		}
		if err := f.Datasync(reserveOp); err != nil {
			return err
		}
	}
	return nil
}
