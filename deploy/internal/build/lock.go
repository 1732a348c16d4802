//go:build unix

package build

import (
	"os"
	"syscall"
)

// lock blocks until it acquires an exclusive lock on file. The kernel releases the lock if the process exits without
// calling unlock.
func lock(file string) (unlock func(), err error) {
	f, err := os.OpenFile(file, os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		return nil, err
	}
	return func() { _ = f.Close() }, nil
}
