package disk

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"syscall"
	"time"
	"unsafe"

	"understudy.example/pkg/sys/wake"
)

const (
	// scrubBytesPerSecond limits an uncached reader, so that it leaves most of a slow disk's bandwidth to writes.
	scrubBytesPerSecond = 8 << 20
	// uncachedReadBytes is the size of one read from the device.
	uncachedReadBytes = 128 << 10
	// directAlignment is the alignment that direct I/O requires of buffers, offsets and lengths.
	directAlignment = 4 << 10
)

// IsCorrupt reports whether err means that stored data is unreadable: a bad sector, or a checksum or structure that
// the file system found invalid. Permission and resource errors say nothing about the data, and do not count.
func IsCorrupt(err error) bool {
	return errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EBADMSG) || errors.Is(err, errUnclean)
}

// OpenUncached opens a file for scrubbing. The reader is rate limited, and fails once ctx is done. It bypasses the
// page cache, which could hide corruption on the device, unless the file system does not support direct I/O.
func OpenUncached(ctx context.Context, fsys FS, op, name string) (io.ReadCloser, error) {
	f, err := fsys.OpenFile(op, name, os.O_RDONLY|flagDirect|flagNoAtime, 0)
	if errors.Is(err, fs.ErrPermission) { // Only the owner may suppress the access time.
		f, err = fsys.OpenFile(op, name, os.O_RDONLY|flagDirect, 0)
	}
	if errors.Is(err, syscall.EINVAL) {
		f, err = fsys.OpenFile(op, name, os.O_RDONLY, 0)
	}
	if err != nil {
		return nil, err
	}
	size, err := f.Size()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	if err := evictOnBtrfs(f); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	buf := make([]byte, uncachedReadBytes+directAlignment)
	skip := -uintptr(unsafe.Pointer(&buf[0])) % directAlignment
	return &uncachedReader{ctx: ctx, file: f, remaining: size, buf: buf[skip:][:uncachedReadBytes]}, nil
}

// uncachedReader serves reads of any size from an aligned buffer.
type uncachedReader struct {
	ctx       context.Context
	file      File
	remaining int64 // bytes not yet read from the file; a further read at its unaligned end could fail
	buf       []byte
	unread    []byte // a part of buf
}

func (u *uncachedReader) Read(p []byte) (int, error) {
	if len(u.unread) == 0 {
		if u.remaining <= 0 {
			return 0, io.EOF
		}
		n, err := u.file.Read(u.buf)
		if err != nil {
			return 0, err
		}
		if err := wake.Sleep(u.ctx, time.Duration(n)*time.Second/scrubBytesPerSecond); err != nil {
			return 0, err
		}
		u.unread, u.remaining = u.buf[:n], u.remaining-int64(n)
	}
	n := copy(p, u.unread)
	u.unread = u.unread[n:]
	return n, nil
}

func (u *uncachedReader) Close() error { return u.file.Close() }
