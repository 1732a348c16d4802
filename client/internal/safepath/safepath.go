// Package safepath opens files whose path may pass through a directory that another account can write.
//
// That account could replace any entry with a link, and so make root read or overwrite a file of its choice. Checking a
// path before opening it leaves time for such a swap, and O_NOFOLLOW guards only the last element. This package therefore
// opens one element at a time, relative to the descriptor of its parent. In a shared directory, it rejects symbolic
// links, hard links to other accounts' files, pipes and devices. Elsewhere they are the operator's own, and work as usual.
//
// For root, a directory is shared if it has another owner, or if its group or everyone can write it. For other users,
// whose directories are often writable by a group of their own, it is shared only if everyone can write it.
//
// The package imports no other package of this project.
package safepath

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"

	"golang.org/x/sys/unix"
)

// ErrUnsafe is wrapped by the errors for paths that another account could have redirected.
var ErrUnsafe = errors.New("in a directory that another account can write")

// MaxReadBytes is the size of the largest file that [ReadAll] accepts.
const MaxReadBytes = 4 << 20

// ownDescriptor matches the names of this process's open files, which are links that only the kernel can follow.
var ownDescriptor = regexp.MustCompile(`^(/dev/stdin|(/dev|/proc/self)/fd/\d+)$`)

// Open opens a file for reading.
func Open(name string) (*os.File, error) { return OpenFile(name, os.O_RDONLY, 0) }

// OpenFile is like [os.OpenFile]. The caller must not use O_TRUNC, which would take effect before the checks.
func OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	if ownDescriptor.MatchString(name) {
		return os.OpenFile(name, flag, perm)
	}

	w, err := walk(name)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	defer w.close()

	fd, err := w.open(flag, perm)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	return os.NewFile(uintptr(fd), name), nil
}

// OpenDir opens a directory. Operations on the result stay inside it, even if it or its parents are replaced.
func OpenDir(name string) (*os.Root, error) {
	checked, err := OpenFile(name, os.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return nil, err
	}
	defer checked.Close()

	// A Root cannot be made from a descriptor, so open the name again and compare. The slash rules out a pipe.
	dir, err := os.OpenRoot(name + "/")
	if err != nil {
		return nil, err
	}
	want, wantErr := checked.Stat()
	got, gotErr := dir.Stat(".")
	if err := errors.Join(wantErr, gotErr); err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	if !os.SameFile(want, got) {
		return nil, errors.Join(unsafeEntry(name, "was just replaced"), dir.Close())
	}
	return dir, nil
}

// OpenParent opens the directory of a file, which need not exist, and returns the file's name in it. If the file is a
// link that [Open] would follow, the results describe its target.
func OpenParent(name string) (dir *os.Root, base string, err error) {
	w, err := walk(name)
	if err != nil {
		return nil, "", &fs.PathError{Op: "open", Path: name, Err: err}
	}
	defer w.close()

	dir, err = OpenDir(w.dirName)
	return dir, w.base, err
}

// ReadFile returns the contents of a file of up to [MaxReadBytes].
func ReadFile(name string) ([]byte, error) {
	f, err := Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return ReadAll(f)
}

// ReadAll reads the rest of f. It fails beyond [MaxReadBytes], because a huge sparse file costs its author nothing.
func ReadAll(f *os.File) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(f, MaxReadBytes+1))
	if len(data) > MaxReadBytes {
		return nil, fmt.Errorf("%s is larger than %d MiB: check that it is the right file", f.Name(), MaxReadBytes>>20)
	}
	return data, err
}

// SyncDir makes the changes to the entries of dir durable.
func SyncDir(dir *os.Root) error {
	f, err := dir.Open(".")
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
