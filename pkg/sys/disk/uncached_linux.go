package disk

import "syscall"

const (
	flagDirect  = syscall.O_DIRECT
	flagNoAtime = syscall.O_NOATIME // updating the access time would be a write
	errUnclean  = syscall.EUCLEAN
)
