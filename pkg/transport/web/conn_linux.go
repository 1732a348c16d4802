package web

import "golang.org/x/sys/unix"

// established is the state of a connection that neither end has closed, TCP_ESTABLISHED of the
// kernel.
const established = 1

// isEnded returns true if the peer has closed the connection. Unread data does not matter: an
// encrypted connection ends with a last message.
func isEnded(fd uintptr) bool {
	info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	return err == nil && info.State != established
}
