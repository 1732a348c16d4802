package web

import (
	"context"
	"net"
)

type connKey struct{}

// WithConn returns a context that carries conn, for [ConnFromContext]. [Clock.Guard] needs it to reject admin requests whose
// sender has closed the connection.
func WithConn(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, conn)
}

// ConnFromContext returns the request's connection, or nil.
func ConnFromContext(ctx context.Context) net.Conn {
	conn, _ := ctx.Value(connKey{}).(net.Conn)
	return conn
}

type drainKey struct{}

// WithDrain returns a context for requests that arrive on a virtual IP. drain must be canceled when this process starts
// releasing the VIP or shuts down. If drain is nil, ctx is returned unchanged.
func WithDrain(ctx, drain context.Context) context.Context {
	if drain == nil {
		return ctx
	}
	return context.WithValue(ctx, drainKey{}, drain)
}

// DrainContext returns the drain context added by [WithDrain], or nil if the connection is not to a virtual IP.
func DrainContext(ctx context.Context) context.Context {
	drain, _ := ctx.Value(drainKey{}).(context.Context)
	return drain
}
