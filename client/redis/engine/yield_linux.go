package engine

import "syscall"

// yieldProcessor lets the kernel run any other thread that is waiting for this processor.
func yieldProcessor() {
	_, _, _ = syscall.Syscall(syscall.SYS_SCHED_YIELD, 0, 0, 0) // It cannot fail.
}
