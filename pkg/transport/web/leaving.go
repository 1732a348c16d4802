package web

import "context"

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
