//go:build !linux

package engine

// yieldProcessor does nothing, because Go can make that system call only on Linux.
func yieldProcessor() {}
