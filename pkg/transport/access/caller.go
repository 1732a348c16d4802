package access

import (
	"context"
	"net"
	"net/http"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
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

// user is for whom a request is made. The zero value is for the member itself that sent it.
type user struct {
	name     string
	password []byte // the credential that was shown here; nil if another process has checked it
}

type userKey struct{}

func userOf(ctx context.Context) user {
	u, _ := ctx.Value(userKey{}).(user)
	return u
}

// UserOf returns the name of a request's user, to be passed on to the next process. It is empty
// if there is none, and in a client.
func UserOf(ctx context.Context) string { return userOf(ctx).name }

// For returns the context of a request that names its user. Members name the users whose requests
// they pass on. Nobody else may name one. Without encryption the name has no meaning.
func For(ctx context.Context, name string) (context.Context, error) {
	switch p := PeerOf(ctx); {
	case !p.Encrypted:
	case p.isMember():
		return context.WithValue(ctx, userKey{}, user{name: name}), nil
	case name != "":
		return ctx, problem.Errorf(problem.Forbidden, "only monitors and nodes may name the user of a request")
	}
	return ctx, nil
}

// IsStranger returns true for the requests of somebody who has neither a certificate nor logged in.
func IsStranger(ctx context.Context) bool { return PeerOf(ctx).IsStranger() && UserOf(ctx) == "" }

// Sender returns who sent a request, for logs and the history: the user, or the address if the
// connection is not encrypted.
func Sender(r *http.Request) string {
	if name := UserOf(r.Context()); name != "" && PeerOf(r.Context()).Encrypted {
		return name
	}
	return r.RemoteAddr
}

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

// Caller is the kind of sender of a request.
type Caller uint8

// The kinds of callers.
const (
	Outsider Caller = iota
	Client          // the Go library, the command line, or a monitor that forwards a client's request
	Member          // a monitor or a node
	Checker         // a health check
)

// CallerOf returns the kind of sender of a request.
func CallerOf(r *http.Request) Caller {
	path := r.URL.Path
	switch {
	case isOpen(r.Method, path):
		return Checker
	case r.Host != MemberHost || PeerOf(r.Context()).IsStranger():
		return Outsider
	case path == heartbeat, path == clock, path != requests && strings.HasPrefix(path, internal):
		return Member
	}
	return Client
}

// endless are the paths whose requests last until their client leaves.
var endless = []permission{
	{path: "/v1/watch"},
	{path: "/v1/maps/*/watch"},
	{path: "/v1/events"},
	{path: "/v3/watch"},
	{path: "/v3/lease/keepalive"},
	{path: "/v3/lock/lock"},
	{path: "/v3/election/campaign"},
	{path: "/v3/election/observe"},
}

// EndsWithClient returns true for requests that end when the client closes its sending side. All
// others go on, because the client may still read: a write must not be cancelled then. Orders end
// because their sender may have given up. Without that, endless requests would stay for ever.
func EndsWithClient(r *http.Request) bool {
	row := permissionOf(r.Method, r.URL.Path)
	return row == nil || row.users == admins || strings.HasPrefix(row.path, internal) || IsEndless(r)
}

// IsEndless returns true for requests that last until their client leaves. Their clients come again
// if they are ended.
func IsEndless(r *http.Request) bool {
	return r.URL.Path == requests || slices.ContainsFunc(endless, func(p permission) bool { return p.covers(r.URL.Path) })
}
