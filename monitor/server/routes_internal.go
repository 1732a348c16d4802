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

// connID identifies a connection that carries heartbeats, by its address in memory. It has a field, because values
// of size zero may share one address.
type connID struct{ _ byte }

// heartbeats receives a node's heartbeats on one connection. The rules use the end of the
// connection as an early sign of a failure.
func (a *api) heartbeats(w http.ResponseWriter, r *http.Request) {
	conn, peer := new(connID), access.PeerOf(r.Context())
	upgraded := a.receiver.Serve(w, r, func(beat []byte, maps *protocol.NodeReport) (*wire.Assignment, error) {
		hb, err := decodeHeartbeat(beat)
		if err != nil {
			return nil, err
		}
		// On an encrypted connection the sender is known, and a node may report only about itself.
		sender := access.Peer{Encrypted: true, Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Incarnation: hb.Incarnation}
		if peer.Encrypted && peer != sender {
			err := problem.Errorf(problem.Forbidden, "heartbeat for %s was sent by %s", hb.Name, peer.Name)
			a.users.AuditDenial(r.Context(), "heartbeat", hb.Name, err)
			return nil, err
		}
		// The message may have only the changes. The receiver has merged them into the connection's whole lists.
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
	if err := decodeMessage(data, hb, &hb.V); err != nil {
		return nil, err
	}
	if err := protocol.CheckNode(hb.Name, hb.UUID, hb.Incarnation, hb.Address); err != nil {
		return nil, err
	}
	return hb, nil
}

// propose applies a primary's proposal to the registry. A node may propose only the changes of which it is the
// primary.
func (a *api) propose(w http.ResponseWriter, r *http.Request) (any, error) {
	p := new(wire.Proposal)
	if err := readMessage(w, r, p, &p.V); err != nil {
		return nil, err
	}
	peer := access.PeerOf(r.Context())
	for _, change := range p.Changes() {
		if by := change.Primary; peer.Role == access.RoleNode && (peer.UUID != by.UUID || peer.Incarnation != by.Incarnation) {
			return nil, problem.Errorf(problem.Forbidden, "proposal for another node was sent by %s", peer.Name)
		}
	}
	return a.coordinator.Propose(r.Context(), p)
}

// queryPeer exchanges descriptions with another monitor.
func (a *api) queryPeer(w http.ResponseWriter, r *http.Request) (any, error) {
	var who wire.MonitorSelf
	if err := readMessage(w, r, &who, &who.V); err != nil {
		return nil, err
	}
	self := a.membership.QueryPeer(who)
	self.Waits, self.Reports = a.requests.local.Read(), a.requests.reports.Read()
	self.LibraryWaits = a.requests.library.Read()
	return self, nil
}

// join admits a monitor that asks for it.
func (a *api) join(w http.ResponseWriter, r *http.Request) (any, error) {
	var who wire.MonitorSelf
	if err := readMessage(w, r, &who, &who.V); err != nil {
		return nil, err
	}
	if err := a.membership.Join(r.Context(), who); err != nil {
		return nil, err
	}
	return a.membership.Self(), nil
}

// testBucket tests a bucket that the leader wants to add.
func (a *api) testBucket(w http.ResponseWriter, r *http.Request) (any, error) {
	var test wire.BucketTest
	if err := readMessage(w, r, &test, &test.V); err != nil {
		return nil, err
	}
	return test, a.membership.TestBucket(r.Context(), test.URL)
}

// readMessage reads the request's body, and decodes it as decodeMessage does.
func readMessage(w http.ResponseWriter, r *http.Request, message any, v *int) error {
	data, err := web.ReadJSON(w, r, wire.MaxAdminRequest)
	if err != nil {
		return err
	}
	return decodeMessage(data, message, v)
}

// decodeMessage decodes a message and checks its format version. v must point to the message's field V. If the
// message is invalid and has another version, the error names the version, which is the likely cause.
func decodeMessage(data []byte, message any, v *int) error {
	err := json.Unmarshal(data, message)
	if err == nil {
		return wire.CheckFormat(*v)
	}
	var version struct {
		V *int `json:"v"`
	}
	if json.Unmarshal(data, &version) == nil && version.V != nil {
		if err := wire.CheckFormat(*version.V); err != nil {
			return err
		}
	}
	return problem.Errorf(problem.BadRequest, "invalid message: %v", err)
}
