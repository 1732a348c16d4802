package access

import (
	"net/http"
	"strings"

	"understudy.example/pkg/protocol"
)

// permission is a row of the table: who may use a path, and everything below it.
type permission struct {
	method  string // GET is also HEAD; empty: all
	path    string // a * stands for one segment
	users   visitors
	members []Role // who may use it for themselves. For a user, all members may pass requests on
}

// visitors are the users who may enter, with a password or with the cluster's secret.
type visitors uint8

const (
	nobody    visitors = iota // only members
	anybody                   // also strangers, who get only the status
	everybody                 // also strangers, who get the whole answer
	checkers                  // the same, for a health check
	anyUser                   // users with any right. The handler checks the map by [Users.Enter]
	readers                   // users who may read all maps
	admins                    // users with the right admin
)

// Paths that other parts of this package need.
const (
	requests  = "/internal/rpc" // clients' requests
	heartbeat = "/heartbeat"    // members' probes
	clock     = "/v1/clock"     // members read it before they send an order
)

var (
	monitors = []Role{RoleMonitor}
	nodes    = []Role{RoleNode}
	members  = []Role{RoleMonitor, RoleNode}
)

// permissions has the paths of monitors and nodes. The first row that fits counts, so the most
// frequent ones come first. On an encrypted connection a path without a row does not exist.
var permissions = []permission{
	// Data.
	{"", "/v1/kv", anyUser, nil},
	{"", "/v1/state", anyUser, nil},
	{"", "/v1/watch", anyUser, nil},
	{"", "/v1/maps/*/kv", anyUser, nil},
	{"", "/v1/maps/*/state", anyUser, nil},
	{"", "/v1/maps/*/watch", anyUser, nil},
	{"", requests, anyUser, members},

	// Clients of etcd ask for these before they log in. So do those over gRPC: see package etcdapi.
	{"", "/v3/auth/authenticate", everybody, nil},
	{"", "/v3/cluster/member/list", everybody, nil},
	{"", "/version", everybody, nil},
	{"", "/v3", anyUser, nil},

	// Load balancers and supervisors.
	{"OPTIONS", "/", anybody, nil}, // HAProxy's check if it names no path
	{"", "/livez", anybody, nil},
	{"", "/readyz", anybody, nil},
	{"", "/health", checkers, nil}, // its answer names nothing
	{"", "/primary", anybody, nil},
	{"", "/replica", anybody, nil},
	{"", "/standby", anybody, nil},
	{"", "/read-only", anybody, nil},

	// The state of the cluster. A user with rights for one map sees only that one.
	{"GET", "/v1/maps", anyUser, nil},
	{"GET", "/v1/events", anyUser, nil},
	{"", "/v1/waited", anyUser, nil},
	{"", clock, anyUser, members},
	{"", "/", anyUser, nil}, // the page is for all users, the text for readers
	{"GET", "/page", anyUser, nil},
	{"", "/status", readers, members},
	{"", heartbeat, readers, members},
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
	{"", "/v1/freeze", admins, nil},
	{"", "/v1/kill", admins, nil},
	{"", "/v1/maps", admins, nil},
	{"", "/v1/monitors", admins, nil},
	{"", "/v1/nodes", admins, nil},
	{"", "/v1/restore", admins, nil},
	{"", "/v1/switchover", admins, nil},
	{"", "/v1/users", admins, nil},

	// Between members.
	{"", "/internal/heartbeat", nobody, nodes},
	{"", "/internal/stream", nobody, nodes},
	{"", "/internal/snapshot", nobody, nodes},
	{"", "/internal/proposal", nobody, members}, // monitors forward them to the leader
	{"", "/internal/assign", nobody, members},   // a primary informs nodes that no monitor reaches
	{"", "/internal/ring", nobody, monitors},
	{"", "/internal/seal", nobody, monitors},
	{"", "/internal/raft", nobody, monitors},
	{"", "/internal/monitor", nobody, monitors},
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

// needs returns the right that users need here.
func (p *permission) needs() need {
	switch p.users {
	case anyUser:
		return need{}
	case readers:
		return need{right: protocol.MayRead}
	case anybody, everybody, checkers, admins, nobody:
	}
	return need{right: protocol.MayAdmin}
}

func (p *permission) covers(path string) bool {
	before, after, wild := strings.Cut(p.path, "*")
	rest, ok := strings.CutPrefix(path, before)
	if wild && ok {
		end := strings.IndexByte(rest, '/')
		if end <= 0 { // no name: the router may read such a path as another one
			return false
		}
		rest, ok = strings.CutPrefix(rest[end:], after)
	}
	return ok && (rest == "" || rest[0] == '/')
}

// isOpen returns true for the checks of load balancers and supervisors.
func isOpen(method, path string) bool {
	p := permissionOf(method, path)
	return p != nil && (p.users == anybody || p.users == checkers)
}
