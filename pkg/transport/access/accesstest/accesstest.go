// Package accesstest verifies which callers can reach each path of a process. The monitor and node tests pass all their
// routes to [Check], so a new path fails until its audience is declared.
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package accesstest

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

// Audience is the group of callers allowed to use a path over TLS. Without TLS, only the Host and Origin headers are
// checked.
type Audience string

// The audiences.
const (
	Open     Audience = "open"     // all requests, with any Host
	Users    Audience = "users"    // any user; the handler filters what they see
	Readers  Audience = "readers"  // users who may read all maps
	Admins   Audience = "admins"   // users with admin permission
	Status   Audience = "status"   // readers and members
	Callers  Audience = "callers"  // users and members
	Members  Audience = "members"  // cluster members: monitors and nodes
	Monitors Audience = "monitors" // monitors
	Nodes    Audience = "nodes"    // nodes
)

const (
	processHost     = "db.example.org:8080" // a host name of the process
	reboundHost     = "evil.example:8080"   // a web page's host name, rebound to the process
	crossSiteOrigin = "http://evil.example" // the origin of a cross-site page
)

// headerCases lists combinations of the Host and Origin headers. The flags give the expected result for open paths,
// reads, mutations and member-only paths.
var headerCases = []struct {
	name, host, origin           string
	open, reads, changes, member bool
}{
	{"a page of another site", "127.0.0.1:8080", crossSiteOrigin, true, true, false, false},
	{"a page whose name was rebound", reboundHost, "http://" + reboundHost, true, false, false, false},
	{"the same, without an Origin", reboundHost, "", true, false, false, false},
	{"a page that has the name of members", access.MemberHost, "http://" + access.MemberHost, false, false, false, false},
	{"a page of this process", processHost, "http://" + processHost, true, true, true, false},
	{"curl by IPv4", "192.0.2.7:8080", "", true, true, true, false},
	{"curl by IPv6", "[2001:db8::7]:8080", "", true, true, true, false},
	{"curl by localhost", "localhost:8080", "", true, true, true, false},
	{"curl by a name", "DB.example.org.:8080", "", true, true, true, false},
	{"a load balancer without a name", "", "", true, true, true, false},
	{"a member", access.MemberHost, "", true, true, true, true},
}

// identity is a caller on a TLS connection.
type identity struct {
	name      string
	peer      access.Peer
	header    map[string]string
	audiences []Audience   // audiences it belongs to
	code      problem.Code // expected error code for all other audiences
}

var (
	monitor         = access.Peer{Encrypted: true, Role: access.RoleMonitor, Name: "m1"}
	node            = access.Peer{Encrypted: true, Role: access.RoleNode, Name: "app1"}
	root            = access.Peer{Encrypted: true, Role: access.RoleClient, Name: "root"}
	unauthenticated = access.Peer{Encrypted: true}
)

// identities returns one identity of each kind, and the users they log in as.
func identities() ([]identity, *access.Users) {
	list := protocol.Users{Version: 1}
	login := func(name string, granted []protocol.Grant) map[string]string {
		password, hash := access.NewPassword(name)
		list.List = append(list.List, protocol.User{Name: name, Grants: granted, Passwords: [][]byte{hash}})
		return map[string]string{"Authorization": access.Authorization(name, password)}
	}
	admin := []Audience{Open, Users, Callers, Readers, Status, Admins}
	reader := []Audience{Open, Users, Callers, Readers, Status}
	singleMap := []Audience{Open, Users, Callers}
	dan := login("dan", []protocol.Grant{{Permission: protocol.PermWrite, Map: "map7", MapID: 7}})
	ann := login("ann", allMaps(protocol.PermAdmin))
	bearer := map[string]string{"Authorization": "Bearer " + basicAuthPassword(ann)}
	forged := maps.Clone(ann)
	forged[access.HeaderUser] = "root"
	wrongPassword := map[string]string{"Authorization": access.Authorization("bob", basicAuthPassword(ann))}
	forUser := func(name string) map[string]string { return map[string]string{access.HeaderUser: name} }
	all := []identity{
		{"a monitor", monitor, nil, []Audience{Open, Status, Callers, Members, Monitors}, problem.Forbidden},
		{"a node", node, nil, []Audience{Open, Status, Callers, Members, Nodes}, problem.Forbidden},
		{"a monitor for an admin", monitor, forUser("ann"), admin, problem.Forbidden},
		{"a node for a reader", node, forUser("eve"), reader, problem.Forbidden},
		{"a node for a removed user", node, forUser("carl"), []Audience{Open}, problem.Forbidden},
		{"a client with the secret", root, nil, admin, problem.Forbidden},
		{"an admin", unauthenticated, ann, admin, problem.Forbidden},
		{"an admin with the password alone", unauthenticated, bearer, admin, problem.Forbidden},
		{"an admin who names another user", unauthenticated, forged, []Audience{Open}, problem.Forbidden},
		{"a writer", unauthenticated, login("bob", allMaps(protocol.PermWrite)), reader, problem.Forbidden},
		{"a reader", unauthenticated, login("eve", allMaps(protocol.PermRead)), reader, problem.Forbidden},
		{"a writer of one map", unauthenticated, dan, singleMap, problem.Forbidden},
		{"a wrong password", unauthenticated, wrongPassword, []Audience{Open}, problem.Unauthenticated},
		{"an unauthenticated client", unauthenticated, nil, []Audience{Open}, problem.Unauthenticated},
	}
	users := new(access.Users)
	users.Set(list)
	return all, users
}

func basicAuthPassword(header map[string]string) string {
	r := http.Request{Header: http.Header{"Authorization": {header["Authorization"]}}}
	_, password, _ := r.BasicAuth()
	return password
}

// concretePath fills in the placeholders of a route pattern.
var concretePath = strings.NewReplacer("{map}/*", "orders/kv/a", "*", "a", "{name}", "x")

// Check sends requests to every route through an [access.Guard] and asserts that exactly the route's audience is
// admitted. It tries each combination of Host and Origin, in plaintext and as each kind of caller.
//
// A route has the form "METHOD /path". paths must list every route's path under its audience. An entry needs a method
// only if the path's methods have different audiences.
func Check(t *testing.T, routes []string, paths map[Audience][]string) {
	t.Helper()
	audiences := map[string]Audience{}
	for audience, list := range paths {
		for _, path := range list {
			audiences[path] = audience
		}
	}
	okHandler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })
	all, users := identities()
	guard := access.NewGuard("127.0.0.1:8080", processHost)
	guard.Users = users
	handler := guard.Handler(okHandler)
	seen := map[string]Audience{}
	for _, route := range routes {
		method, path, _ := strings.Cut(route, " ")
		key := path
		if _, ok := audiences[route]; ok {
			key = route
		}
		audience, ok := audiences[key]
		require.True(t, ok, "no audience declared for %s", route)
		seen[key] = audience
		for _, c := range headerCases {
			allowed := c.changes
			switch {
			case audience == Open:
				allowed = c.open
			case strings.HasPrefix(path, "/internal/"):
				allowed = c.member
			case slices.Contains([]string{http.MethodGet, http.MethodHead, http.MethodOptions}, method):
				allowed = c.reads
			}
			send := func(sender identity) (*httptest.ResponseRecorder, string) {
				ctx := access.WithPeer(t.Context(), sender.peer)
				r := httptest.NewRequestWithContext(ctx, method, concretePath.Replace(path), http.NoBody)
				r.Host = c.host
				if c.origin != "" {
					r.Header.Set("Origin", c.origin)
				}
				for name, value := range sender.header {
					r.Header.Set(name, value)
				}
				w := httptest.NewRecorder()
				handler.ServeHTTP(w, r)
				return w, fmt.Sprintf("%s: %s at %s: %s", c.name, sender.name, route, w.Body)
			}
			w, desc := send(identity{})
			requireResponse(t, w, allowed, problem.Forbidden, desc)
			for _, sender := range all {
				code := sender.code
				if slices.Contains(sender.audiences, audience) {
					code = problem.Forbidden // Only its Host or Origin can be rejected.
				}
				w, desc := send(sender)
				requireResponse(t, w, allowed && slices.Contains(sender.audiences, audience), code, desc)
			}
		}
	}
	require.Equal(t, audiences, seen, "audience declared for an unknown path")
}

// requireResponse asserts that a request passed, or was rejected with code.
func requireResponse(t *testing.T, w *httptest.ResponseRecorder, allowed bool, code problem.Code, desc string) {
	t.Helper()
	if allowed {
		require.Equal(t, http.StatusNoContent, w.Code, desc)
		return
	}
	require.Equal(t, httpx.Status(code), w.Code, desc)
	var body httpx.ErrorBody
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &body))
	require.Equal(t, code, body.Code)
}

func allMaps(permission protocol.Permission) []protocol.Grant {
	return []protocol.Grant{{Permission: permission, Map: protocol.AllMaps}}
}
