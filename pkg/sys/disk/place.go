package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"
)

// ErrGone means that an open file has lost its name: it was deleted, renamed or replaced, or so
// was a directory above it. Writes to it still succeed, but nothing of them can be found again.
var ErrGone = errors.New("it was deleted, renamed or replaced while this process used it")

// CheckPlace returns an error that wraps ErrGone if name no longer names the file that info
// describes. Other faults of the disk are no reason: writes show them.
func CheckPlace(fsys FS, op, name string, info fs.FileInfo) error {
	now, err := fsys.Stat(op, name)
	switch {
	case err == nil && !same(info, now):
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, syscall.ESTALE):
	default:
		return nil
	}
	return fmt.Errorf("%s: %w", name, ErrGone)
}

// same is [os.SameFile], and for file systems in memory.
func same(a, b fs.FileInfo) bool {
	return os.SameFile(a, b) || a.Sys() != nil && a.Sys() == b.Sys()
}
