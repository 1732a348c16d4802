//go:build !linux

package web

// peerHasClosed always returns false. On systems other than Linux, only net/http notices that the sender of an order
// is gone, a moment later.
func peerHasClosed(uintptr) bool { return false }
