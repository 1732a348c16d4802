package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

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

func (d directory) list(_ context.Context, fn func(name string, size int64)) error {
	files, err := os.ReadDir(string(d))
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
	f, err := os.Open(d.location(name))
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
	if err := os.Rename(d.location(from), d.location(to)); err != nil {
		return err
	}
	return disk.OS().SyncDir("sync the backup", string(d))
}

func (d directory) remove(_ context.Context, name string) error { return os.Remove(d.location(name)) }

// WriteFile replaces the named file with the output of write, leaving it untouched if write fails. The new file is
// readable only by its owner. The temporary name is random because the directory may be writable by other users.
//
// An incomplete backup is retained but never replaces an existing one; it gets the suffix ".incomplete" instead.
func WriteFile(name string, write func(io.Writer) error) error {
	existing, err := os.Lstat(name)
	exists := err == nil
	if exists && !existing.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file: specify one, or use - for standard output", name)
	}

	f, err := os.CreateTemp(filepath.Dir(name), filepath.Base(name)+".*.tmp")
	if err != nil {
		return fmt.Errorf("create the backup: %w", err)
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
		err = os.Rename(f.Name(), name)
	}
	if err == nil {
		return errors.Join(incompleteErr, disk.OS().SyncDir("sync the backup", filepath.Dir(name)))
	}

	if disk.IsFull(err) {
		err = fmt.Errorf("%w: free disk space or use another disk", err)
	}
	return errors.Join(fmt.Errorf("%w (%s was not changed)", err, name), os.Remove(f.Name()))
}
