//go:build !linux

package httpx

// peerHasClosed always returns false. On systems other than Linux, only net/http detects that an admin request's sender
// has disconnected, slightly later.
func peerHasClosed(uintptr) bool { return false }
