package server

import (
	"encoding/json"
	"net/http"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// token identifies a connection that carries heartbeats. It is not empty, because empty values
// may share one address.
type token struct{ _ byte }

// heartbeats receives a node's heartbeats on one connection. The rules use the end of the
// connection as an early sign of a failure.
func (a *api) heartbeats(w http.ResponseWriter, r *http.Request) {
	conn, peer := new(token), access.PeerOf(r.Context())
	upgraded := a.beats.Serve(w, r, func(beat []byte, maps *protocol.NodeReport) (*wire.Assignment, error) {
		hb, err := decodeHeartbeat(beat)
		if err != nil {
			return nil, err
		}
		if sender := (access.Peer{Encrypted: true, Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Boot: hb.Boot}); peer.Encrypted && peer != sender {
			return nil, problem.Errorf(problem.Forbidden, "a heartbeat of %s came from %s", hb.Name, peer.Name)
		}
		hb.State, hb.Maps, hb.Dropped = maps.State, maps.Maps, maps.Dropped
		return a.coordinator.Heartbeat(conn, hb)
	})
	if upgraded {
		a.coordinator.ConnClosed(conn)
	}
}

// decodeHeartbeat decodes a heartbeat. It ignores unknown fields, which a newer release may
// send.
func decodeHeartbeat(data []byte) (*wire.Heartbeat, error) {
	hb := new(wire.Heartbeat)
	if err := decode(data, hb, &hb.V); err != nil {
		return nil, err
	}
	if err := protocol.CheckNode(hb.Name, hb.UUID, hb.Boot, hb.Address); err != nil {
		return nil, err
	}
	return hb, nil
}

// propose applies a primary's proposal to the registry.
func (a *api) propose(w http.ResponseWriter, r *http.Request) (any, error) {
	p := new(wire.Proposal)
	if err := read(w, r, p, &p.V); err != nil {
		return nil, err
	}
	peer := access.PeerOf(r.Context())
	for _, change := range p.Changes() {
		if by := change.Primary; peer.Role == access.RoleNode && (peer.UUID != by.UUID || peer.Boot != by.Boot) {
			return nil, problem.Errorf(problem.Forbidden, "a proposal of another node came from %s", peer.Name)
		}
	}
	return a.coordinator.Propose(r.Context(), p)
}

// meet exchanges descriptions with another monitor.
func (a *api) meet(w http.ResponseWriter, r *http.Request) (any, error) {
	var who wire.MonitorSelf
	if err := read(w, r, &who, &who.V); err != nil {
		return nil, err
	}
	self := a.membership.Meet(who)
	self.Waits = a.requests.own.Read()
	return self, nil
}

// join admits a monitor that asks for it.
func (a *api) join(w http.ResponseWriter, r *http.Request) (any, error) {
	var who wire.MonitorSelf
	if err := read(w, r, &who, &who.V); err != nil {
		return nil, err
	}
	if err := a.membership.Join(r.Context(), who); err != nil {
		return nil, err
	}
	return a.membership.Self(), nil
}

// read reads a message, and decodes it as decode does.
func read(w http.ResponseWriter, r *http.Request, message any, v *int) error {
	data, err := web.ReadBody(w, r, wire.MaxOrder, nil)
	if err != nil {
		return err
	}
	return decode(data, message, v)
}

// decode decodes a message and checks its format version, which ends up in v. If the message is
// invalid, a different version is the more useful error.
func decode(data []byte, message any, v *int) error {
	err := json.Unmarshal(data, message)
	if err == nil {
		return wire.CheckFormat(*v)
	}
	var version struct {
		V *int `json:"v"`
	}
	if json.Unmarshal(data, &version) == nil && version.V != nil {
		if other := wire.CheckFormat(*version.V); other != nil {
			return other
		}
	}
	return problem.Errorf(problem.BadRequest, "the message is not valid: %v", err)
}
