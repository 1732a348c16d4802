package server

import (
	"context"
	"net/http"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/wire"
)

// apiCoordinator answers the requests. Its methods may be called concurrently.
type apiCoordinator interface {
	// Heartbeat processes a heartbeat and returns the registry's state. It never waits for a
	// disk. conn identifies the connection.
	Heartbeat(conn any, hb *wire.Heartbeat) (*wire.Assignment, error)
	// ConnClosed tells that a connection for heartbeats was closed. It does not block.
	ConnClosed(conn any)
	// Propose applies a primary's proposal to the registry.
	Propose(ctx context.Context, p *wire.Proposal) (wire.ProposalAnswer, error)
	// Cluster returns the current status, and History the past events.
	Cluster() wire.Cluster
	History() wire.History
	// Latest returns the primary and the history, oldest event first, which must not be
	// modified. The channel is closed at the next change, and nil after the monitor has
	// stopped.
	Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{})
	// Explain returns which nodes could take over, and why others could not.
	Explain() (wire.Explain, error)
	// Witnesses returns the nodes' reports, from which a lost registry could be rebuilt.
	Witnesses() (wire.Witnesses, error)
	// MapView returns the status of a map by its name.
	MapView(name string) (wire.MapView, error)
	Users() wire.Users
	// Ready returns why this monitor cannot do its work now, or nil.
	Ready() error
}

// apiMembership manages the monitors. Its methods may be called concurrently.
type apiMembership interface {
	// AtLeader runs next at the leading monitor.
	AtLeader(next http.Handler) http.Handler
	// Self describes this monitor. Meet does too, in answer to another monitor's description.
	Self() wire.MonitorSelf
	Meet(who wire.MonitorSelf) wire.MonitorSelf
	// Join admits a monitor that asks for it. Only the leader can do that.
	Join(ctx context.Context, who wire.MonitorSelf) error
}

// apiOptions are what [addPaths] needs.
type apiOptions struct {
	Coordinator apiCoordinator
	Membership  apiMembership
	Raft        http.Handler  // accepts the registry's connections
	Users       *access.Users // tells which maps a user may see; nil: all
	Requests    *requests
	Orders      string // lines of the index about operators' orders
}

// api has the handlers.
type api struct {
	*endpoint.Router
	users       *access.Users
	coordinator apiCoordinator
	membership  apiMembership
	requests    *requests
	beats       heartbeat.Receiver
}

// addPaths adds the paths to r.
func addPaths(r *endpoint.Router, o apiOptions) {
	a := &api{Router: r, coordinator: o.Coordinator, membership: o.Membership, users: o.Users, requests: o.Requests}
	r.Hint = ": GET / lists all paths"
	r.Get(wire.PathHeartbeat, a.heartbeats)
	r.Get("/v1/cluster", show(a, a.coordinator.Cluster))
	r.Get("/v1/history", show(a, a.coordinator.History))
	r.Get(wire.PathMaps, a.reply(a.maps))
	r.Get(wire.PathMaps+"/{name}", a.reply(a.oneMap))
	r.Get(wire.PathUsers, show(a, a.coordinator.Users))
	r.Get(wire.PathEvents, a.events)
	r.Post(wire.PathWaited, a.reply(a.waited))
	r.Post(wire.PathMeet, a.reply(a.meet))
	r.Method(http.MethodGet, wire.PathRaft, o.Raft)
	r.Group(func(r chi.Router) {
		r.Use(a.membership.AtLeader)
		r.Post(wire.PathJoin, a.reply(a.join))
		r.Post(wire.PathProposal, a.reply(a.propose))
		r.Get("/v1/explain", result(a, a.coordinator.Explain))
		r.Get(wire.PathAdopt, result(a, a.coordinator.Witnesses))
	})

	r.Check("/livez", live)
	r.Check("/readyz", a.ready)
	for _, path := range []string{"/primary", "/replica", "/standby", "/read-only"} {
		r.Check(path, a.noCopy)
	}
	r.Options("/", live)
	r.Get(page.Path, page.Index(a.users, index(o.Orders)))
	r.Get(page.PathView, a.view)
}
