//go:build unix

package quota

import "syscall"

// OpenFiles returns the process's open file limit. The Go runtime has already raised the soft limit to the hard limit.
func OpenFiles() int {
	limit := syscall.Rlimit{Cur: 1024} // fallback if the system call fails
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit)
	return int(min(limit.Cur, 1<<30))
}
