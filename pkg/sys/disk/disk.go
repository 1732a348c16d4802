// Package disk abstracts the file system.
//
// [FS] and [File] are the interfaces, and [OS] is the real implementation. Calls carry an operation name, op, which the
// real file system ignores. Package memdisk uses it to let tests fail, stall or simulate power loss at one specific
// operation.
//
// Start with disk.go, which also provides the crash-safe [WriteFile] and [MakeDir]. [Reserve] sets aside space for
// essential writes on a full disk, and [Probe] detects a stalled or failed disk.
//
// The package may import only pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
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

// TempSuffix marks incomplete files, which are ignored and may be removed.
const TempSuffix = ".tmp"

// ErrLocked is returned by FS.Lock if the file is already locked.
var ErrLocked = errors.New("in use by another process")

// ErrGone indicates that an open file or one of its parent directories was deleted, renamed or replaced. Writes to the
// file still succeed, but will not be found after a restart.
var ErrGone = errors.New("deleted, renamed or replaced while in use")

// FS is a file system. Paths and errors are those of package os, so errors.Is(err, fs.ErrNotExist) works.
// Implementations are safe for concurrent use.
type FS interface {
	// OpenFile accepts the flags of [os.OpenFile], except O_APPEND.
	OpenFile(op, name string, flag int, perm fs.FileMode) (File, error)
	// Rename renames a file, replacing the target if it exists.
	Rename(op, old, name string) error
	// Remove removes a file or an empty directory.
	Remove(op, name string) error
	Mkdir(op, name string, perm fs.FileMode) error
	// ReadDir returns the entries sorted by name.
	ReadDir(op, name string) ([]fs.DirEntry, error)
	Stat(op, name string) (fs.FileInfo, error)
	// Access returns an error unless this process may read and modify a file or directory. It writes nothing.
	Access(op, name string) error
	// Available returns how many bytes an unprivileged process can add to the file system that contains name. If no
	// inode is left, the error satisfies IsFull.
	Available(op, name string) (int64, error)
	// SyncDir fsyncs a directory. Without it, a power loss can undo creations, renames and removals.
	SyncDir(op, name string) error
	// Lock creates the file if needed and locks it exclusively, without blocking. If any process, including this one,
	// holds the lock, the error wraps ErrLocked.
	Lock(op, name string) (io.Closer, error)
}

// File is an open file.
type File interface {
	io.Reader
	io.Writer
	io.ReaderAt
	io.WriterAt
	io.Closer
	// Datasync makes the contents durable, along with the metadata needed to read them. It must not be retried after a
	// failure, because the kernel may have dropped the dirty pages and would then report success.
	Datasync(op string) error
	// Sync is like Datasync but includes all metadata.
	Sync(op string) error
	Truncate(size int64) error
	Size() (int64, error)
	// Stat describes the file, for [CheckPath].
	Stat() (fs.FileInfo, error)
}

// IsFull reports whether err indicates a full file system or an exceeded disk quota.
func IsFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// IsOutOfDescriptors reports whether err indicates that the process or system is out of file descriptors.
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

// WriteFile replaces a file's contents atomically and durably: after a crash, it has either the old or the new
// contents.
func WriteFile(fsys FS, op, name string, data []byte) error {
	return Replace(fsys, op, name, func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	})
}

// Replace is like WriteFile, with the contents streamed by fill. If fill fails, the old file is untouched. If only the
// final directory fsync fails, the new file is in place but may not be durable. Calls for the same name must not be
// concurrent, because they share a temporary file.
func Replace(fsys FS, op, name string, fill func(io.Writer) error) error {
	temp := name + TempSuffix
	if err := writeTemp(fsys, op, temp, fill); err != nil {
		return errors.Join(err, IgnoreMissing(fsys.Remove(op, temp)))
	}
	if err := fsys.Rename(op, temp, name); err != nil {
		return fmt.Errorf("rename %s: %w", temp, err)
	}
	if err := fsys.SyncDir(op, filepath.Dir(name)); err != nil {
		return fmt.Errorf("sync directory of %s: %w", name, err)
	}
	return nil
}

// writeTemp creates temp, writes it with fill, and fsyncs it.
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

// IgnoreMissing returns err, or nil if it reports a missing file.
func IgnoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// MakeDir durably creates a directory and any missing parents. It succeeds if the directory exists.
func MakeDir(fsys FS, op, name string) error {
	name = filepath.Clean(name)
	info, err := fsys.Stat(op, name)
	switch {
	case err == nil && !info.IsDir():
		return fmt.Errorf("%s exists but is not a directory", name)
	case err == nil:
		// The directory's creator may have crashed before syncing the parent. If the parent cannot be opened, a node
		// cannot have created the directory.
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

// CheckPath returns an error wrapping ErrGone if name no longer refers to the file described by info. It ignores other
// I/O errors, which writes will report.
func CheckPath(fsys FS, op, name string, info fs.FileInfo) error {
	current, err := fsys.Stat(op, name)
	replaced := err == nil && !sameFile(info, current)
	missing := errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || errors.Is(err, syscall.ESTALE)
	if replaced || missing {
		return fmt.Errorf("%s: %w", name, ErrGone)
	}
	return nil
}

// sameFile is like [os.SameFile], but also supports in-memory file systems, which identify files by Sys.
func sameFile(a, b fs.FileInfo) bool {
	return os.SameFile(a, b) || (a.Sys() != nil && a.Sys() == b.Sys())
}
