package memnet

import (
	"context"
	"net"
	"time"
)

// Resolver is the behaviour of the name resolver for all hosts.
type Resolver uint8

// The behaviours of a resolver.
const (
	ResolverResponds Resolver = iota // a host's name is its address
	ResolverFails                    // it answers every question with an error, at once
	ResolverSilent                   // it answers no question
)

// SetResolver sets how names are resolved from now on.
func (n *Net) SetResolver(r Resolver) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.resolver = r
	n.resolverChanged.broadcast()
}

// Lookup resolves a host's name. Only code that needs a resolver calls it: [Host.Dial]
// takes names.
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
