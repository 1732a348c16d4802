// Package disk is the interface between a process and its files.
//
// [FS] and [File] are the file system, and [OS] is the real one. Calls carry an operation name, op, which the real
// file system ignores. With those of package memdisk, a test can make exactly one operation fail or wait, or cut
// the power at it.
//
// Read disk.go first. It also has [WriteFile] and [MakeDir], whose results survive a power cut. [Reserve] keeps
// space for necessary writes on a full disk, and [Probe] notices a disk that hangs or has failed.
package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// TempSuffix is the suffix of unfinished files. They are ignored and may be removed.
const TempSuffix = ".tmp"

// ErrLocked means that FS.Lock found the file locked already.
var ErrLocked = errors.New("in use by another process")

// ErrGone means that an open file, or a directory above it, was deleted, renamed or replaced. Writes to the file
// still succeed, but the next start will not find them.
var ErrGone = errors.New("deleted, renamed or replaced while in use")

// FS is a file system. Names are paths as in package os. Errors are those of package
// os, so errors.Is with fs.ErrNotExist works. All methods may be called concurrently.
type FS interface {
	// OpenFile takes the flags of [os.OpenFile]; O_APPEND is not supported.
	OpenFile(op, name string, flag int, perm fs.FileMode) (File, error)
	// Rename replaces an existing file of the new name.
	Rename(op, old, name string) error
	// Remove removes a file or an empty directory.
	Remove(op, name string) error
	Mkdir(op, name string, perm fs.FileMode) error
	// ReadDir returns the entries sorted by name.
	ReadDir(op, name string) ([]fs.DirEntry, error)
	Stat(op, name string) (fs.FileInfo, error)
	// SyncDir makes the names in a directory durable. Without it, a power cut can undo
	// creations, renames and removals.
	SyncDir(op, name string) error
	// Lock creates a file if needed and takes an exclusive lock on it, without waiting.
	// If the lock is held, by this process or another, the error wraps ErrLocked.
	Lock(op, name string) (io.Closer, error)
}

// File is an open file.
type File interface {
	io.Reader
	io.Writer
	io.ReaderAt
	io.WriterAt
	io.Closer
	// Datasync makes the contents durable, with the metadata that is needed to read
	// them. If it fails, it must not be repeated: the kernel may have dropped the data
	// and would then report success.
	Datasync(op string) error
	// Sync is Datasync for the contents and all metadata.
	Sync(op string) error
	Truncate(size int64) error
	Size() (int64, error)
	// Stat describes the file, for [CheckPath].
	Stat() (fs.FileInfo, error)
}

// IsFull reports whether err means that the file system or a quota is full.
func IsFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// IsOutOfDescriptors reports whether err means that the process or the system cannot open another file.
func IsOutOfDescriptors(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

// ReadFile returns the contents of a file.
func ReadFile(fsys FS, op, name string) (data []byte, err error) {
	f, err := fsys.OpenFile(op, name, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return nil, err
	}
	data = make([]byte, size)
	if _, err := io.ReadFull(f, data); err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return data, nil
}

// WriteFile replaces the contents of a file durably and atomically: after a crash the
// file has either the old contents or the new.
func WriteFile(fsys FS, op, name string, data []byte) error {
	return Replace(fsys, op, name, func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	})
}

// Replace is WriteFile for contents that fill writes in parts. If fill fails, the old file stays. If only the last
// step fails, the sync of the directory, the new file is in place but may not be durable. Calls for one name must
// not be concurrent, because they share a temporary file.
func Replace(fsys FS, op, name string, fill func(io.Writer) error) error {
	temp := name + TempSuffix
	if err := writeTemp(fsys, op, temp, fill); err != nil {
		return errors.Join(err, ignoreMissing(fsys.Remove(op, temp)))
	}
	if err := fsys.Rename(op, temp, name); err != nil {
		return fmt.Errorf("rename %s: %w", temp, err)
	}
	if err := fsys.SyncDir(op, filepath.Dir(name)); err != nil {
		return fmt.Errorf("sync directory of %s: %w", name, err)
	}
	return nil
}

// writeTemp creates the file temp with the contents that fill writes, and syncs it.
func writeTemp(fsys FS, op, temp string, fill func(io.Writer) error) (err error) {
	f, err := fsys.OpenFile(op, temp, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return fmt.Errorf("create %s: %w", temp, err)
	}
	defer func() {
		if cerr := f.Close(); err == nil && cerr != nil {
			err = fmt.Errorf("close %s: %w", temp, cerr)
		}
	}()
	if err := fill(f); err != nil {
		return fmt.Errorf("write %s: %w", temp, err)
	}
	if err := f.Sync(op); err != nil {
		return fmt.Errorf("sync %s: %w", temp, err)
	}
	return nil
}

func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// MakeDir creates a directory and its missing parents durably. It succeeds if the
// directory exists.
func MakeDir(fsys FS, op, name string) error {
	name = filepath.Clean(name)
	info, err := fsys.Stat(op, name)
	switch {
	case err == nil && !info.IsDir():
		return fmt.Errorf("%s exists but is not a directory", name)
	case err == nil:
		// The process that created an existing directory may have crashed before its
		// name was durable. If the parent cannot be opened, a node cannot have created
		// the directory.
		if err := fsys.SyncDir(op, filepath.Dir(name)); err != nil && !errors.Is(err, fs.ErrPermission) {
			return fmt.Errorf("sync directory of %s: %w", name, err)
		}
		return nil
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	if err := MakeDir(fsys, op, filepath.Dir(name)); err != nil {
		return err
	}
	if err := fsys.Mkdir(op, name, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if err := fsys.SyncDir(op, filepath.Dir(name)); err != nil {
		return fmt.Errorf("sync directory of %s: %w", name, err)
	}
	return nil
}

// CheckPath returns an error that wraps ErrGone if the path name no longer leads to the file that info describes.
// It returns nil for other faults of the disk, because writes report those.
func CheckPath(fsys FS, op, name string, info fs.FileInfo) error {
	current, err := fsys.Stat(op, name)
	replaced := err == nil && !sameFile(info, current)
	missing := errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || errors.Is(err, syscall.ESTALE)
	if replaced || missing {
		return fmt.Errorf("%s: %w", name, ErrGone)
	}
	return nil
}

// sameFile is like [os.SameFile], but also works for file systems in memory, which identify a file by Sys.
func sameFile(a, b fs.FileInfo) bool {
	return os.SameFile(a, b) || (a.Sys() != nil && a.Sys() == b.Sys())
}
