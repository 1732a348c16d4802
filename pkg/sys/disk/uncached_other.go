//go:build !linux

package disk

import "syscall"

// Other systems read through the page cache, and have no EUCLEAN.
const (
	flagDirect  = 0
	flagNoAtime = 0
	errUnclean  = syscall.EIO
)

func evictOnBtrfs(File) error { return nil }
