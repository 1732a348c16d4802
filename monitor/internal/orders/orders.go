// Package orders carries out the orders of operators. An order is a row of the table and a function
// in a file of its own.
//
// Most orders change the registry. The monitor's rules decide, the monitors agree ([order.propose]),
// and the answer waits for a short time until the nodes follow ([order.await]).
package orders

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// Registry is what the monitors have agreed on. Its methods may be called concurrently.
type Registry interface {
	State() registry.Registry
	Apply(ctx context.Context, c registry.Command) (registry.Registry, error)
}

// Coordinator runs the monitor's rules. Its methods may be called concurrently.
type Coordinator interface {
	// Event runs fn as one event of the rules. fn must not block.
	Event(fn func(m *failover.Monitor, now time.Time)) error
	// Change changes a primary. begin gives the order to the rules and returns its number.
	Change(ctx context.Context, begin func(m *failover.Monitor, now time.Time) (uint64, error)) (failover.Failover, error)
	// Latest returns the primary of every map, and a channel that is closed at the next change. It is
	// nil after the monitor has stopped.
	Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{})
	// Cluster returns the current status.
	Cluster() wire.Cluster
	// Witnesses returns the last report of every node, including refused ones.
	Witnesses() (wire.Witnesses, error)
	// Call sends an order to a process, which does not carry it out after limit.
	Call(ctx context.Context, limit time.Duration, address, path string, message, answer any) error
}

// Membership manages the monitors. Its methods may be called concurrently.
type Membership interface {
	// AtLeader runs next at the leading monitor.
	AtLeader(next http.Handler) http.Handler
	// Add adds a running monitor, and Remove removes one. Only the leader can do that.
	Add(ctx context.Context, o wire.MonitorOrder) error
	Remove(ctx context.Context, name string) error
	// AddressOf returns the host:port of a monitor.
	AddressOf(name string) (string, bool)
}

// Options are what [Route] needs.
type Options struct {
	Registry    Registry
	Coordinator Coordinator
	Membership  Membership
}

// row is an order: where it arrives, and what it does.
type row struct {
	method, path string
	place        place
	do           do
	does         string // for the index
}

// do carries out an order, and returns the answer.
type do func(ctx context.Context, o *order) (any, error)

// with returns a do that needs the message T. An empty one is an order without options.
func with[T any](fn func(ctx context.Context, o *order, message T) (any, error)) do {
	return func(ctx context.Context, o *order) (any, error) {
		message, err := endpoint.ReadOrder[T](o.w, o.r)
		if err != nil {
			return nil, err
		}
		return fn(ctx, o, message)
	}
}

// place says which monitor carries out an order.
type place bool

const (
	atLeader place = true // others pass it on
	anywhere place = false
)

var table = []row{
	{"POST", "/v1/switchover", atLeader, with(switchover), "change the primary while it cooperates: {to}"},
	{"POST", "/v1/failover", atLeader, with(failOver), "change the primary without its cooperation: {to}; {to, force, reason, primary_is_stopped}"},
	{"PATCH", "/v1/config", atLeader, configure, "change settings, for example {\"paused\": true}"},
	{"POST", wire.PathAdopt, atLeader, with(adopt), "rebuild a lost registry from the nodes: {node, reason, force}"},
	{"POST", wire.PathMaps, atLeader, with(createMap), "create a map: {name}"},
	{"DELETE", wire.PathMaps + "/{name}", atLeader, dropMap, "drop a map with all its data: ?yes=NAME"},
	{"GET", wire.PathBackup, atLeader, inventory, "for client -backup: maps, settings, and users with the hashes of their passwords"},
	{"POST", wire.PathRestore, atLeader, with(beginRestore), "for client -restore: prepare a map"},
	{"PUT", wire.PathRestore, atLeader, with(endRestore), "for client -restore: make maps visible, set users and settings"},
	{"PUT", "/v1/nodes/{name}/maintenance", atLeader, with(maintain), "take a node out of the in-sync sets: {on}"},
	{"POST", "/v1/nodes/{name}/moved", atLeader, moved, "record that a node's data directory was moved to its current address"},
	{"DELETE", "/v1/nodes/{name}", atLeader, remove, "remove a node from the cluster; a spare takes its place"},
	{"POST", "/v1/nodes/{name}/kill", anywhere, kill, "end a node's process at once, as a crash would"},
	{"POST", "/v1/nodes/{name}/freeze", anywhere, with(freeze), "stop the process of a node or a monitor for a while: {for}"},
	{"POST", wire.PathMonitors, atLeader, with(addMonitor), "add a monitor that is running: {name, address}"},
	{"DELETE", wire.PathMonitors + "/{name}", atLeader, removeMonitor, "remove a monitor"},
	{"POST", wire.PathUsers, atLeader, with(setUser), "add a user, or give it other rights: {name, can, map}"},
	{"DELETE", wire.PathUsers + "/{name}", atLeader, with(changeUser(registry.UserRemove)), "remove a user"},
	{"POST", wire.PathUsers + "/{name}" + wire.PathPassword, atLeader, with(changeUser(registry.UserNewPassword)), "make a second password"},
	{"DELETE", wire.PathUsers + "/{name}" + wire.PathPassword, atLeader, with(changeUser(registry.UserDropOldPassword)), "end the older password"},
}

// Index has a line for each order, for people who look for its path.
func Index() string {
	var b strings.Builder
	for _, r := range table {
		fmt.Fprintf(&b, "%-15s %-29s %s\n", r.method, r.path, r.does)
	}
	return b.String()
}

// Route adds the paths of all orders to r.
func Route(r *endpoint.Router, o Options) {
	r.Orders(func(here chi.Router) {
		leader := here.With(o.Membership.AtLeader)
		for _, row := range table {
			to := here
			if row.place == atLeader {
				to = leader
			}
			to.Method(row.method, row.path, handler(r, o, row))
		}
	})
}

// handler carries out an order. It logs each one, with the operator and the outcome.
func handler(router *endpoint.Router, opts Options, row row) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var answer any
		name, err := endpoint.Name(r)
		o := &order{Options: opts, w: w, r: r, name: name, by: access.Sender(r)}
		if err == nil {
			answer, err = row.do(r.Context(), o)
		}
		line, result := router.Process.Log.Warn().Str("order", r.Method+" "+r.URL.Path).Str("by", o.by), "order carried out"
		if o.detail != "" {
			line = line.Str("detail", o.detail)
		}
		if err != nil {
			line, result = line.Str("because", err.Error()), "order not carried out"
		}
		line.Msg(result)
		router.Done(w, r, answer, err)
	}
}
