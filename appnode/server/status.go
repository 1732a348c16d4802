package server

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/daemon/httpapi"
	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// statusSource provides the node's state. Its methods may be called concurrently.
type statusSource interface {
	// Status returns the node's heartbeat. It never blocks.
	Status() wire.Heartbeat
	// Peers returns the node's views of the others.
	Peers() []wire.Peer
	// PrimaryAddress returns the primary's host:port, or "" if it is unknown.
	PrimaryAddress() string
	// Refusal returns why the monitors refuse this node, or "".
	Refusal() string
	// Copy returns this node's copy of a map for reading. Without one, each read fails.
	Copy(id protocol.MapID) kv.Service
	// Alive returns an error if one of the node's goroutines hangs.
	Alive() error
	// Kill ends the process at once, as a crash would.
	Kill()
}

// statusAPI has the handlers.
type statusAPI struct {
	*endpoint.Router
	node   statusSource
	copies copies
}

// addStatusPaths adds the paths to r. users may read the status.
func addStatusPaths(r *endpoint.Router, users *access.Users, n statusSource) {
	a := &statusAPI{Router: r, node: n}
	r.Hint = fmt.Sprintf(", because %s is a node: name a monitor for orders and the state of the cluster. A node has data at %s and %s/KEY, that of other maps at %s/NAME/state and %[4]s/NAME/kv/KEY, and its own status at /status",
		r.Process.Name, httpapi.PathState, httpapi.PathKeys, httpapi.PathMaps)
	r.Get(page.Path, page.Index(users, a.status))
	r.Get("/status", a.status)
	r.Get(wire.PathProbe, a.heartbeat)
	r.Check("/primary", a.copy(isPrimary))
	r.Check("/replica", a.copy(isStandby))
	r.Check("/standby", a.copy(isStandby))
	r.Check("/read-only", a.copy(isServing))
	r.Check("/readyz", a.readyz)
	r.Check("/livez", a.livez)
	r.Options("/", a.livez)
	r.Orders(func(m chi.Router) { m.Post("/v1/kill", a.kill) })
}

// self is the answer of GET /status.
type self struct {
	wire.Heartbeat
	PrimaryAddress string      `json:"primary_address"`
	Peers          []wire.Peer `json:"peers"`
}

func (a *statusAPI) status(w http.ResponseWriter, r *http.Request) {
	hb := a.node.Status()
	protocol.SortMaps(hb.Maps, func(m protocol.MapReport) string { return m.Name })
	text, err := json.MarshalIndent(self{hb, a.node.PrimaryAddress(), a.node.Peers()}, "", "  ")
	if err != nil {
		a.Fail(w, r, err)
		return
	}
	web.WriteJSON(w, http.StatusOK, append(text, '\n'))
}

// heartbeat answers a monitor's probe.
func (a *statusAPI) heartbeat(w http.ResponseWriter, r *http.Request) {
	hb := a.node.Status()
	switch only := r.URL.Query().Get("only"); only {
	case "":
	case protocol.DefaultMapName:
		hb.Maps = slices.DeleteFunc(hb.Maps, func(m protocol.MapReport) bool { return m.Map != protocol.DefaultMap })
	default:
		web.WriteError(w, problem.Errorf(problem.BadRequest, "only=%q is not known: give only=default, or leave it out", only))
		return
	}
	a.Answer(w, r, http.StatusOK, hb)
}

// kill answers, then ends the process at once.
func (a *statusAPI) kill(w http.ResponseWriter, r *http.Request) {
	if err := a.MayKill(); err != nil {
		a.Fail(w, r, err)
		return
	}
	a.Answer(w, r, http.StatusAccepted, wire.Killed{Node: a.Process.Name})
	if err := http.NewResponseController(w).Flush(); err != nil {
		a.Process.Log.Debug().Err(err).Msg("client went away")
	}
	a.Process.Log.Warn().Str("client", access.Sender(r)).Msg("killed on request")
	a.node.Kill()
}
