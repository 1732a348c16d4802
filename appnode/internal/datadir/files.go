package datadir

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// files reads and writes the locked directory, also on a full disk. It keeps nothing of what is in
// the files, and does not change after Open, so it needs no mutex.
type files struct {
	fs      disk.FS
	dir     string
	lock    io.Closer
	locked  fs.FileInfo // of the file lock
	reserve *disk.Reserve
}

// write replaces a small file, using the reserve if the disk is full. If the directory is gone, it
// writes nothing: no start will read it, and another directory may have taken the place. That is no
// error. Otherwise a replica whose data is only in memory would end, and maybe the last copy with it.
func (d *files) write(name string, b []byte) error {
	if disk.CheckPlace(d.fs, op, filepath.Join(d.dir, lockName), d.locked) != nil {
		return nil
	}
	return d.reserve.Do(func() error { return disk.WriteFile(d.fs, op, name, b) })
}

// readIfAny reads a small file into v, which stays empty if there is none.
func (d *files) readIfAny(name string, v sealed) error {
	b, err := disk.ReadFile(d.fs, op, filepath.Join(d.dir, name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = decode(b, v)
	}
	if err != nil {
		return fmt.Errorf("read %s: %w", name, err)
	}
	return nil
}

// replace writes v in place of a small file.
func (d *files) replace(name string, v sealed) error {
	b, err := encode(v)
	if err == nil {
		err = d.write(filepath.Join(d.dir, name), b)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

// makeDir creates a directory, using the reserve if the disk is full.
func (d *files) makeDir(name string) error {
	return d.reserve.Do(func() error { return disk.MakeDir(d.fs, op, name) })
}

// removeAll removes a directory with everything in it.
func (d *files) removeAll(dir string) error {
	names, err := d.fs.ReadDir(op, dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, n := range names {
		remove := func(name string) error { return d.fs.Remove(op, name) }
		if n.IsDir() {
			remove = d.removeAll
		}
		if err := remove(filepath.Join(dir, n.Name())); err != nil {
			return err
		}
	}
	return d.fs.Remove(op, dir)
}

// MapDir returns the directory of a map's journal.
func (d *files) MapDir(g protocol.MapID) string { return d.mapPath(g, "") }

func (d *files) mapPath(g protocol.MapID, suffix string) string {
	return filepath.Join(d.dir, mapsName, fmt.Sprintf("%d%s", g, suffix))
}

// writeMark creates the file under its final name, and makes the name durable before
// writing the reason. The existence of the file is the mark.
func (d *files) writeMark(g protocol.MapID, why string) error {
	f, err := d.fs.OpenFile(op, d.mapPath(g, failedSuffix), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	err = d.fs.SyncDir(op, filepath.Join(d.dir, mapsName))
	_, werr := f.Write([]byte(why + "\n"))
	return errors.Join(err, werr, f.Sync(op), f.Close())
}

func (d *files) moveAside(g protocol.MapID) (to string, err error) {
	aside := filepath.Join(d.dir, asideName)
	if err := d.makeDir(aside); err != nil {
		return "", err
	}
	for i := 1; ; i++ {
		to = filepath.Join(aside, fmt.Sprintf("map-%d-%d", g, i))
		_, err := d.fs.Stat(op, to)
		if err == nil {
			continue
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
		if err := d.fs.Rename(op, d.MapDir(g), to); err != nil {
			return "", err
		}
		return to, errors.Join(d.fs.SyncDir(op, aside), d.fs.SyncDir(op, filepath.Join(d.dir, mapsName)))
	}
}

// Reserve returns the disk space that is kept for necessary writes on a full disk.
func (d *files) Reserve() *disk.Reserve { return d.reserve }

// CheckPlace returns an error that wraps disk.ErrGone if this is no longer the directory that was
// opened, or its identity was deleted. The next start would begin without the data.
func (d *files) CheckPlace() error {
	if err := disk.CheckPlace(d.fs, op, filepath.Join(d.dir, lockName), d.locked); err != nil {
		return err
	}
	name := filepath.Join(d.dir, identityName)
	if _, err := d.fs.Stat(op, name); errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s: %w", name, disk.ErrGone)
	}
	return nil
}

// Close releases the directory's lock.
func (d *files) Close() error { return d.lock.Close() }
