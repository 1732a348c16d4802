package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// This file contains the queries sent to monitors and nodes. They authenticate with the in-memory secret, so they work
// before it is written to disk.

const (
	// queryTimeout is the timeout for one query. A node with no monitor connection takes up to 2.5 s to report its
	// status.
	queryTimeout = 4 * time.Second
	// adminTimeout is the timeout for an admin request. A registry rebuild blocks until all maps are being served.
	adminTimeout = 30 * time.Second
	// pollInterval is the interval between queries while a command is waiting.
	pollInterval = 250 * time.Millisecond
)

// connectedKey is the context key for an *atomic.Bool that records whether a request established a TCP connection. The
// request's error does not reveal this, because timeouts look the same in every phase.
type connectedKey struct{}

// errHandshakeTimeout indicates a timeout on a TCP connection that the peer has just accepted.
var errHandshakeTimeout = errors.New("connected, but the handshake timed out")

// useSecret configures the session to authenticate with the given cluster secret.
func (s *session) useSecret(secrets []string) (err error) {
	s.secret = secrets
	if s.authorities, err = parseSecret(s.state.secretFile, secrets); err != nil {
		return err
	}
	if s.dial, err = s.dialAs(access.Peer{Role: access.RoleClient, Name: "root"}); err != nil {
		return err
	}
	if s.http != nil {
		s.http.CloseIdleConnections()
	}
	s.http = &http.Client{Transport: &http.Transport{DialContext: s.dial}}
	return nil
}

// dialAs returns a dialer for TLS connections that authenticate as self.
func (s *session) dialAs(self access.Peer) (secure.Dial, error) {
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := s.machine.Dial(ctx, network, address)
		if connected, ok := ctx.Value(connectedKey{}).(*atomic.Bool); ok {
			connected.Store(err == nil)
		}
		return conn, err
	}
	keys, err := secure.Open(secure.Options{Secret: s.authorities, Self: self, Dial: dial, Log: zerolog.Nop()})
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, queryTimeout)
		defer cancel()
		return keys.Dial(ctx, network, address)
	}, nil
}

// get fetches JSON from path on one server, without retrying.
func (s *session) get(ctx context.Context, address, path string, out any) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	var connected atomic.Bool
	err := httpx.Call(context.WithValue(ctx, connectedKey{}, &connected), s.http, http.MethodGet, address, path, nil, out)
	if connected.Load() && errors.Is(err, context.DeadlineExceeded) {
		return errHandshakeTimeout
	}
	return err
}

// client returns an admin client for the given addresses. The caller must close it.
func (s *session) client(addresses ...string) *admin.Client {
	return admin.New(admin.Options{Monitors: addresses, Timeout: adminTimeout, Dial: s.dial, Notify: func(string) {}})
}

// response is the cluster status reported by the server at one address, or the error from querying it.
type response struct {
	address string
	status  wire.Cluster
	err     error
}

func (r response) hasLeader() bool { return r.status.Leader != "" }

func (r response) isSecretMismatch() bool {
	_, ok := errors.AsType[secure.MismatchError](r.err)
	return ok
}

func (s *session) query(ctx context.Context, address string) response {
	var status wire.Cluster
	if err := s.get(ctx, address, wire.PathClusterStatus, &status); err != nil {
		return response{address: address, err: err}
	}
	return response{address: address, status: status}
}

// awaitResponse polls a server that may be starting until it responds or timeout expires.
func (s *session) awaitResponse(ctx context.Context, address string, timeout time.Duration) response {
	for deadline := time.Now().Add(timeout); ; {
		resp := s.query(ctx, address)
		if resp.err == nil || time.Now().After(deadline) || wake.Sleep(ctx, pollInterval) != nil {
			return resp
		}
	}
}

// queryAll queries all addresses concurrently, so unresponsive servers cost only one timeout in total.
func (s *session) queryAll(ctx context.Context, addresses ...string) []response {
	addresses = addrlist.Distinct(addresses)
	responses := make([]response, len(addresses))
	var wg sync.WaitGroup
	for i, address := range addresses {
		wg.Go(func() { responses[i] = s.query(ctx, address) })
	}
	wg.Wait()
	return responses
}

// status returns the status from the first of the monitors that has a leader.
func (s *session) status(ctx context.Context, monitors []string) (wire.Cluster, error) {
	var status wire.Cluster
	failures := addrlist.First(ctx, monitors, func(_ int, address string) error {
		resp := s.query(ctx, address)
		if !resp.hasLeader() || resp.status.Cluster == "" {
			return resp.userError("the monitor")
		}
		status = resp.status
		return nil
	}, nil)
	if failures != nil {
		return wire.Cluster{}, failures.Last().Err
	}
	return status, nil
}

// bestStatus returns the first status with a leader, or else the first successful response, or else the zero value.
func bestStatus(responses []response) wire.Cluster {
	i := slices.IndexFunc(responses, response.hasLeader)
	if i < 0 {
		i = slices.IndexFunc(responses, func(resp response) bool { return resp.err == nil })
	}
	if i < 0 {
		return wire.Cluster{}
	}
	return responses[i].status
}

// userError returns a user-facing error for a response that is not from a working monitor. server describes the peer.
func (r response) userError(server string) error {
	switch {
	case r.err == nil:
		return host.Unavailable("%s at %s is running but not ready: %s",
			server, r.address, cmp.Or(r.status.NotJoinedReason, wire.NoClusterState))
	case r.isSecretMismatch():
		return host.Reject("the token does not match %s at %s, which has a different secret or none, or is another service: "+
			"get the current token with understudy cluster token on any cluster machine", server, r.address)
	case errors.Is(r.err, errHandshakeTimeout):
		return host.Unavailable("%s at %s is not responding (%v): the network may drop large packets, as a VPN or tunnel with "+
			"a wrong MTU does. Lower the MTU on both machines, for example to 1280, or check whether the process hangs",
			server, r.address, r.err)
	case errors.Is(r.err, syscall.ECONNREFUSED):
		return host.Unavailable("%s at %s refused the connection: start it if it is not running, "+
			"or open TCP port %s in its machine's firewall", server, r.address, addrlist.Port(r.address))
	}
	cause := r.err
	if op, ok := errors.AsType[*net.OpError](cause); ok {
		cause = op.Err
	}
	if errors.Is(cause, context.DeadlineExceeded) {
		cause = fmt.Errorf("no response within %s", queryTimeout)
	}
	return host.Unavailable("this machine cannot reach %s at %s (%v): check that its machine is up, that the address is "+
		"on a shared network, and that the firewalls allow TCP port %s", server, r.address, cause, addrlist.Port(r.address))
}

// hasHadPrimary reports whether the registry has ever assigned a primary, after which it can no longer be rebuilt from
// other nodes.
func hasHadPrimary(status wire.Cluster) bool {
	return slices.ContainsFunc(status.Maps, func(m wire.MapStatus) bool { return m.Epoch > 0 })
}

// monitorAddresses returns the monitor addresses in status, excluding the witness.
func monitorAddresses(status wire.Cluster) (addresses []string) {
	for _, m := range status.MonitorProcesses() {
		addresses = append(addresses, m.Address)
	}
	return addrlist.Distinct(addresses)
}

// nodeAddresses returns the node addresses in status, reachable nodes first.
func nodeAddresses(status wire.Cluster) []string {
	var reachable, others []string
	for _, n := range status.Nodes {
		switch {
		case n.Removed:
		case isUp(n):
			reachable = append(reachable, n.Address)
		default:
			others = append(others, n.Address)
		}
	}
	for _, n := range status.Rejected {
		if slices.Contains(status.NodesForRebuild(), n.Name) {
			reachable = append(reachable, n.Address)
		}
	}
	return addrlist.Distinct(append(reachable, others...))
}

func isUp(n wire.NodeStatus) bool { return n.Name != "" && n.State != protocol.StateUnreachable }

// nodeByName returns the named node's status, or the zero value if there is no such node.
func nodeByName(status wire.Cluster, name string) wire.NodeStatus {
	for _, n := range status.Nodes {
		if n.Name == name {
			return n
		}
	}
	return wire.NodeStatus{}
}
