package redis

import (
	"errors"
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// socket is a client's connection, with operations that do not block.
type socket struct {
	net.Conn
	raw syscall.RawConn // nil if the connection has no file descriptor
}

func newSocket(conn net.Conn) socket {
	s := socket{Conn: conn}
	if withDescriptor, ok := conn.(syscall.Conn); ok {
		s.raw, _ = withDescriptor.SyscallConn() // Everything also works without it.
	}
	return s
}

// isReadable reports whether a read is certain to return immediately, with data or an error.
func (s socket) isReadable() (readable bool) {
	if s.raw == nil {
		return false
	}

	closedErr := s.raw.Control(func(fd uintptr) {
		for {
			ready, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
			if !errors.Is(err, unix.EINTR) {
				readable = ready > 0
				return
			}
		}
	})
	return readable || closedErr != nil
}

// tryWrite writes as much of p as the kernel accepts immediately. It leaves errors for the next Write to find.
func (s socket) tryWrite(p []byte) (n int) {
	if s.raw != nil {
		_ = s.raw.Control(func(fd uintptr) { n, _ = unix.Write(int(fd), p) })
	}
	return max(n, 0)
}
