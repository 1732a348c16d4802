//go:build !linux

package web

// isEnded always returns false. On such systems only net/http notices that the sender of an order is
// gone, a moment later.
func isEnded(uintptr) bool { return false }
