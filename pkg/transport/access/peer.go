package access

import (
	"context"

	"understudy.example/pkg/protocol"
)

// Role is what a process may be in a cluster, by its certificate.
type Role string

// The roles.
const (
	RoleMonitor Role = "monitor"
	RoleNode    Role = "node"
	RoleClient  Role = "client" // somebody who has the cluster's secret
)

// Peer is the process at the other end of a connection, by its certificate. The zero value is
// anybody, on a connection without encryption.
type Peer struct {
	Encrypted bool
	Role      Role // empty for a stranger
	Name      string
	UUID      protocol.UUID // of a node
	Boot      protocol.Boot // of a node
	// Key is the [KeyCredential] of a stranger's certificate; empty: it has shown none.
	Key string
}

// isMember returns true for a monitor or a node.
func (p Peer) isMember() bool { return p.Role == RoleMonitor || p.Role == RoleNode }

// IsStranger returns true for a peer that has no certificate of the cluster.
func (p Peer) IsStranger() bool { return p.Encrypted && p.Role == "" }

type peerKey struct{}

// WithPeer adds the peer of a connection to the context of its requests. Those with the secret are
// the user root, and so is everybody on a connection without encryption.
func WithPeer(ctx context.Context, p Peer) context.Context {
	var u user
	if !p.Encrypted || p.Role == RoleClient {
		u.name = protocol.RootUser
	}
	return context.WithValue(context.WithValue(ctx, peerKey{}, p), userKey{}, u)
}

// PeerOf returns the peer that sent a request.
func PeerOf(ctx context.Context) Peer {
	p, _ := ctx.Value(peerKey{}).(Peer)
	return p
}

// IsStranger returns true for the requests of somebody who has neither a certificate nor logged in.
func IsStranger(ctx context.Context) bool { return PeerOf(ctx).IsStranger() && UserOf(ctx) == "" }
