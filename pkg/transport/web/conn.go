package web

import (
	"context"
	"net"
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

type leavingKey struct{}

// WithLeaving marks the requests of a connection to a virtual address. leaving ends when this
// process begins to release the address, or stops. If it is nil, nothing is marked.
func WithLeaving(ctx, leaving context.Context) context.Context {
	if leaving == nil {
		return ctx
	}
	return context.WithValue(ctx, leavingKey{}, leaving)
}

// Leaving returns the context of [WithLeaving], or nil for a connection to any other address.
func Leaving(ctx context.Context) context.Context {
	leaving, _ := ctx.Value(leavingKey{}).(context.Context)
	return leaving
}
