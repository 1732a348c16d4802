package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
)

// OS returns the operating system's file system.
func OS() FS { return osFS{} }

type osFS struct{}

func (osFS) OpenFile(_, name string, flag int, perm fs.FileMode) (File, error) {
	f, err := os.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return osFile{f}, nil
}

func (osFS) Rename(_, old, name string) error { return os.Rename(old, name) }

func (osFS) Remove(_, name string) error { return os.Remove(name) }

func (osFS) Mkdir(_, name string, perm fs.FileMode) error { return os.Mkdir(name, perm) }

func (osFS) ReadDir(_, name string) ([]fs.DirEntry, error) { return os.ReadDir(name) }

func (osFS) Stat(_, name string) (fs.FileInfo, error) { return os.Stat(name) }

func (osFS) SyncDir(_, name string) error {
	d, err := os.Open(name)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func (osFS) Lock(_, name string) (io.Closer, error) {
	f, err := os.OpenFile(name, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := tryLock(f); err != nil {
		return nil, errors.Join(fmt.Errorf("lock %s: %w", name, err), f.Close())
	}
	return f, nil
}

type osFile struct{ *os.File }

func (f osFile) Datasync(string) error { return datasync(f.File) }

func (f osFile) Sync(string) error { return f.File.Sync() }

func (f osFile) Size() (int64, error) {
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}
