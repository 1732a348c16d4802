package cluster

import "syscall"

// childAttributes puts a child into its own process group, so that Ctrl-C reaches only the launcher, which stops
// the children in order. The child is killed when the thread that started it ends: see spawner.
func childAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
