package server

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"sync"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/daemon/httpapi"
	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// statusSource is what the status paths need from a node. Tests replace it with a fake. Its methods may be called
// concurrently.
type statusSource interface {
	// Status returns the node's present heartbeat. It never waits for the disk or the network.
	Status() wire.Heartbeat
	// Peers returns what the node sees of the other nodes.
	Peers() []wire.Peer
	// PrimaryAddress returns the host:port of the default map's primary. It returns "" if that is this node, or is
	// not known.
	PrimaryAddress() string
	// Rejection returns why the monitors refuse this node, or the zero value.
	Rejection() problem.Error
	// Copy returns this node's copy of a map for reading. Without a copy, each read fails.
	Copy(id protocol.MapID) kv.Service
	// Alive returns an error if a replica of the node hangs.
	Alive() error
	// Kill ends the process at once, as a crash would.
	Kill()
}

// statusAPI has the handlers of the paths on which a node reports about itself: to operators, monitors, load
// balancers and supervisors.
type statusAPI struct {
	*endpoint.Router
	users  *access.Users
	node   statusSource
	checks healthChecks
}

// addStatusRoutes adds the paths of [statusAPI] to a router. users decides which callers may read the status at "/".
func addStatusRoutes(r *endpoint.Router, users *access.Users, n statusSource) {
	a := &statusAPI{Router: r, users: users, node: n}
	r.NotFoundHint = fmt.Sprintf(", because %s is a node: use a monitor for admin requests, history and explanations. "+
		"A node serves data at %s and %s/KEY, other maps at %s/NAME/state and %[4]s/NAME/kv/KEY, "+
		"and its own status at /status",
		r.Process.Name, httpapi.PathState, httpapi.PathKeys, httpapi.PathMaps)
	r.Get(uiserver.Path, uiserver.Index(users, a.serveStatus))
	r.Get("/status", a.serveStatus)
	r.Get(wire.PathProbe, a.serveHeartbeat)
	r.AddCheck("/primary", a.roleCheck(isPrimary))
	r.AddCheck("/replica", a.roleCheck(isStandby))
	r.AddCheck("/standby", a.roleCheck(isStandby))
	r.AddCheck("/read-only", a.roleCheck(isServing))
	r.AddCheck("/readyz", a.serveReadyz)
	r.AddCheck("/livez", a.serveLivez)
	r.Options("/", a.serveLivez)
	r.AddAdminRoutes(func(m chi.Router) { m.Post("/v1/kill", a.serveKill) })
}

// statusResponse is the answer of GET /status.
type statusResponse struct {
	wire.Heartbeat
	PrimaryAddress string      `json:"primary_address"`
	Peers          []wire.Peer `json:"peers"`
}

// serveStatus answers GET /status. The JSON is indented, because people read it.
func (a *statusAPI) serveStatus(w http.ResponseWriter, r *http.Request) {
	hb := a.node.Status()
	protocol.SortMaps(hb.Maps, func(m protocol.MapReport) string { return m.Name })
	text, err := json.MarshalIndent(statusResponse{hb, a.node.PrimaryAddress(), a.node.Peers()}, "", "  ")
	if err != nil {
		a.Fail(w, r, err)
		return
	}
	web.WriteJSON(w, http.StatusOK, append(text, '\n'))
}

// serveHeartbeat answers the probe of a monitor, or the poll of another node.
func (a *statusAPI) serveHeartbeat(w http.ResponseWriter, r *http.Request) {
	hb := a.node.Status()
	switch only := r.URL.Query().Get("only"); only {
	case "":
	case protocol.DefaultMapName:
		hb.Maps = slices.DeleteFunc(hb.Maps, func(m protocol.MapReport) bool { return m.Map != protocol.DefaultMap })
	default:
		web.WriteError(w, problem.Errorf(problem.BadRequest,
			"invalid only=%q: use only=default or omit the parameter", only))
		return
	}
	a.Respond(w, r, http.StatusOK, hb)
}

// serveKill ends the process as a crash would. It flushes its answer first, because nothing is sent afterwards.
func (a *statusAPI) serveKill(w http.ResponseWriter, r *http.Request) {
	if err := a.MayKill(); err != nil {
		a.Fail(w, r, err)
		return
	}
	a.Respond(w, r, http.StatusAccepted, wire.Killed{Node: a.Process.Name})
	if err := http.NewResponseController(w).Flush(); err != nil {
		a.Process.Log.Debug().Err(err).Msg("client disconnected")
	}
	a.Users.Audit(r.Context(), access.AuditAdmin, "kill", a.Process.Name).Msg("killed on request")
	a.node.Kill()
}

// roleCheckResponse is the answer of [statusAPI.roleCheck].
type roleCheckResponse struct {
	Name     string            `json:"name"`
	Map      string            `json:"map"`
	State    protocol.State    `json:"state,omitempty"` // of the copy; empty if there is none
	Role     protocol.Role     `json:"role"`
	Serving  bool              `json:"serving"`
	Position protocol.Position `json:"position"`
	Reason   string            `json:"reason,omitempty"` // why reads fail, or why the monitors refuse this node
}

// roleCheck returns the handler of a check such as /primary. These checks follow Patroni's convention: a load
// balancer sends requests to the node if the status is 200.
//
// The status is 200 if hasRole accepts the copy of the map in the query, and that copy answers a linearizable read.
// Otherwise it is 503. The role alone is not enough, because a node that is cut off keeps it.
//
// The status shows that a map exists. So only the default map can be checked without a login, and for a user without
// the right, another map looks like one that does not exist.
func (a *statusAPI) roleCheck(hasRole func(protocol.MapReport) bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		name := cmp.Or(r.URL.Query().Get("map"), protocol.DefaultMapName)
		hb := a.node.Status()
		m := reportOf(hb, name)
		denied := a.users.MayCheck(r.Context(), m.Map)
		if denied != nil && name != protocol.DefaultMapName {
			if problem.CodeOf(denied) == problem.Unauthenticated {
				a.Fail(w, r, denied)
				return
			}
			m = reportOf(wire.Heartbeat{}, name)
		}
		status, reason := http.StatusServiceUnavailable, a.rejection()
		if hasRole(m) {
			if err := a.checks.of(a.node, m.Map, hb.Maps).Err(); err != nil {
				reason = err.Error()
			} else {
				status = http.StatusOK
			}
		}
		if status == http.StatusOK && denied == nil {
			w.Header().Set(wire.HeaderEpoch, strconv.FormatUint(uint64(m.Epoch), 10))
		}
		a.Respond(w, r, status, roleCheckResponse{
			Name:     a.Process.Name,
			Map:      name,
			State:    m.State,
			Role:     m.Role,
			Serving:  m.Serving,
			Position: m.Position,
			Reason:   reason,
		})
	}
}

// rejection returns a sentence that says why the monitors refuse this node, or "".
func (a *statusAPI) rejection() string {
	if reason := a.node.Rejection().Detail; reason != "" {
		return "the monitors reject this node: " + reason
	}
	return ""
}

// reportOf returns the report of the named map in a heartbeat. Without a copy, the report has no role.
func reportOf(hb wire.Heartbeat, name string) protocol.MapReport {
	for _, m := range hb.Maps {
		if m.Name == name {
			return m
		}
	}
	return protocol.MapReport{Role: protocol.RoleNone}
}

func isPrimary(m protocol.MapReport) bool { return m.Role == protocol.RolePrimary && m.Serving }

// isStandby reports whether a copy is a standby in sync. A standby that is catching up has another state.
func isStandby(m protocol.MapReport) bool {
	return m.Role == protocol.RoleStandby && m.State == protocol.StateStandby
}

func isServing(m protocol.MapReport) bool { return isPrimary(m) || isStandby(m) }

// healthChecks holds an [endpoint.Health] for each copy that a load balancer has asked about. All requests for one
// copy share it, so that at most one read is under way for them.
type healthChecks struct {
	mu   sync.Mutex // guards byID
	byID map[protocol.MapID]*endpoint.Health
}

// of returns the check of a copy, and creates it if necessary. Then it also drops the checks of the maps that are
// not in all, which bounds their number.
func (h *healthChecks) of(n statusSource, id protocol.MapID, all []protocol.MapReport) *endpoint.Health {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.byID[id] == nil {
		kept := map[protocol.MapID]*endpoint.Health{id: endpoint.HealthOf(n.Copy(id), id)}
		for _, m := range all {
			if check := h.byID[m.Map]; check != nil {
				kept[m.Map] = check
			}
		}
		h.byID = kept
	}
	return h.byID[id]
}

// readiness is the answer of GET /readyz.
type readiness struct {
	Name   string         `json:"name"`
	State  protocol.State `json:"state"`
	Reason string         `json:"reason,omitempty"` // why the node is not ready, or why the monitors refuse it
	// Rejection is the error code with which the monitors reject the node, if they do.
	Rejection problem.Code `json:"rejection,omitempty"`
}

// serveReadyz answers 200 if no map waits for this node, so that a rolling restart can go on with the next node. A
// node that the monitors refuse is still ready while a map uses it.
func (a *statusAPI) serveReadyz(w http.ResponseWriter, r *http.Request) {
	hb := a.node.Status()
	rejection, unready := a.rejection(), checkReady(hb)
	status := http.StatusOK
	if unready != nil || (rejection != "" && hb.State == protocol.StateSpare) {
		status = http.StatusServiceUnavailable
	}
	a.Respond(w, r, status, readiness{a.Process.Name, hb.State, cmp.Or(rejection, problem.Text(unready)), a.node.Rejection().Code})
}

// checkReady returns an error if a node is not ready. Stray replicas and those of an asynchronous standby do not
// count, because no write waits for them.
func checkReady(hb wire.Heartbeat) error {
	if err := hb.Disk.Check(hb.Name); err != nil {
		return err
	}
	for _, m := range hb.Maps {
		if !isServing(m) && m.State != protocol.StateSpare && m.State != protocol.StateAsync {
			return fmt.Errorf("the replica of map %s is not in sync: its state is %s", m.Name, m.State)
		}
	}
	if hb.State == protocol.StateStarting {
		return errors.New("this node has not received the cluster state yet")
	}
	return nil
}

// serveLivez answers 200 unless a replica hangs. A supervisor restarts the process otherwise.
func (a *statusAPI) serveLivez(w http.ResponseWriter, r *http.Request) {
	status, response := http.StatusOK, map[string]string{"name": a.Process.Name}
	if err := a.node.Alive(); err != nil {
		status = http.StatusServiceUnavailable
		response["reason"] = err.Error()
	}
	a.Respond(w, r, status, response)
}

// PrimaryAddress implements [statusSource].
func (n *node) PrimaryAddress() string {
	route, _ := n.route(protocol.DefaultMap)
	if route.Primary.Address == n.opts.Address() {
		return ""
	}
	return route.Primary.Address
}

// Rejection implements [statusSource].
func (n *node) Rejection() problem.Error {
	if reason := n.rejection.Load(); reason != nil {
		return *reason
	}
	return problem.Error{}
}

// Copy implements [statusSource].
func (n *node) Copy(id protocol.MapID) kv.Service { return localService{n, id} }

// Alive implements [statusSource].
func (n *node) Alive() error { return n.replicas.Alive() }

// Kill implements [statusSource].
func (n *node) Kill() { n.opts.Kill() }
