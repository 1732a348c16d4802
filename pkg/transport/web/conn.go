package web

import (
	"context"
	"net"
	"syscall"
)

type connKey struct{}

// WithConn adds the connection to the context of its requests. [Clock.Guard] needs it to refuse
// orders whose sender has closed the connection.
func WithConn(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, conn)
}

// ConnOf returns the connection of a request, or nil.
func ConnOf(ctx context.Context) net.Conn {
	conn, _ := ctx.Value(connKey{}).(net.Conn)
	return conn
}

// hasEnded returns true if the sender of a request has closed its connection. net/http cancels
// the context then too, but only after another goroutine has run. For connections other than
// sockets the result is false.
func hasEnded(ctx context.Context) bool {
	conn, ok := ConnOf(ctx).(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := conn.SyscallConn()
	if err != nil {
		return true
	}
	ended := false
	// Not raw.Read: it would wait for the pending read of net/http.
	err = raw.Control(func(fd uintptr) { ended = isEnded(fd) })
	return ended || err != nil
}
