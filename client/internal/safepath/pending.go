package safepath

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/google/renameio/v2"
)

// ErrNotDurable is wrapped by the errors for a file that has its final name, but could lose it in a crash.
var ErrNotDurable = errors.New("sync the directory")

// PendingFile is a temporary file that gets its final name atomically, so that neither a crash nor a concurrent reader
// finds it incomplete. It adds what renameio lacks: syncing the directory, and creating a file exclusively.
type PendingFile struct {
	*renameio.PendingFile
	dir  *os.Root
	base string
}

// NewPendingFile creates a file with mode 0600 that is to become base in dir. The caller must call Cleanup before it
// closes dir, unless it wants to keep the temporary file.
func NewPendingFile(dir *os.Root, base string) (*PendingFile, error) {
	f, err := renameio.NewPendingFile(base, renameio.WithRoot(dir))
	if err != nil {
		return nil, err
	}
	return &PendingFile{PendingFile: f, dir: dir, base: base}, nil
}

// CopyOwner gives f the owner and group of another file.
func (f *PendingFile) CopyOwner(other fs.FileInfo) error {
	stat, ok := other.Sys().(*syscall.Stat_t)
	if !ok {
		return nil
	}
	return f.Chown(int(stat.Uid), int(stat.Gid))
}

// Replace durably gives f its final name. If that name is a link, it replaces the link and not its target.
func (f *PendingFile) Replace() error {
	if err := f.CloseAtomicallyReplace(); err != nil {
		return err
	}
	return f.syncDir()
}

// Create is like [PendingFile.Replace], but fails with [fs.ErrExist] if the name is taken. On a file system without hard
// links, it fails with another [os.LinkError], and f remains pending.
func (f *PendingFile) Create() error {
	if err := f.Sync(); err != nil {
		return err
	}
	if err := f.dir.Link(filepath.Base(f.Name()), f.base); err != nil {
		return err
	}
	if err := f.Cleanup(); err != nil {
		return err
	}
	return f.syncDir()
}

func (f *PendingFile) syncDir() error {
	if err := SyncDir(f.dir); err != nil {
		return fmt.Errorf("%w: %w", ErrNotDurable, err)
	}
	return nil
}
