package memdisk

import (
	"io"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"syscall"
)

// file is an open file on a Disk and implements disk.File. Exported methods acquire the disk's mutex; unexported
// methods require it to be held.
type file struct {
	disk     *Disk
	node     *node
	name     string
	offset   int64 // the offset for Read and Write
	readOnly bool
	closed   bool
}

func (f *file) checkOpen() error {
	if f.disk.off {
		return ErrPowerOff
	}
	if f.closed {
		return pathError("use", f.name, fs.ErrClosed)
	}
	return nil
}

// ReadAt implements [io.ReaderAt].
func (f *file) ReadAt(p []byte, at int64) (int, error) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	return f.readAt(p, at)
}

func (f *file) readAt(p []byte, at int64) (int, error) {
	if err := f.checkOpen(); err != nil {
		return 0, err
	}
	if at >= int64(len(f.node.data)) {
		return 0, io.EOF
	}
	for sector := range f.node.bad {
		if start := int64(sector) * sectorSize; start < at+int64(len(p)) && at < start+sectorSize {
			return 0, pathError("read", f.name, syscall.EIO)
		}
	}
	n := copy(p, f.node.data[at:])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// Read implements [io.Reader].
func (f *file) Read(p []byte) (int, error) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	n, err := f.readAt(p, f.offset)
	f.offset += int64(n)
	if n > 0 {
		err = nil
	}
	return n, err
}

// WriteAt implements [io.WriterAt].
func (f *file) WriteAt(p []byte, at int64) (int, error) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	return f.writeAt(p, at)
}

func (f *file) writeAt(p []byte, at int64) (int, error) {
	if err := f.checkWritable(); err != nil {
		return 0, err
	}
	if len(p) == 0 && !f.disk.readOnly {
		return 0, nil // As on Linux, this is a no-op that fails only on a read-only file system.
	}
	if err := f.disk.step(); err != nil {
		return 0, err
	}
	var noSpace error // set on a partial write
	if f.disk.copyOnWrite {
		if fit := f.disk.fit(len(p)); fit < len(p) {
			p, noSpace = p[:fit], pathError("write", f.name, syscall.ENOSPC)
		}
		f.disk.used += f.node.allocate(at, int64(len(p)))
	} else if err := f.grow(at + int64(len(p))); err != nil {
		return 0, err
	}
	copy(f.node.data[at:], p)
	maps.DeleteFunc(f.node.bad, func(sector int, _ bool) bool {
		start := int64(sector) * sectorSize
		return at <= start && start+sectorSize <= at+int64(len(p))
	})
	f.node.markDirty(at, at+int64(len(p)))
	return len(p), noSpace
}

// Write implements [io.Writer].
func (f *file) Write(p []byte) (int, error) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	n, err := f.writeAt(p, f.offset)
	f.offset += int64(n)
	return n, err
}

func (f *file) checkWritable() error {
	if err := f.checkOpen(); err != nil {
		return err
	}
	if f.readOnly {
		return pathError("write", f.name, syscall.EBADF)
	}
	return nil
}

// grow extends the file with zeros to at least size bytes, or fails if there is not enough free space.
func (f *file) grow(size int64) error {
	growth := size - int64(len(f.node.data))
	if growth <= 0 {
		return nil
	}
	if f.disk.capacity > 0 && f.disk.used+growth > f.disk.capacity {
		return pathError("write", f.name, syscall.ENOSPC)
	}
	f.disk.used += growth
	f.node.data = resized(f.node.data, int(size))
	return nil
}

// Truncate changes the file's size.
func (f *file) Truncate(size int64) error {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	if err := f.checkWritable(); err != nil {
		return err
	}
	return f.resize(size)
}

func (f *file) resize(size int64) error {
	if err := f.disk.step(); err != nil {
		return err
	}
	old := int64(len(f.node.data))
	if f.disk.copyOnWrite {
		f.disk.used -= f.node.truncate(size)
	} else {
		if err := f.grow(size); err != nil {
			return err
		}
		f.disk.used -= int64(len(f.node.data)) - size
		f.node.data = slices.Clip(f.node.data[:size])
	}
	f.node.markDirty(size, old)
	return nil
}

// Datasync makes the contents durable.
func (f *file) Datasync(op string) error { return f.Sync(op) }

// Sync makes the contents durable, but not the directory entry.
func (f *file) Sync(string) error {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	if err := f.checkOpen(); err != nil {
		return err
	}
	if err := f.disk.step(); err != nil {
		return err
	}
	f.node.sync()
	return nil
}

// Size returns the file's size in bytes.
func (f *file) Size() (int64, error) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	return int64(len(f.node.data)), f.checkOpen()
}

// Stat describes the file.
func (f *file) Stat() (fs.FileInfo, error) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	if err := f.checkOpen(); err != nil {
		return nil, err
	}
	return f.node.info(filepath.Base(f.name)), nil
}

// Close closes the file without syncing it.
func (f *file) Close() error {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	if f.closed {
		return pathError("close", f.name, fs.ErrClosed)
	}
	f.closed = true
	return nil
}
