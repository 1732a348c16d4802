package memnet

import (
	"context"
	"net"
	"time"
)

// Resolver selects how name resolution behaves for all hosts.
type Resolver uint8

// Resolver behaviors.
const (
	ResolverResponds Resolver = iota // each name resolves to itself
	ResolverFails                    // every lookup fails immediately
	ResolverHangs                    // every lookup hangs
)

// SetResolver sets the resolver's behavior.
func (n *Net) SetResolver(r Resolver) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.resolver = r
	n.resolverChanged.broadcast()
}

// Lookup resolves a host name. It is needed only by code that uses a resolver explicitly, because [Host.Dial] accepts
// names.
func (h *Host) Lookup(ctx context.Context, host string) ([]string, error) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	for {
		switch {
		case ctx.Err() != nil:
			return nil, &net.DNSError{Err: ctx.Err().Error(), Name: host, IsTimeout: true}
		case n.resolver == ResolverResponds:
			return []string{host}, nil
		case n.resolver == ResolverFails:
			return nil, &net.DNSError{Err: "server misbehaving", Name: host, IsTemporary: true}
		}
		n.await(&n.resolverChanged, time.Time{}, ctx.Done())
	}
}
