//go:build !linux

package engine

// yieldProcessor does nothing, because the gain has been measured only on Linux.
func yieldProcessor() {}
