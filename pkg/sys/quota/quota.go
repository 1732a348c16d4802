// Package quota bounds what requests take from a process, so that one client cannot exhaust it.
//
//   - A [Limit] counts things such as requests or watches, and refuses at once when there are too many. It has a
//     total, and a smaller maximum for each client. So one client cannot take all watches. The numbers are in
//     limits.go of pkg/daemon/httpapi and pkg/daemon/etcdapi.
//   - A [Budget] counts bytes of memory, and lets a request wait for them.
//   - [OpenFiles] is the bound of the operating system, from which those of connections are derived.
//
// A client is any string that the caller chooses, usually a user or an IP address. The client "" has
// no bound of its own. It stands for a caller with many clients behind it, such as another process of
// the cluster.
package quota

import "syscall"

// OpenFiles returns how many files the process may have open. The Go runtime has raised the soft limit
// to the hard one.
func OpenFiles() int {
	limit := syscall.Rlimit{Cur: 1024} // if the system call fails
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit)
	return int(min(limit.Cur, 1<<30))
}
