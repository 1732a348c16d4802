package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// Access asks the kernel, which also considers ACLs, the immutable attribute and a read-only mount.
func (osFS) Access(_, name string) error {
	info, err := os.Stat(name)
	if err != nil {
		return err
	}

	mode := uint32(unix.R_OK | unix.W_OK)
	if info.IsDir() {
		mode |= unix.X_OK
	}
	if err := unix.Access(name, mode); err != nil {
		return &fs.PathError{Op: "access", Path: name, Err: err}
	}
	return nil
}

// Available omits the blocks that ext4 reserves for root.
func (osFS) Available(_, name string) (int64, error) {
	var info unix.Statfs_t
	if err := unix.Statfs(name, &info); err != nil {
		return 0, &fs.PathError{Op: "statfs", Path: name, Err: err}
	}

	// A total of 0 means that the file system does not count. For example, btrfs has no fixed number of inodes.
	if info.Blocks == 0 {
		return 0, errors.ErrUnsupported
	}
	if info.Files > 0 && info.Ffree == 0 {
		return 0, fmt.Errorf("no free inodes for %s: %w", name, unix.ENOSPC)
	}
	return int64(info.Bavail) * int64(info.Frsize), nil //nolint:unconvert // Frsize has 32 bits on some architectures.
}
