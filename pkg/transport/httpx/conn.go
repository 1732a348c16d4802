package httpx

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

type lifetimeKey struct{}

// WithLifetime records in the context of a connection's requests another one, which is done once the connection is closed.
func WithLifetime(ctx, lifetime context.Context) context.Context {
	return context.WithValue(ctx, lifetimeKey{}, lifetime)
}

// LifetimeFromContext returns the context from [WithLifetime], which also identifies the connection, or nil.
func LifetimeFromContext(ctx context.Context) context.Context {
	lifetime, _ := ctx.Value(lifetimeKey{}).(context.Context)
	return lifetime
}
