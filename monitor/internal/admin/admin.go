// Package admin carries out the orders of operators, such as a switchover or a new map. Read orders.go first: its
// table has a row for each order, with the path and the function that carries it out. The functions are grouped by
// their subject, in the other files.
//
// Most orders change the registry in three steps, for which order.go has the helpers. The monitor's rules check the
// order and build a command, the monitors commit the command ([request.propose]), and the answer waits briefly until
// the nodes have acted on it ([request.await]).
//
// An order is carried out at most once, and not after its sender has given up. [Membership.AtLeader] and
// [endpoint.Router.AddAdminRoutes] ensure that, and nothing in this package repeats an order. There is one exception: if a
// disk begins to hang during an order, its command may be applied late. See [definition.checkCommits].
package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// Store is this monitor's copy of the registry. Its methods may be called concurrently.
type Store interface {
	State() registry.Registry
	Apply(ctx context.Context, c registry.Command) (registry.Registry, error)
	// CheckCommits returns an error unless the monitors can commit a change now.
	CheckCommits(ctx context.Context) error
}

// Coordinator runs the monitor's rules. Its methods may be called concurrently.
type Coordinator interface {
	// RunEvent runs fn as one event of the rules. fn must not block.
	RunEvent(fn func(m *failover.Monitor, now time.Time)) error
	// ChangePrimary starts a change of a primary and waits for its result. begin gives the order to the rules, and
	// returns the order's number.
	ChangePrimary(
		ctx context.Context, begin func(m *failover.Monitor, now time.Time) (uint64, error),
	) (failover.Failover, error)
	// Latest returns the primary of every map, the history, and a channel that is closed at the next change. The
	// channel is nil after the monitor has stopped. Latest may be called within an event.
	Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{})
	// Cluster returns the current status.
	Cluster() wire.Cluster
	// Evidence returns the last report of every node, including refused ones.
	Evidence() (wire.Evidence, error)
	// Call sends an order to a node or a monitor, which does not carry it out after the timeout.
	Call(ctx context.Context, timeout time.Duration, address, path string, message, response any) error
}

// Membership manages the monitors. Its methods may be called concurrently.
type Membership interface {
	// AtLeader runs next if this monitor leads, and otherwise forwards the request to the leader, at most once.
	AtLeader(next http.Handler) http.Handler
	// Add adds a running monitor, and Remove removes one. Only the leader can do that.
	Add(ctx context.Context, o wire.MonitorRequest) error
	Remove(ctx context.Context, name string) error
	// RaiseLevel raises the feature level, or names the processes that do not know it. Only the leader can do that.
	RaiseLevel(ctx context.Context, to protocol.FeatureLevel) error
	// AddressOf returns the host:port of a monitor.
	AddressOf(name string) (string, bool)
}

// Options are the parts of the monitor that orders act on.
type Options struct {
	Store       Store
	Coordinator Coordinator
	Membership  Membership
	Users       *access.Users // checks permissions and writes the audit log; may be nil
}

// definition is a row of the table: the path of an order, and how it is carried out.
type definition struct {
	method, path string
	location     location
	run          action
	summary      string // the order's line in the index of paths
}

// checkCommits refuses an order that changes the registry, unless the monitors can commit a change now. Raft cannot
// take a command back. One that waits for a disk would be applied when the disk is back, long after its sender got an
// error. The removal of a monitor is not checked: it does not need that monitor's disk, and may be the repair.
func (d definition) checkCommits(ctx context.Context, store Store) error {
	removesMonitor := d.method == http.MethodDelete && strings.HasPrefix(d.path, wire.PathMonitors)
	if d.location == anywhere || d.method == http.MethodGet || removesMonitor || store.CheckCommits(ctx) == nil {
		return nil
	}
	return problem.Errorf(problem.NoLeader,
		"request not executed because the monitors cannot commit changes: run understudy status for details")
}

// action carries out an order. Its result is sent as JSON, unless there is an error.
type action func(ctx context.Context, o *request) (any, error)

// withMessage returns an action that first decodes the request's body as a T. An empty body gives the zero T.
func withMessage[T any](fn func(ctx context.Context, o *request, message T) (any, error)) action {
	return func(ctx context.Context, o *request) (any, error) {
		message, err := endpoint.ReadAdminRequest[T](o.w, o.r)
		if err != nil {
			return nil, err
		}
		if text, err := json.Marshal(message); err == nil {
			_ = json.Unmarshal(text, &o.params) // A field of another type is left out.
		}
		return fn(ctx, o, message)
	}
}

// location says which monitor carries out an order.
type location bool

const (
	atLeader location = true  // Other monitors forward the order to the leader.
	anywhere location = false // The monitor that receives the order carries it out.
)

// table lists all orders. A new one also needs its permission in pkg/transport/access/permissions.go.
var table = []definition{
	{"POST", "/v1/switchover", atLeader, withMessage(switchover), "change the primary gracefully: {to}"},
	{
		"POST", "/v1/failover", atLeader, withMessage(failOver),
		"change the primary without its cooperation: {to}; {to, force, reason, primary_is_stopped, discard}",
	},
	{"PATCH", "/v1/config", atLeader, configure, "change settings, for example {\"paused\": true}"},
	{
		"POST", wire.PathRebuild, atLeader, withMessage(rebuild),
		"rebuild a lost registry from the nodes: {node, reason, force}",
	},
	{"POST", wire.PathFinishUpgrade, atLeader, finishUpgrade, "raise the feature level: older versions are then rejected"},
	{"POST", wire.PathMaps, atLeader, withMessage(createMap), "create a map: {name}"},
	{"DELETE", wire.PathMaps + "/{name}", atLeader, dropMap, "delete a map and all its data: ?yes=NAME"},
	{
		"GET", wire.PathBackup, atLeader, inventory,
		"for understudy backup save: maps, settings, and users with their password hashes",
	},
	{"GET", wire.PathBackupOfMap + "/{name}", atLeader, inventory, "for understudy backup save --map: replica locations"},
	{"PUT", wire.PathBackup, atLeader, withMessage(recordBackup), "for understudy backup save: record a completed backup"},
	{"POST", wire.PathRestore, atLeader, withMessage(beginRestore), "for understudy backup restore: prepare a map"},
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
			"?primary_is_stopped=true: admit a new directory in place of the old one",
	},
	{"DELETE", "/v1/nodes/{name}", atLeader, removeNode, "remove a node from the cluster; a spare takes its place"},
	{"POST", "/v1/nodes/{name}/kill", anywhere, kill, "kill a node's process to simulate a crash"},
	{
		"POST", "/v1/nodes/{name}/freeze", anywhere, withMessage(freeze),
		"suspend a node or monitor process temporarily: {for}",
	},
	{"POST", wire.PathMonitors, atLeader, withMessage(addMonitor), "add a running monitor: {name, address}"},
	{"DELETE", wire.PathMonitors + "/{name}", atLeader, removeMonitor, "remove a monitor"},
	{"POST", wire.PathUsers, atLeader, withMessage(setUser), "add a user or change its permissions: {name, can, map}"},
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

// Index returns a line of text for each order, for the list of paths that GET / shows.
func Index() string {
	var b strings.Builder
	for _, r := range table {
		fmt.Fprintf(&b, "%-15s %-29s %s\n", r.method, r.path, r.summary)
	}
	return b.String()
}

// Route adds the paths of all orders to r.
func Route(r *endpoint.Router, o Options) {
	r.AddAdminRoutes(func(here chi.Router) {
		leader := here.With(o.Membership.AtLeader)
		for _, def := range table {
			to := here
			if def.location == atLeader {
				to = leader
			}
			to.Method(def.method, def.path, handler(r, o, def))
		}
	})
}

// handler returns the HTTP handler of an order. It writes each request and its outcome to the audit log.
func handler(router *endpoint.Router, opts Options, def definition) http.HandlerFunc {
	var serial sync.Mutex
	return func(w http.ResponseWriter, r *http.Request) {
		var response any
		name, err := endpoint.PathName(r)
		o := &request{Options: opts, w: w, r: r, name: name, operator: access.Sender(r), serial: &serial}
		if err == nil {
			err = def.checkCommits(r.Context(), opts.Store)
		}
		if err == nil {
			response, err = def.run(r.Context(), o)
		}
		o.audit(err)
		router.RespondOrFail(w, r, response, err)
	}
}
