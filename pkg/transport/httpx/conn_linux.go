package httpx

import "golang.org/x/sys/unix"

// tcpEstablished is the kernel's TCP_ESTABLISHED state, in which neither side has closed the connection.
const tcpEstablished = 1

// peerHasClosed reports whether the peer has closed the socket fd. It queries the TCP state because peeking for EOF
// does not work with TLS, where an unread close_notify alert precedes it.
func peerHasClosed(fd uintptr) bool {
	info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	return err == nil && info.State != tcpEstablished
}
