package server

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"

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

// copyAnswer is the answer of the checks for a copy of a map. They follow Patroni's convention: a
// load balancer sends requests to the node if the status is 200.
type copyAnswer struct {
	Name     string            `json:"name"`
	Map      string            `json:"map"`
	State    protocol.State    `json:"state,omitempty"` // of the copy; empty: there is none
	Role     protocol.Role     `json:"role"`
	Serving  bool              `json:"serving"`
	Position protocol.Position `json:"position"`
	Reason   string            `json:"reason,omitempty"` // why reads fail, or the monitors refuse this node
}

// copy answers 200 if ok returns true for the map of the query, and the copy answers reads; else
// 503. The state alone is not enough: a node that is cut off keeps it.
func (a *statusAPI) copy(ok func(protocol.MapReport) bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		name := cmp.Or(r.URL.Query().Get("map"), protocol.DefaultMapName)
		hb := a.node.Status()
		m := copyOf(hb, name)
		status, reason := http.StatusServiceUnavailable, a.refusal()
		if ok(m) {
			if err := a.copies.of(a.node, m.Map, hb.Maps).Err(); err != nil {
				reason = err.Error()
			} else {
				status = http.StatusOK
			}
		}
		a.Answer(w, r, status, copyAnswer{
			Name: a.Process.Name, Map: name, State: m.State, Role: m.Role, Serving: m.Serving, Position: m.Position, Reason: reason,
		})
	}
}

// refusal returns why the monitors refuse this node, or "".
func (a *statusAPI) refusal() string {
	if why := a.node.Refusal(); why != "" {
		return "the monitors refuse this node: " + why
	}
	return ""
}

// copyOf returns the node's copy of a map.
func copyOf(hb wire.Heartbeat, name string) protocol.MapReport {
	for _, m := range hb.Maps {
		if m.Name == name {
			return m
		}
	}
	return protocol.MapReport{Role: protocol.RoleNone}
}

func isPrimary(m protocol.MapReport) bool { return m.Role == protocol.RolePrimary && m.Serving }

// isStandby returns true for an in-sync standby. A standby that is catching up has another
// state.
func isStandby(m protocol.MapReport) bool {
	return m.Role == protocol.RoleStandby && m.State == protocol.StateStandby
}

func isServing(m protocol.MapReport) bool { return isPrimary(m) || isStandby(m) }

// copies has a check for each copy that a load balancer has asked for.
type copies struct {
	mu     sync.Mutex // guards checks
	checks map[protocol.MapID]*endpoint.Health
}

// of returns the check of a copy. It forgets those that the node does not have any more.
func (c *copies) of(n statusSource, id protocol.MapID, all []protocol.MapReport) *endpoint.Health {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.checks[id] == nil {
		kept := map[protocol.MapID]*endpoint.Health{id: endpoint.HealthOf(n.Copy(id), id)}
		for _, m := range all {
			if check := c.checks[m.Map]; check != nil {
				kept[m.Map] = check
			}
		}
		c.checks = kept
	}
	return c.checks[id]
}

// readiness is the answer of GET /readyz.
type readiness struct {
	Name   string         `json:"name"`
	State  protocol.State `json:"state"`
	Reason string         `json:"reason,omitempty"` // why the node is not ready, or the monitors refuse it
}

// readyz answers 200 if no map waits for this node, so that a rolling restart can go on with the
// next one.
func (a *statusAPI) readyz(w http.ResponseWriter, r *http.Request) {
	hb := a.node.Status()
	refusal, unready := a.refusal(), unready(hb)
	status := http.StatusOK
	if unready != "" || refusal != "" && hb.State == protocol.StateSpare {
		status = http.StatusServiceUnavailable
	}
	a.Answer(w, r, status, readiness{a.Process.Name, hb.State, cmp.Or(refusal, unready)})
}

// unready returns what keeps a node from being ready, or "". Copies that no map needs do not.
func unready(hb wire.Heartbeat) string {
	for _, m := range hb.Maps {
		if !isServing(m) && m.State != protocol.StateSpare && m.State != protocol.StateFollower {
			return fmt.Sprintf("the copy of map %s is not in sync: its state is %s", m.Name, m.State)
		}
	}
	if hb.State == protocol.StateStarting {
		return "this node has not heard of the cluster yet"
	}
	return ""
}

// livez answers 200 while all of the node's goroutines run.
func (a *statusAPI) livez(w http.ResponseWriter, r *http.Request) {
	status, answer := http.StatusOK, map[string]string{"name": a.Process.Name}
	if err := a.node.Alive(); err != nil {
		status, answer["reason"] = http.StatusServiceUnavailable, err.Error()
	}
	a.Answer(w, r, status, answer)
}

// PrimaryAddress implements statusSource: the primary of the default map.
func (n *node) PrimaryAddress() string {
	view, _ := n.view(protocol.DefaultMap)
	if view.Primary.Address == n.opts.Address() {
		return ""
	}
	return view.Primary.Address
}

// Refusal implements statusSource.
func (n *node) Refusal() string {
	if why := n.refusal.Load(); why != nil {
		return why.Detail
	}
	return ""
}

// Copy implements [statusSource].
func (n *node) Copy(id protocol.MapID) kv.Service { return own{n, id} }

// Alive implements statusSource.
func (n *node) Alive() error { return n.maps.Alive() }

// Kill implements statusSource.
func (n *node) Kill() { n.opts.Kill() }
