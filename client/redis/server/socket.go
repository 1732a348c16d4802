package server

import (
	"errors"
	"net"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"
)

// socket is a client's connection, with operations that do not block.
type socket struct {
	net.Conn
	raw     syscall.RawConn // nil if the connection has no file descriptor
	direct  *directWriter
	traffic *traffic
	address string // of the client
}

func newSocket(conn net.Conn, clientID int64, t *traffic) socket {
	s := socket{Conn: conn, direct: newDirectWriter(), traffic: t}
	if s.isUnix() { // Its clients have no addresses, but a developer must be able to tell them apart.
		s.address = conn.LocalAddr().String() + ":" + strconv.FormatInt(clientID, 10)
	} else {
		s.address = conn.RemoteAddr().String()
	}

	if withDescriptor, ok := conn.(syscall.Conn); ok {
		s.raw, _ = withDescriptor.SyscallConn() // Everything also works without it.
	}
	return s
}

func (s socket) isUnix() bool { return s.LocalAddr().Network() == "unix" }

// localAddress returns the proxy's address. As in Redis, that of a Unix socket is its path with port 0.
func (s socket) localAddress() string {
	if s.isUnix() {
		return s.LocalAddr().String() + ":0"
	}
	return s.LocalAddr().String()
}

func (s socket) Read(p []byte) (int, error) {
	n, err := s.Conn.Read(p)
	s.traffic.inputBytes.Add(int64(n))
	return n, err
}

func (s socket) Write(p []byte) (int, error) {
	n, err := s.Conn.Write(p)
	s.traffic.outputBytes.Add(int64(n))
	return n, err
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

// closeWrite half-closes the connection, if that is possible.
func (s socket) closeWrite() {
	if s.raw != nil {
		_ = s.raw.Control(func(fd uintptr) { _ = unix.Shutdown(int(fd), unix.SHUT_WR) })
	}
}

// tryWrite writes as much of p as the kernel accepts immediately. It leaves errors for the next Write to find. Calls
// must not overlap.
func (s socket) tryWrite(p []byte) (n int) {
	if s.raw != nil {
		n = max(0, s.direct.write(s.raw, p))
	}
	s.traffic.outputBytes.Add(int64(n))
	return n
}

// directWriter writes to a file descriptor. A new closure for each reply would need two allocations.
type directWriter struct {
	data    []byte
	written int
	control func(fd uintptr)
}

func newDirectWriter() *directWriter {
	w := new(directWriter)
	w.control = func(fd uintptr) { w.written, _ = unix.Write(int(fd), w.data) }
	return w
}

func (w *directWriter) write(raw syscall.RawConn, data []byte) int {
	w.data, w.written = data, 0
	_ = raw.Control(w.control)
	w.data = nil
	return w.written
}
