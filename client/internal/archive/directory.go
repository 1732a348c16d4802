package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"

	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/sys/disk"
)

// directory is the [storage] at a local path.
type directory string

// location does not use [filepath.Join], which would change the meaning of ".." after a symbolic link.
func (d directory) location(name string) string {
	if d == "" {
		return name
	}
	return strings.TrimSuffix(string(d), "/") + "/" + name
}

// openDir opens the directory, so that an account that can write one of its parents cannot redirect an operation.
func (d directory) openDir() (*os.Root, error) { return safepath.OpenDir(cmp.Or(string(d), ".")) }

func (d directory) list(_ context.Context, fn func(name string, size int64)) error {
	dir, err := d.openDir()
	if err != nil {
		return err
	}
	defer dir.Close()

	files, err := fs.ReadDir(dir.FS(), ".")
	if err != nil {
		return err
	}

	for _, file := range files {
		switch info, err := file.Info(); {
		case errors.Is(err, fs.ErrNotExist): // deleted in the meantime
		case err != nil:
			return err
		case info.Mode().IsRegular():
			fn(file.Name(), info.Size())
		}
	}
	return nil
}

func (d directory) open(_ context.Context, name string) (io.ReadCloser, int64, error) {
	f, err := safepath.Open(d.location(name))
	if err != nil {
		return nil, 0, err
	}

	info, err := f.Stat()
	if err != nil {
		return nil, 0, errors.Join(err, f.Close())
	}
	return f, info.Size(), nil
}

func (d directory) create(_ context.Context, name string, write func(io.Writer) error) error {
	return WriteFile(d.location(name), write)
}

func (d directory) rename(_ context.Context, from, to string) error {
	dir, err := d.openDir()
	if err != nil {
		return err
	}
	defer dir.Close()

	if err := dir.Rename(from, to); err != nil {
		return err
	}
	return safepath.SyncDir(dir)
}

func (d directory) remove(_ context.Context, name string) error {
	dir, err := d.openDir()
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Remove(name)
}

func (directory) isVersioned() bool { return false }

// WriteFile replaces the named file with the output of write, leaving it untouched if write fails. The new file is
// readable only by its owner. The temporary name is random because the directory may be writable by other users.
//
// An incomplete backup is retained but never replaces an existing one; it gets the suffix ".incomplete" instead.
func WriteFile(name string, write func(io.Writer) error) error {
	parent, base := filepath.Split(name)
	dir, err := directory(parent).openDir()
	if err != nil {
		return fmt.Errorf("create the backup: %w", err)
	}
	defer dir.Close()

	existing, err := dir.Lstat(cmp.Or(base, "."))
	exists := err == nil
	if exists && !existing.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file: specify one, or use - for standard output", name)
	}

	// A [safepath.PendingFile] would need its final name in advance. It would also be hidden, so the large file that a
	// killed run leaves behind would escape both the operator and the next run.
	temp := fmt.Sprintf("%s.%d.tmp", base, rand.Uint32())
	f, err := dir.OpenFile(temp, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("create the backup %s: %w", name, err)
	}

	err = write(f)
	var incompleteErr error
	if errors.Is(err, backup.ErrIncomplete) {
		if exists && existing.Size() > 0 {
			name += ".incomplete"
		}
		incompleteErr = fmt.Errorf("%w (partial backup written to %s)", err, name)
		err = nil
	}

	if err == nil {
		err = f.Sync()
	}
	err = errors.Join(err, f.Close())
	if err == nil {
		err = dir.Rename(temp, filepath.Base(name))
	}
	if err == nil {
		return errors.Join(incompleteErr, safepath.SyncDir(dir))
	}

	if disk.IsFull(err) {
		err = fmt.Errorf("%w: free disk space or use another disk", err)
	}
	return errors.Join(fmt.Errorf("%w (%s was not changed)", err, name), dir.Remove(temp))
}
