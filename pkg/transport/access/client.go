package access

import (
	"context"
	"net"

	"understudy.example/pkg/protocol"
)

type addressKey struct{}

// WithAddress adds the address that a request comes from to its context. It may have a port. An empty
// one means that the request is not of a single client: see [ClientOf].
func WithAddress(ctx context.Context, address string) context.Context {
	if host, _, err := net.SplitHostPort(address); err == nil {
		address = host
	}
	return context.WithValue(ctx, addressKey{}, address)
}

// ClientOf returns the client whose share of a process a request takes: its user, or its address if
// that is root or unknown. It is empty for requests that other processes pass on for root: their
// clients have a share there.
func ClientOf(ctx context.Context) string {
	if name := UserOf(ctx); name != "" && name != protocol.RootUser {
		return "user " + name
	}
	if PeerOf(ctx).isMember() {
		return ""
	}
	address, _ := ctx.Value(addressKey{}).(string)
	return address
}
