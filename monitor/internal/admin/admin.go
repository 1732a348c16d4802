// Package admin executes admin requests, such as a switchover or map creation. Start with the table in admin.go, which
// lists each request's path and handler. The handlers are grouped by subject in the other files.
//
// Most requests change the registry in three steps, using the helpers in request.go. The failover rules validate the
// request and build a command, the monitors commit the command ([request.propose]), and the handler waits briefly for
// the nodes to act on it ([request.await]).
//
// A request is executed at most once, and never after its deadline. [Membership.AtLeader] and
// [endpoint.Router.AddAdminRoutes] enforce this, and this package never retries a request. The one exception is a disk
// that stalls during a request, which can cause its command to be applied late. See [definition.checkCommits].
//
// The package may import pkg and the monitor's state machines, but no other package in monitor/internal.
package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/go-chi/chi/v5"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// Store is the local replica of the registry. Implementations must be safe for concurrent use.
type Store interface {
	State() registry.Registry
	Apply(ctx context.Context, c registry.Command) (registry.Registry, error)
	// CheckCommits returns an error unless the monitors can currently commit.
	CheckCommits(ctx context.Context) error
}

// Coordinator drives the failover rules. Implementations must be safe for concurrent use.
type Coordinator interface {
	// RunEvent runs fn as a single event. fn must not block.
	RunEvent(fn func(m *failover.Monitor, now time.Time)) error
	// ChangePrimary starts a primary change and waits for the result. begin submits the request to the rules and
	// returns its number.
	ChangePrimary(
		ctx context.Context, begin func(m *failover.Monitor, now time.Time) (uint64, error),
	) (failover.Failover, error)
	// Latest returns the primary of every map, the history, and a channel that is closed on the next change. The
	// channel is nil once the monitor has stopped. Latest may be called from within an event.
	Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{})
	// Cluster returns the current status.
	Cluster() wire.Cluster
	// Evidence returns the latest report from every node, including rejected nodes.
	Evidence() (wire.Evidence, error)
	// Call sends an admin request to a node or monitor, which discards it once the timeout has expired.
	Call(ctx context.Context, timeout time.Duration, address, path string, message, response any) error
}

// Membership manages the set of monitors. Implementations must be safe for concurrent use.
type Membership interface {
	// AtLeader runs next if this monitor is the leader. Otherwise it forwards the request, with at-most-once semantics.
	AtLeader(next http.Handler) http.Handler
	// Add adds a running monitor, and Remove removes a monitor. Both succeed only on the leader.
	Add(ctx context.Context, req wire.MonitorRequest) error
	Remove(ctx context.Context, name string) error
	// RaiseLevel raises the feature level, or returns an error listing the processes that do not support it. It
	// succeeds only on the leader.
	RaiseLevel(ctx context.Context, to protocol.FeatureLevel) error
	// MonitorAddress returns the host:port of a monitor.
	MonitorAddress(name string) (string, bool)
}

// Options holds the components on which admin requests operate.
type Options struct {
	Store       Store
	Coordinator Coordinator
	Membership  Membership
	Users       *access.Users // checks permissions and writes the audit log; may be nil
}

// definition describes one admin request: its route and how it is executed.
type definition struct {
	method, path string
	location     location
	run          action
	summary      string // description for the route index
}

// checkCommits rejects a request that would modify the registry if the monitors cannot currently commit. Raft cannot
// withdraw a proposal, so a command stuck behind a stalled disk would be applied when the disk recovers, long after the
// sender received an error. Monitor removal is exempt, because it does not depend on that monitor's disk and may be the
// remedy.
func (d definition) checkCommits(ctx context.Context, store Store) error {
	removesMonitor := d.method == http.MethodDelete && strings.HasPrefix(d.path, wire.PathMonitors)
	if d.location == anywhere || d.method == http.MethodGet || removesMonitor || store.CheckCommits(ctx) == nil {
		return nil
	}
	return problem.Errorf(problem.NoLeader,
		"request not executed because the monitors cannot commit changes: run understudy status for details")
}

// action executes an admin request. On success its result is sent as JSON.
type action func(ctx context.Context, req *request) (any, error)

// withMessage returns an action that decodes the request body into a T and calls fn. An empty body yields the zero
// value.
func withMessage[T any](fn func(ctx context.Context, req *request, message T) (any, error)) action {
	return func(ctx context.Context, req *request) (any, error) {
		message, err := endpoint.ReadAdminRequest[T](req.w, req.r)
		if err != nil {
			return nil, err
		}
		if text, err := json.Marshal(message); err == nil {
			_ = json.Unmarshal(text, &req.params) // Fields of a different type are omitted.
		}
		return fn(ctx, req, message)
	}
}

// location specifies which monitor executes a request.
type location bool

const (
	atLeader location = true  // followers forward the request to the leader
	anywhere location = false // the receiving monitor executes the request
)

// table lists all admin requests. A new entry also needs a permission in pkg/transport/access/permissions.go.
var table = []definition{
	{"POST", "/v1/switchover", atLeader, withMessage(switchover), "change the primary gracefully: {to}"},
	{
		"POST", "/v1/failover", atLeader, withMessage(manualFailover),
		"change the primary without its cooperation: {to}; {to, force, reason, confirm_stopped, discard}",
	},
	{"PATCH", "/v1/config", atLeader, configure, "change settings, for example {\"paused\": true}"},
	{
		"POST", wire.PathRebuild, atLeader, withMessage(rebuild),
		"rebuild a lost registry from the nodes: {node, reason, force}",
	},
	{"POST", wire.PathFinishUpgrade, atLeader, finishUpgrade, "raise the feature level: older versions are then rejected"},
	{"POST", wire.PathMaps, atLeader, withMessage(createMap), "create a map: {name, limit}"},
	{"PATCH", wire.PathMaps + "/{name}", atLeader, withMessage(setLimit), "set a map's limit in bytes, or 0 for none: {limit}"},
	{"DELETE", wire.PathMaps + "/{name}", atLeader, deleteMap, "delete a map and all its data: ?yes=NAME"},
	{
		"GET", wire.PathBackup, atLeader, inventory,
		"for understudy backup save: maps, settings, and users with their password hashes",
	},
	{"GET", wire.PathMapBackup + "/{name}", atLeader, inventory, "for understudy backup save --map: replica locations"},
	{"PUT", wire.PathBackup, atLeader, withMessage(recordBackup), "for understudy backup save: record a completed backup"},
	{"POST", wire.PathRestore, atLeader, withMessage(beginRestore), "for understudy backup restore: prepare a map"},
	{
		"POST", wire.PathPartialRestore, atLeader, withMessage(recordPartialRestore),
		"for understudy backup restore --key, --prefix or --db: record it in the audit log and the history",
	},
	{
		"POST", wire.PathForceLostMap, atLeader, withMessage(forceLostMap),
		"for understudy backup restore --force: assign a primary to a lost map",
	},
	{
		"PUT", wire.PathRestore, atLeader, withMessage(endRestore),
		"for understudy backup restore: make maps visible, set users and settings",
	},
	{
		"PUT", "/v1/nodes/{name}/maintenance", atLeader, withMessage(setMaintenance),
		"take a node out of the in-sync sets: {on}",
	},
	{
		"POST", "/v1/nodes/{name}/moved", atLeader, recordMove,
		"record that a node's data directory was moved to its current address; " +
			"?confirm_stopped=true: admit a new directory in place of the old one",
	},
	{"DELETE", "/v1/nodes/{name}", atLeader, removeNode, "remove a node from the cluster; a spare takes its place"},
	{"POST", "/v1/nodes/{name}/kill", anywhere, kill, "kill a node's process to simulate a crash"},
	{
		"POST", "/v1/nodes/{name}/freeze", anywhere, withMessage(freeze),
		"suspend a node or monitor process temporarily: {for}",
	},
	{"POST", wire.PathMonitors, atLeader, withMessage(addMonitor), "add a running monitor: {name, address}"},
	{"DELETE", wire.PathMonitors + "/{name}", atLeader, removeMonitor, "remove a monitor"},
	{"POST", wire.PathUsers, atLeader, withMessage(addUser), "add a user: {name, permission, map}"},
	{
		"PUT", wire.PathUsers + "/{name}" + wire.PathGrants + "/{map}", atLeader, withMessage(grantAccess),
		"grant access to a map, or to all maps with *: {permission}",
	},
	{
		"DELETE", wire.PathUsers + "/{name}" + wire.PathGrants + "/{map}", atLeader, withMessage(revokeAccess),
		"revoke that grant",
	},
	{"DELETE", wire.PathUsers + "/{name}", atLeader, withMessage(userAction(registry.UserRemove)), "remove a user"},
	{
		"POST", wire.PathUsers + "/{name}" + wire.PathPassword, atLeader, withMessage(userAction(registry.UserNewPassword)),
		"generate a second password",
	},
	{
		"DELETE", wire.PathUsers + "/{name}" + wire.PathPassword, atLeader, withMessage(userAction(registry.UserDropOldPassword)),
		"revoke the older password",
	},
}

// Index returns one line per admin request, for the route index served at GET /.
func Index() string {
	var b strings.Builder
	for _, r := range table {
		fmt.Fprintf(&b, "%-15s %-29s %s\n", r.method, r.path, r.summary)
	}
	return b.String()
}

// Route registers all admin routes on r.
func Route(r *endpoint.Router, opts Options) {
	r.AddAdminRoutes(func(local chi.Router) {
		leader := local.With(opts.Membership.AtLeader)
		for _, def := range table {
			to := local
			if def.location == atLeader {
				to = leader
			}
			to.Method(def.method, def.path, handler(r, opts, def))
		}
	})
}

// handler returns the HTTP handler for def. It records each request and its outcome in the audit log.
func handler(router *endpoint.Router, opts Options, def definition) http.HandlerFunc {
	serial := make(chan struct{}, 1)
	return func(w http.ResponseWriter, r *http.Request) {
		var response any
		name, err := endpoint.PathName(r)
		req := &request{Options: opts, w: w, r: r, name: name, operator: access.Sender(r), serial: serial}
		if err == nil {
			err = def.checkCommits(r.Context(), opts.Store)
		}
		if err == nil {
			response, err = def.run(r.Context(), req)
		}
		req.audit(err)
		router.RespondOrFail(w, r, response, err)
	}
}
