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

// Role is the kind of process a cluster certificate identifies.
type Role string

// The roles.
const (
	RoleMonitor Role = "monitor"
	RoleNode    Role = "node"
	RoleClient  Role = "client" // a client holding the cluster secret
)

// Peer is the remote end of a connection, as identified by its certificate. The zero value denotes a plaintext
// connection with an unknown peer.
type Peer struct {
	Encrypted bool
	// MustLogIn is set for a plaintext connection that is not trusted, such as a TCP connection to a local proxy.
	MustLogIn   bool
	Role        Role // empty if the peer presented no cluster certificate
	Name        string
	UUID        protocol.UUID        // nodes only
	Incarnation protocol.Incarnation // nodes only
	// Key is the [KeyCredential] of a client certificate not issued by the cluster, which a user may log in with. It is
	// empty if the peer presented none.
	Key string
}

// isMember reports whether the peer is a monitor or a node.
func (p Peer) isMember() bool { return p.Role == RoleMonitor || p.Role == RoleNode }

// IsOpen reports whether the connection has no authentication, so that the peer has full access.
func (p Peer) IsOpen() bool { return !p.Encrypted && !p.MustLogIn }

// IsUnauthenticated reports whether the connection requires authentication but the peer presented no cluster
// certificate. Its requests may still log in as a user.
func (p Peer) IsUnauthenticated() bool { return !p.IsOpen() && p.Role == "" }

// origin holds everything a context knows about the sender of its request. It is a single value because context lookups
// are linear in the chain length, and even a small request makes a dozen of them. It is immutable once stored in a
// context.
type origin struct {
	peer    Peer
	user    user
	address string        // remote host; empty if the request is not from a single client
	caller  *quota.Caller // nil unless set by WithCaller

	// Used only by the audit log.
	remote      string // host:port of the connection
	client      string // host:port of the client, if a member forwarded the request
	claimedUser string // existing user for whom an incorrect password was sent

	connection *activeRequest // set by [Users.WithConnection]; may be nil
}

type originKey struct{}

// noOrigin is the default for contexts without an origin, such as those in a client program.
var noOrigin origin

func contextOrigin(ctx context.Context) *origin {
	if o, ok := ctx.Value(originKey{}).(*origin); ok {
		return o
	}
	return &noOrigin
}

// withOrigin returns a context with a modified copy of the origin.
func withOrigin(ctx context.Context, change func(*origin)) context.Context {
	changed := *contextOrigin(ctx)
	change(&changed)
	return context.WithValue(ctx, originKey{}, &changed)
}

// WithSenderFrom returns a copy of ctx with the peer, user, address and connection of from.
func WithSenderFrom(ctx, from context.Context) context.Context {
	return context.WithValue(ctx, originKey{}, contextOrigin(from))
}

// WithPeer returns the base context for requests on a connection to p. The user is root if p is a client with the
// secret or the connection is open, and is unset otherwise.
func WithPeer(ctx context.Context, p Peer) context.Context {
	var u user
	if p.IsOpen() || p.Role == RoleClient {
		u.name = protocol.RootUser
	}
	return withOrigin(ctx, func(o *origin) { o.peer, o.user = p, u })
}

// PeerFromContext returns the peer that sent a request.
func PeerFromContext(ctx context.Context) Peer { return contextOrigin(ctx).peer }

// user is the user on whose behalf a request is made. The zero value means that a member is acting on its own behalf,
// or that the sender has not logged in.
type user struct {
	name string
	// credential is the hash of the password or key the user logged in with. It is nil if another process authenticated
	// the user.
	credential []byte
}

func withUser(ctx context.Context, u user) context.Context {
	return withOrigin(ctx, func(o *origin) { o.user = u })
}

func contextUser(ctx context.Context) user { return contextOrigin(ctx).user }

// UserFromContext returns the name of the request's user, or "" if there is none, as in a client program's contexts.
func UserFromContext(ctx context.Context) string { return contextUser(ctx).name }

// WithForwardedUser returns the context for a request made on behalf of the named user, as when a member forwards it.
// It returns an error if a non-member specifies a user. On plaintext connections, name is ignored.
func WithForwardedUser(ctx context.Context, name string) (context.Context, error) {
	switch p := PeerFromContext(ctx); {
	case !p.Encrypted:
	case p.isMember():
		return withUser(ctx, user{name: name}), nil
	case name != "":
		return ctx, problem.Errorf(problem.Forbidden, "only monitors and nodes may act on behalf of a user")
	}
	return ctx, nil
}

// IsUnauthenticated reports whether a request requires authentication, and its sender has neither presented a cluster
// certificate nor logged in.
func IsUnauthenticated(ctx context.Context) bool {
	o := contextOrigin(ctx)
	return o.peer.IsUnauthenticated() && o.user.name == ""
}

// Sender identifies the sender of r for logs and the history. It returns the user name, or the remote address if there
// is no user or the connection is plaintext.
func Sender(r *http.Request) string {
	if name := UserFromContext(r.Context()); name != "" && PeerFromContext(r.Context()).Encrypted {
		return name
	}
	return r.RemoteAddr
}

// WithAddress returns a context carrying the request's remote address, for [ClientKey]. Any port is ignored. An empty
// address means that the request is not from a single client.
func WithAddress(ctx context.Context, address string) context.Context {
	remote := address
	if host, _, err := net.SplitHostPort(address); err == nil {
		address = host
	}
	return withOrigin(ctx, func(o *origin) { o.address, o.remote = address, cmp.Or(remote, o.remote) })
}

// ClientKey returns the key to which a request's deduplication cache entry is charged: its user, or its address if the
// user is root or unknown. The key is empty if a member sends the request for root or for itself; such a request is
// accounted for by the process the client connected to.
func ClientKey(ctx context.Context) string {
	o := contextOrigin(ctx)
	if name := o.user.name; name != "" && name != protocol.RootUser {
		return "user " + name
	}
	if o.peer.isMember() {
		return ""
	}
	return o.address
}

// WithCaller returns a context for which [CallerFromContext] returns caller, regardless of user and address.
func WithCaller(ctx context.Context, caller quota.Caller) context.Context {
	return withOrigin(ctx, func(o *origin) { o.caller = &caller })
}

// CallerFromContext returns the owner of the quota account that a request is charged to.
func CallerFromContext(ctx context.Context) quota.Caller {
	o := contextOrigin(ctx)
	peer, name, address := &o.peer, o.user.name, o.address
	switch {
	case o.caller != nil:
		return *o.caller
	case name == "" && peer.isMember():
		return quota.Caller{Kind: quota.Member, Name: peer.Name}
	case name == "":
		return AnonymousCaller(address)
	case name != protocol.RootUser:
		return quota.Caller{Kind: quota.User, Name: name}
	case peer.isMember():
		return quota.Caller{Kind: quota.Relay, Name: peer.Name}
	}
	return quota.Caller{Kind: quota.Address, Name: address}
}

// AnonymousCaller returns the unauthenticated caller at host. An IPv6 /64 counts as one caller, because a single machine
// can use all of its addresses.
func AnonymousCaller(host string) quota.Caller {
	if ip, err := netip.ParseAddr(host); err == nil && ip.Unmap().Is6() {
		host = netip.PrefixFrom(ip, 64).Masked().String()
	}
	return quota.Caller{Kind: quota.Anonymous, Name: host}
}

// requestCaller is [CallerFromContext] for an HTTP request. Without TLS a member has no certificate, so it is recognized by
// Host header and path. This grants no permissions.
func requestCaller(ctx context.Context, r *http.Request) quota.Caller {
	caller, path := CallerFromContext(ctx), r.URL.Path
	if caller.Kind != quota.Address || r.Host != MemberHost || PeerFromContext(ctx).Encrypted {
		return caller
	}
	if path == pathProbe || path == pathClock || (path != pathRPC && strings.HasPrefix(path, internalPrefix)) {
		caller.Kind = quota.Member
	}
	return caller
}

// IsHealthCheck reports whether r is a load balancer or supervisor health check.
func IsHealthCheck(r *http.Request) bool { return isHealthCheck(r.Method, r.URL.Path) }

// IsReport reports whether r, which must not be a key request, fetches a report such as the status or metrics.
func IsReport(r *http.Request) bool {
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	return isRead && !IsHealthCheck(r) && !IsStreaming(r) && !strings.HasPrefix(r.URL.Path, internalPrefix)
}

// streamingPaths lists the paths whose requests last until the client disconnects.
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

// CancelsOnHalfClose reports whether r should be canceled when the client closes its sending side. This applies to:
//
//   - admin requests and requests between members, whose sender may have given up;
//   - streaming requests, which would otherwise never end;
//   - requests for unknown paths.
//
// All other requests continue: the client may still read the response, so a write must not be canceled.
func CancelsOnHalfClose(r *http.Request) bool {
	row := lookupPermission(r.Method, r.URL.Path)
	return row == nil || row.users == admins || strings.HasPrefix(row.path, internalPrefix) || IsStreaming(r)
}

// IsStreaming reports whether r lasts until the client disconnects. A server may end such a request at any time,
// because the client reconnects.
func IsStreaming(r *http.Request) bool {
	path := r.URL.Path
	return path == pathRPC || slices.ContainsFunc(streamingPaths, func(p permission) bool { return p.covers(path) })
}
