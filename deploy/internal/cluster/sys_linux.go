package cluster

import "syscall"

// childAttributes puts a child in its own process group, so that Ctrl-C reaches only the launcher, which stops the
// children in order. The child is killed when its parent thread exits; see spawner.
func childAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
