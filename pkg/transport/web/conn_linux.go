package web

import "golang.org/x/sys/unix"

// tcpEstablished is the kernel's TCP_ESTABLISHED: the state of a connection that neither end has closed.
const tcpEstablished = 1

// peerHasClosed reports whether the peer has closed the socket fd. It asks for the TCP state, because peeking for the
// end of the data would fail with TLS: an unread closing alert comes before that end.
func peerHasClosed(fd uintptr) bool {
	info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	return err == nil && info.State != tcpEstablished
}
