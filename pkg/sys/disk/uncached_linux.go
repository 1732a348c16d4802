package disk

import (
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	flagDirect  = syscall.O_DIRECT
	flagNoAtime = syscall.O_NOATIME // updating the access time would be a write
	errUnclean  = syscall.EUCLEAN
)

// evictOnBtrfs drops the cached pages of a file on btrfs, which accepts O_DIRECT but may still serve the reads from
// the page cache. Other file systems keep their pages, because an append to an evicted page must read it first.
func evictOnBtrfs(f File) error {
	file, ok := f.(osFile)
	if !ok {
		return nil
	}
	var info unix.Statfs_t
	if err := unix.Fstatfs(int(file.Fd()), &info); err != nil || uint32(info.Type) != unix.BTRFS_SUPER_MAGIC {
		return err
	}
	return unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED)
}
