package server

import (
	"cmp"
	"fmt"
	"net/http"
	"sync"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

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
