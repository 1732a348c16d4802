package access

import (
	"net/http"
	"strings"

	"understudy.example/pkg/protocol"
)

// permission says who may use a path, and everything below it.
type permission struct {
	method  string // empty means all methods; GET includes HEAD
	path    string // a * stands for one segment
	users   audience
	members []Role // the members that may use it on their own behalf; all may forward a user's request
}

// audience is the group of clients that may use a path. A client with the cluster's secret has all rights of users.
type audience uint8

const (
	membersOnly  audience = iota // no client
	statusPublic                 // health checks: no login is needed, but without one the answer has only its status
	public                       // no login is needed for the whole answer
	publicCheck                  // health checks that need no login for the whole answer
	anyUser                      // users with any right; the handler checks the map by [Users.Enter]
	readers                      // users who may read all maps
	admins                       // users with the right admin
)

// The paths that are also used outside of the table.
const (
	pathRPC   = "/internal/rpc" // clients' requests
	pathProbe = "/heartbeat"    // members' probes
	pathClock = "/v1/clock"     // members read it before they send an order
)

var (
	monitors = []Role{RoleMonitor}
	nodes    = []Role{RoleNode}
	members  = []Role{RoleMonitor, RoleNode}
)

// permissions lists the paths of monitors and nodes. The first matching row applies, and the most frequent requests
// come first. On an encrypted connection, a path without a row does not exist.
//
// An end-to-end test reads this file as text, and attacks every path in it. It recognizes the audiences that need no
// login by their names.
var permissions = []permission{
	// Data.
	{"", "/v1/kv", anyUser, nil},
	{"", "/v1/state", anyUser, nil},
	{"", "/v1/txn", anyUser, nil},
	{"", "/v1/watch", anyUser, nil},
	{"", "/v1/maps/*/kv", anyUser, nil},
	{"", "/v1/maps/*/state", anyUser, nil},
	{"", "/v1/maps/*/txn", anyUser, nil},
	{"", "/v1/maps/*/watch", anyUser, nil},
	{"", pathRPC, anyUser, members},

	// Clients of etcd ask for these before they log in. Package etcdapi allows the same over gRPC.
	{"", "/v3/auth/authenticate", public, nil},
	{"", "/v3/cluster/member/list", public, nil},
	{"", "/version", public, nil},
	{"", "/v3", anyUser, nil},

	// Load balancers and supervisors.
	{"OPTIONS", "/", statusPublic, nil}, // HAProxy's check if it names no path
	{"", "/livez", statusPublic, nil},
	{"", "/readyz", statusPublic, nil},
	{"", "/health", publicCheck, nil}, // its answer reveals no names
	{"", "/primary", statusPublic, nil},
	{"", "/replica", statusPublic, nil},
	{"", "/standby", statusPublic, nil},
	{"", "/read-only", statusPublic, nil},

	// The state of the cluster. A user with rights for one map sees only that one.
	{"GET", "/v1/maps", anyUser, nil},
	{"GET", "/v1/backup/maps", anyUser, nil},
	{"GET", "/v1/events", anyUser, nil},
	{"", "/v1/waited", anyUser, nil},
	{"", pathClock, anyUser, members},
	{"", "/", anyUser, nil}, // the page is for all users, the text for readers
	{"GET", "/page", anyUser, nil},
	{"", "/v1/openapi.yaml", anyUser, nil},
	{"", "/status", readers, members},
	{"", pathProbe, readers, members},
	{"", "/metrics", readers, nil},
	{"", "/v1/cluster", readers, nil},
	{"", "/v1/history", readers, nil},
	{"", "/v1/explain", readers, nil},
	{"GET", "/v1/adopt", readers, nil},

	// Orders.
	{"", "/v1/adopt", admins, nil},
	{"", "/v1/backup", admins, nil},
	{"", "/v1/config", admins, nil},
	{"", "/v1/failover", admins, nil},
	{"", "/v1/finish-upgrade", admins, nil},
	{"", "/v1/freeze", admins, nil},
	{"", "/v1/kill", admins, nil},
	{"", "/v1/maps", admins, nil},
	{"", "/v1/monitors", admins, nil},
	{"", "/v1/nodes", admins, nil},
	{"", "/v1/restore", admins, nil},
	{"", "/v1/switchover", admins, nil},
	{"", "/v1/users", admins, nil},

	// Between members.
	{"", "/internal/heartbeat", membersOnly, nodes},
	{"", "/internal/stream", membersOnly, nodes},
	{"", "/internal/snapshot", membersOnly, nodes},
	{"", "/internal/proposal", membersOnly, members}, // monitors forward them to the leader
	{"", "/internal/assign", membersOnly, members},   // a primary informs nodes that no monitor reaches
	{"", "/internal/ring", membersOnly, monitors},
	{"", "/internal/seal", membersOnly, monitors},
	{"", "/internal/test-disk", membersOnly, monitors},
	{"", "/internal/raft", membersOnly, monitors},
	{"", "/internal/monitor", membersOnly, monitors},
}

// permissionOf returns the row for a request, or nil.
func permissionOf(method, path string) *permission {
	if method == http.MethodHead {
		method = http.MethodGet
	}
	for i := range permissions {
		if p := &permissions[i]; (p.method == "" || p.method == method) && p.covers(path) {
			return p
		}
	}
	return nil
}

// requirement returns the right that a user needs for the row's path.
func (p *permission) requirement() requirement {
	switch p.users {
	case anyUser:
		return requirement{}
	case readers:
		return requirement{permission: protocol.MayRead}
	case statusPublic, public, publicCheck, admins, membersOnly:
	}
	return requirement{permission: protocol.MayAdmin}
}

// covers reports whether path is the row's path, or is below it.
func (p *permission) covers(path string) bool {
	for i := range len(p.path) {
		switch {
		case p.path[i] == '*':
			end := strings.IndexByte(path, '/')
			if end <= 0 { // An empty segment must not match: the router may read such a path as another one.
				return false
			}
			path = path[end:]
		case path != "" && path[0] == p.path[i]:
			path = path[1:]
		default:
			return false
		}
	}
	return path == "" || path[0] == '/'
}

// isHealthCheck reports whether a request is a check by a load balancer or a supervisor.
func isHealthCheck(method, path string) bool {
	p := permissionOf(method, path)
	return p != nil && (p.users == statusPublic || p.users == publicCheck)
}
