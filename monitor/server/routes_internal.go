package server

import (
	"encoding/json"
	"net/http"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// connID identifies a heartbeat connection by pointer identity. It is not empty because distinct zero-size values may
// share an address.
type connID struct{ _ byte }

// heartbeats receives a node's heartbeats over one connection. The failover rules treat a closed connection as an early
// sign of failure.
func (a *api) heartbeats(w http.ResponseWriter, r *http.Request) {
	conn, peer := new(connID), access.PeerFromContext(r.Context())
	err := a.receiver.Serve(w, r, func(beat []byte, maps *protocol.NodeReport) (*wire.Assignment, error) {
		hb, err := decodeHeartbeat(beat)
		if err != nil {
			return nil, err
		}
		// An encrypted connection authenticates the sender, which may report only on itself.
		sender := access.Peer{Encrypted: true, Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Incarnation: hb.Incarnation}
		if peer.Encrypted && peer != sender {
			err := problem.Errorf(problem.Forbidden, "heartbeat for %s was sent by %s", hb.Name, peer.Name)
			a.users.AuditDenial(r.Context(), "heartbeat", hb.Name, err)
			return nil, err
		}
		// The message may be a delta, so use the full lists that the receiver has accumulated for the connection.
		hb.State, hb.Maps, hb.Dropped = maps.State, maps.Maps, maps.Dropped

		assignment, err := a.coordinator.Heartbeat(conn, hb)
		if err != nil {
			return nil, err
		}
		a.membership.HandleNodeHeartbeat(&hb.NodeReport)
		return assignment, nil
	})
	if err != nil {
		a.Process.Log.Warn().Func(logs.Sampled()).Str("address", r.RemoteAddr).Err(err).Msg("heartbeat connection rejected")
		return
	}
	a.coordinator.ConnClosed(conn)
}

// decodeHeartbeat decodes and validates a heartbeat. Unknown fields are ignored for forward compatibility.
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

// propose applies a primary's proposal to the registry. A node may propose only changes that name it as the primary.
func (a *api) propose(w http.ResponseWriter, r *http.Request) (any, error) {
	p := new(wire.Proposal)
	if err := readMessage(w, r, p, &p.V); err != nil {
		return nil, err
	}
	peer := access.PeerFromContext(r.Context())
	for _, change := range p.Changes() {
		primary := change.Primary
		if peer.Role == access.RoleNode && (peer.UUID != primary.UUID || peer.Incarnation != primary.Incarnation) {
			return nil, problem.Errorf(problem.Forbidden, "proposal for another node was sent by %s", peer.Name)
		}
	}
	return a.coordinator.Propose(r.Context(), p)
}

// queryPeer exchanges status with another monitor.
func (a *api) queryPeer(w http.ResponseWriter, r *http.Request) (any, error) {
	var report wire.MonitorReport
	if err := readMessage(w, r, &report, &report.V); err != nil {
		return nil, err
	}
	self := a.membership.QueryPeer(report)
	self.RequestStats = a.requests.local.Read()
	self.LibraryStats = a.requests.library.Read()
	return self, nil
}

// join handles a monitor's request to join the registry.
func (a *api) join(w http.ResponseWriter, r *http.Request) (any, error) {
	var report wire.MonitorReport
	if err := readMessage(w, r, &report, &report.V); err != nil {
		return nil, err
	}
	if err := a.membership.Join(r.Context(), report); err != nil {
		return nil, err
	}
	return a.membership.LocalReport(), nil
}

// testBucket tests a bucket that the leader is about to add.
func (a *api) testBucket(w http.ResponseWriter, r *http.Request) (any, error) {
	var test wire.BucketTest
	if err := readMessage(w, r, &test, &test.V); err != nil {
		return nil, err
	}
	return test, a.membership.TestBucket(r.Context(), test.URL)
}

// readMessage reads the request body and decodes it with decodeMessage.
func readMessage(w http.ResponseWriter, r *http.Request, message any, v *int) error {
	data, err := httpx.ReadJSON(w, r, wire.MaxAdminRequest)
	if err != nil {
		return err
	}
	return decodeMessage(data, message, v)
}

// decodeMessage decodes message and checks its format version. v must point to the message's V field. If decoding fails
// and the version is unsupported, the error reports the version mismatch as the likely cause.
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
