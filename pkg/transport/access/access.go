// Package access decides which callers may use which paths of a process. The table is in permissions.go.
//
// On an encrypted connection, the [Peer] tells who the caller is: a monitor or a node, or a
// client that has the cluster's secret and may do everything. All others log in with the name and
// password of a user, whose rights are checked for each request: first at the process that the
// client reaches, then at each process that the request is passed on to, by its own [Users].
// Without encryption every program that reaches the port may do everything.
//
// Web pages must not. A browser on a machine that reaches the port sends any request that a
// page makes. The header Origin has the page's site, and Host has the name in the requested URL.
// A page's own host name may resolve to any address ("DNS rebinding"). Then the request is of
// the same site, and only Host shows the attack.
//
//	path                         accepted
//	health checks                all requests
//	/internal/                   requests with [MemberHost]
//	all others                   requests with [MemberHost], and requests to an IP address or
//	                             a host name of the process; those that may change
//	                             something or open a WebSocket, only without an Origin
//	                             of another site
//
// Monitors and nodes send [MemberHost], and so do the Go library and the command line. Browsers
// cannot.
package access

import (
	"context"
	"net/http"
	"net/netip"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
)

// MemberHost is the Host header of members, without a port. The domain "internal" has no public
// names, so no web page can have this host name.
const MemberHost = "understudy.internal"

// internal is the prefix of the paths for members only.
const internal = "/internal/"

// Guard checks the requests to one process. Its methods may be called concurrently.
type Guard struct {
	// Users are those who may log in, on encrypted connections. Another value can be set before
	// the first request.
	Users  *Users
	names  []string // in lower case
	origin *http.CrossOriginProtection
}

// NewGuard returns the guard of a process with these host names, besides localhost and all IP
// addresses. Each is a host or host:port.
func NewGuard(names ...string) *Guard {
	g := &Guard{Users: new(Users), names: []string{"localhost"}, origin: http.NewCrossOriginProtection()}
	for _, n := range names {
		if n = hostOf(n); n != "" && !isAddress(n) && !slices.Contains(g.names, n) {
			g.names = append(g.names, n)
		}
	}
	return g
}

// Handler passes accepted requests to next, and answers the others.
func (g *Guard) Handler(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, leave, err := g.enter(r)
		if err == nil {
			defer leave()
			err = g.Check(r)
		}
		if err != nil {
			web.WriteError(w, err)
			return
		}
		if ctx != r.Context() {
			r = r.WithContext(ctx)
		}
		if IsStranger(ctx) && permissionOf(r.Method, r.URL.Path).users == anybody {
			w = &statusAlone{ResponseWriter: w}
		}
		next.ServeHTTP(w, r)
	})
}

// enter lets a request in if its sender is permitted, until leave is called. The returned
// context has the user, and ends when the user may not do this any more.
func (g *Guard) enter(r *http.Request) (ctx context.Context, leave func(), err error) {
	p := PeerOf(r.Context())
	if !p.Encrypted {
		return r.Context(), func() {}, nil
	}
	ctx, err = r.Context(), nil
	if p.IsStranger() {
		ctx, err = g.Users.Login(ctx, authorizationOf(r))
	}
	if err == nil {
		ctx, err = For(ctx, r.Header.Get(HeaderUser))
	}
	row := permissionOf(r.Method, r.URL.Path)
	switch own := p.isMember() && UserOf(ctx) == ""; {
	case row != nil && (row.users == anybody || row.users == everybody || row.users == checkers):
		if err != nil || g.Users.MayReadAll(ctx) != nil {
			ctx = r.Context() // a stranger
		}
		return ctx, func() {}, nil
	case err != nil:
		return nil, nil, err
	case row == nil:
		return nil, nil, problem.Errorf(problem.NotFound, "there is nothing at %s", r.URL.Path)
	case own && slices.Contains(row.members, p.Role):
		return ctx, func() {}, nil
	case own:
		return nil, nil, problem.Errorf(problem.Forbidden, "%s is not for a %s: %s", r.URL.Path, p.Role, p.Name)
	case row.users == nobody:
		return nil, nil, problem.Errorf(problem.Forbidden, "%s is for monitors or nodes, and not for user %s", r.URL.Path, UserOf(ctx))
	}
	return g.Users.enter(ctx, row.needs())
}

// Check returns nil if a request is accepted from its site, or a [problem.Error] that says what
// would be.
func (g *Guard) Check(r *http.Request) error {
	scheme := "http"
	if PeerOf(r.Context()).Encrypted {
		scheme = "https"
	}
	switch {
	case r.Host == MemberHost:
		if r.Header["Origin"] != nil {
			return problem.Errorf(problem.Forbidden, "a web page (%s) is not a member of the cluster", r.Header.Get("Origin"))
		}
		return nil
	case strings.HasPrefix(r.URL.Path, internal):
		return problem.Errorf(problem.Forbidden, "%s is for members of the cluster: they send Host: %s", r.URL.Path, MemberHost)
	case !g.answersTo(r.Host) && !isOpen(r.Method, r.URL.Path):
		return problem.Errorf(problem.Forbidden, "%s is not a host name of this process: use its IP address or %s, or add the name with -host",
			r.Host, strings.Join(g.names, " or "))
	case g.origin.Check(asWrite(r)) != nil:
		origin := r.Header.Get("Origin")
		if origin == "" {
			origin = "unnamed"
		}
		return problem.Errorf(problem.Forbidden, "a web page of another site (%s) must not change anything here: only a page of %s://%s may", origin, scheme, r.Host)
	}
	return nil
}

// asWrite returns a request that opens a WebSocket as one that changes something. Browsers keep the
// answers to other requests from pages of other sites, but not those of a WebSocket.
func asWrite(r *http.Request) *http.Request {
	if r.Header.Get("Upgrade") == "" {
		return r
	}
	write := r.WithContext(r.Context())
	write.Method = http.MethodPost
	return write
}

// answersTo returns true if host is an IP address or a name of this process. A missing Host is
// accepted, because every browser sends one.
func (g *Guard) answersTo(host string) bool {
	host = hostOf(host)
	return host == "" || isAddress(host) || slices.Contains(g.names, host)
}

func isAddress(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil
}

// hostOf returns the host of a host:port in a comparable form: in lower case, without the
// brackets of an IPv6 address, and without a final dot.
func hostOf(address string) string {
	host := address
	if i := strings.LastIndexByte(host, ':'); i >= 0 && (strings.IndexByte(host, ':') == i || host[i-1] == ']') {
		host = host[:i]
	}
	host = strings.TrimSuffix(strings.TrimPrefix(host, "["), "]")
	return strings.ToLower(strings.TrimSuffix(host, "."))
}

// statusAlone leaves out everything but the status of an answer.
type statusAlone struct {
	http.ResponseWriter
	written bool
}

// WriteHeader implements [http.ResponseWriter].
func (s *statusAlone) WriteHeader(status int) {
	s.written = true
	clear(s.Header())
	s.ResponseWriter.WriteHeader(status)
}

// Write implements [http.ResponseWriter].
func (s *statusAlone) Write(b []byte) (int, error) {
	if !s.written {
		s.WriteHeader(http.StatusOK)
	}
	return len(b), nil
}

// Transport returns t for the requests of a member: it sets [MemberHost], and names the user if a
// request is made for one. Where members enter for themselves, they do so also while they carry
// out a user's order: no user may send what it needs.
func Transport(t *http.Transport) http.RoundTripper { return member{t, nil} }

// UserTransport is [Transport] for a client that logs in with the value of [Authorization]. It calls
// authorization for each request, unless that is nil.
func UserTransport(t *http.Transport, authorization func() string) http.RoundTripper {
	return member{t, authorization}
}

type member struct {
	*http.Transport
	authorization func() string
}

// RoundTrip implements [http.RoundTripper].
func (m member) RoundTrip(r *http.Request) (*http.Response, error) {
	user := UserOf(r.Context())
	if row := permissionOf(r.Method, r.URL.Path); row != nil && row.members != nil {
		user = ""
	}
	r = r.WithContext(r.Context()) // a shallow copy: RoundTrip must not modify the request
	r.Host = MemberHost
	authorization := ""
	if m.authorization != nil {
		authorization = m.authorization()
	}
	if user != "" || authorization != "" {
		r.Header = r.Header.Clone()
		setUnlessEmpty(r.Header, HeaderUser, user)
		setUnlessEmpty(r.Header, "Authorization", authorization)
	}
	return m.Transport.RoundTrip(r)
}

func setUnlessEmpty(h http.Header, name, value string) {
	if value != "" {
		h.Set(name, value)
	}
}
