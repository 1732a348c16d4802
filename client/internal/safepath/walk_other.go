//go:build !linux

package safepath

import "golang.org/x/sys/unix"

// searchOnly has no portable equivalent, so every directory on a path must be readable.
const searchOnly = unix.O_RDONLY
