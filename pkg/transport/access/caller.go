package access

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
)

// Role is the kind of process that a certificate of the cluster belongs to.
type Role string

// The roles.
const (
	RoleMonitor Role = "monitor"
	RoleNode    Role = "node"
	RoleClient  Role = "client" // a client that has the cluster's secret
)

// Peer is the process at the other end of a connection, as its certificate describes it. The zero value stands for a
// connection without encryption, where the peer is unknown.
type Peer struct {
	Encrypted   bool
	Role        Role // empty if the peer has shown no certificate of the cluster
	Name        string
	UUID        protocol.UUID        // only for a node
	Incarnation protocol.Incarnation // only for a node
	// Key is the [KeyCredential] of a certificate that is not the cluster's, with which a user may log in. It is empty
	// if the peer has shown no such certificate.
	Key string
}

// isMember reports whether the peer is a monitor or a node.
func (p Peer) isMember() bool { return p.Role == RoleMonitor || p.Role == RoleNode }

// IsUnauthenticated reports whether the connection is encrypted, but the peer has shown no certificate of the cluster. Its
// requests may still log in as a user.
func (p Peer) IsUnauthenticated() bool { return p.Encrypted && p.Role == "" }

// origin is what a context knows of the sender of its request. It is one value, because each lookup in a context passes
// through all later values, and a small request needs a dozen. It does not change once it is in a context.
type origin struct {
	peer    Peer
	user    user
	address string        // the remote host; empty if the request does not belong to a single client
	caller  *quota.Caller // nil unless WithCaller has named one

	// These fields are for the audit log.
	remote  string // the host:port of the connection
	client  string // the host:port of the client, if a member has forwarded the request
	claimed string // the existing user for whom a wrong password was sent

	connection *activeRequest // set by [Users.WithConnection]; may be nil
}

type originKey struct{}

// noOrigin is the origin of a context that has none, such as that of a client program.
var noOrigin origin

func originOf(ctx context.Context) *origin {
	if o, ok := ctx.Value(originKey{}).(*origin); ok {
		return o
	}
	return &noOrigin
}

// withOrigin returns a context with a changed copy of the origin.
func withOrigin(ctx context.Context, change func(*origin)) context.Context {
	changed := *originOf(ctx)
	change(&changed)
	return context.WithValue(ctx, originKey{}, &changed)
}

// WithSenderOf returns a copy of ctx with the peer, user, address and connection of from.
func WithSenderOf(ctx, from context.Context) context.Context {
	return context.WithValue(ctx, originKey{}, originOf(from))
}

// WithPeer returns a context for the requests of a connection to p. Their user is root if the peer is a client with
// the secret, or if the connection is not encrypted. Otherwise they have no user yet.
func WithPeer(ctx context.Context, p Peer) context.Context {
	var u user
	if !p.Encrypted || p.Role == RoleClient {
		u.name = protocol.RootUser
	}
	return withOrigin(ctx, func(o *origin) { o.peer, o.user = p, u })
}

// PeerOf returns the peer that sent a request.
func PeerOf(ctx context.Context) Peer { return originOf(ctx).peer }

// user is the user on whose behalf a request is made. The zero value means that a member has sent the request on its
// own behalf, or that the sender has not logged in.
type user struct {
	name string
	// credential is the hash of the password or key with which the user has logged in at this process. It is nil if
	// another process has checked the login.
	credential []byte
}

func withUser(ctx context.Context, u user) context.Context {
	return withOrigin(ctx, func(o *origin) { o.user = u })
}

func userOf(ctx context.Context) user { return originOf(ctx).user }

// UserOf returns the name of a request's user. It is empty if the request has no user, and for the contexts of a
// client program.
func UserOf(ctx context.Context) string { return userOf(ctx).name }

// WithForwardedUser returns the context for a request that names its user, as members do when they forward a request.
// It returns an error if a peer other than a member names a user. Without encryption the name is ignored.
func WithForwardedUser(ctx context.Context, name string) (context.Context, error) {
	switch p := PeerOf(ctx); {
	case !p.Encrypted:
	case p.isMember():
		return withUser(ctx, user{name: name}), nil
	case name != "":
		return ctx, problem.Errorf(problem.Forbidden, "only monitors and nodes may act on behalf of a user")
	}
	return ctx, nil
}

// IsUnauthenticated reports whether the sender of a request on an encrypted connection has neither shown a certificate
// of the cluster nor logged in.
func IsUnauthenticated(ctx context.Context) bool {
	o := originOf(ctx)
	return o.peer.IsUnauthenticated() && o.user.name == ""
}

// Sender describes the sender of a request for logs and the history. It returns the user's name, or the remote address
// if there is no user or no encryption.
func Sender(r *http.Request) string {
	if name := UserOf(r.Context()); name != "" && PeerOf(r.Context()).Encrypted {
		return name
	}
	return r.RemoteAddr
}

// WithAddress returns a context with the remote address of a request, for [ClientOf]. A port is ignored. An empty
// address means that the request does not belong to a single client.
func WithAddress(ctx context.Context, address string) context.Context {
	remote := address
	if host, _, err := net.SplitHostPort(address); err == nil {
		address = host
	}
	return withOrigin(ctx, func(o *origin) { o.address, o.remote = address, cmp.Or(remote, o.remote) })
}

// ClientOf returns the key under which the stored answer of a request counts in its map. That is its user, or its
// address if the user is root or unknown. The key is empty if a member sends the request for root or for itself. The
// process that the client has reached counts such a request.
func ClientOf(ctx context.Context) string {
	o := originOf(ctx)
	if name := o.user.name; name != "" && name != protocol.RootUser {
		return "user " + name
	}
	if o.peer.isMember() {
		return ""
	}
	return o.address
}

// WithCaller returns a context for which [CallerOf] returns caller, whatever its user and its address are.
func WithCaller(ctx context.Context, caller quota.Caller) context.Context {
	return withOrigin(ctx, func(o *origin) { o.caller = &caller })
}

// CallerOf returns the owner of the account to which a request is charged.
func CallerOf(ctx context.Context) quota.Caller {
	o := originOf(ctx)
	peer, name, address := &o.peer, o.user.name, o.address
	switch {
	case o.caller != nil:
		return *o.caller
	case name == "" && peer.isMember():
		return quota.Caller{Kind: quota.Member, Name: peer.Name}
	case name == "":
		return AnonymousAt(address)
	case name != protocol.RootUser:
		return quota.Caller{Kind: quota.User, Name: name}
	case peer.isMember():
		return quota.Caller{Kind: quota.Relay, Name: peer.Name}
	}
	return quota.Caller{Kind: quota.Address, Name: address}
}

// AnonymousAt returns the caller that has not logged in, and comes from a host. All addresses of an IPv6 network with 64
// bits are one caller, because one machine can use them all.
func AnonymousAt(host string) quota.Caller {
	if ip, err := netip.ParseAddr(host); err == nil && ip.Unmap().Is6() {
		host = netip.PrefixFrom(ip, 64).Masked().String()
	}
	return quota.Caller{Kind: quota.Anonymous, Name: host}
}

// callerOfRequest is [CallerOf] for an HTTP request. Without encryption a member has no certificate, and is recognized
// by its Host and its path. That grants no rights.
func callerOfRequest(ctx context.Context, r *http.Request) quota.Caller {
	caller, path := CallerOf(ctx), r.URL.Path
	if caller.Kind != quota.Address || r.Host != MemberHost || PeerOf(ctx).Encrypted {
		return caller
	}
	if path == pathProbe || path == pathClock || (path != pathRPC && strings.HasPrefix(path, internalPrefix)) {
		caller.Kind = quota.Member
	}
	return caller
}

// IsHealthCheck reports whether a request is a check by a load balancer or a supervisor.
func IsHealthCheck(r *http.Request) bool { return isHealthCheck(r.Method, r.URL.Path) }

// IsReport reports whether a request that is not for keys asks for a description, such as the status or the metrics.
func IsReport(r *http.Request) bool {
	reads := r.Method == http.MethodGet || r.Method == http.MethodHead
	return reads && !IsHealthCheck(r) && !IsStreaming(r) && !strings.HasPrefix(r.URL.Path, internalPrefix)
}

// streamingPaths are the paths whose requests last until their client disconnects.
var streamingPaths = []permission{
	{path: "/v1/watch"},
	{path: "/v1/maps/*/watch"},
	{path: "/v1/events"},
	{path: "/v3/watch"},
	{path: "/v3/lease/keepalive"},
	{path: "/v3/lock/lock"},
	{path: "/v3/election/campaign"},
	{path: "/v3/election/observe"},
}

// CancelsOnHalfClose reports whether a request should be cancelled when the client closes its sending side. That is true
// of:
//
//   - orders and requests between members, because their sender may have given up;
//   - endless requests, which would otherwise stay for ever;
//   - requests for unknown paths.
//
// All other requests go on. Their client may still read the answer, so a write must not be cancelled.
func CancelsOnHalfClose(r *http.Request) bool {
	row := permissionOf(r.Method, r.URL.Path)
	return row == nil || row.users == admins || strings.HasPrefix(row.path, internalPrefix) || IsStreaming(r)
}

// IsStreaming reports whether a request lasts until its client disconnects. A server may end such a request at any time,
// because its client reconnects.
func IsStreaming(r *http.Request) bool {
	path := r.URL.Path
	return path == pathRPC || slices.ContainsFunc(streamingPaths, func(p permission) bool { return p.covers(path) })
}
