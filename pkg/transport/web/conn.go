package web

import (
	"context"
	"net"
)

type connKey struct{}

// WithConn returns a context for the requests of conn, from which [ConnOf] returns it. [Clock.Guard] needs it to
// refuse orders whose sender has closed the connection.
func WithConn(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, conn)
}

// ConnOf returns the connection of a request, or nil.
func ConnOf(ctx context.Context) net.Conn {
	conn, _ := ctx.Value(connKey{}).(net.Conn)
	return conn
}

type drainKey struct{}

// WithDrain returns a context for the requests of a connection to a virtual address. drain ends when this process
// begins to release the address, or stops. If drain is nil, ctx is returned unchanged.
func WithDrain(ctx, drain context.Context) context.Context {
	if drain == nil {
		return ctx
	}
	return context.WithValue(ctx, drainKey{}, drain)
}

// DrainContext returns the drain context that [WithDrain] has added. It returns nil for a connection to any other
// address.
func DrainContext(ctx context.Context) context.Context {
	drain, _ := ctx.Value(drainKey{}).(context.Context)
	return drain
}
