//go:build unix && !linux

package cluster

import "syscall"

// childAttributes puts a child into its own process group, so that Ctrl-C reaches only the launcher, which stops
// the children in order.
func childAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true}
}
