package coordinator

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// caller sends the coordinator's HTTP requests to nodes and monitors, independently of the rules and the registry. It
// is safe for concurrent use. Its methods block, so Coordinator.mu must not be held.
type caller struct {
	probeClient *http.Client // opens a new connection for each probe
	client      *http.Client // reuses connections; for pushes and admin requests
	lastEncoded atomic.Pointer[encodedAssignment]
}

// maxConnsPerNode limits the connections to one node for pushes and admin requests. Several are needed because many
// primaries on a node may be quiesced concurrently.
const maxConnsPerNode = 8

// diskTestSlack is added to [wire.DiskTestTimeout] to cover the round trip, so that the node's own timeout report can
// arrive.
const diskTestSlack = 200 * time.Millisecond

func newCaller(dial func(ctx context.Context, network, address string) (net.Conn, error)) *caller {
	return &caller{
		probeClient: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext:        dial,
			DisableKeepAlives:  true,
			DisableCompression: true,
		})},
		client: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext:         dial,
			DisableCompression:  true,
			MaxIdleConnsPerHost: maxConnsPerNode,
			MaxConnsPerHost:     maxConnsPerNode,
			IdleConnTimeout:     time.Minute,
		})},
	}
}

func (c *caller) closeIdleConnections() {
	c.client.CloseIdleConnections()
	c.probeClient.CloseIdleConnections()
}

// getHeartbeat requests a node's heartbeat on a new connection.
func (c *caller) getHeartbeat(ctx context.Context, address string) (*wire.Heartbeat, error) {
	return callForHeartbeat(ctx, c.probeClient, http.MethodGet, address, wire.PathProbe, nil)
}

// assign sends an assignment to a node and returns the heartbeat in its response. If the node rejects the assignment,
// the error is a [problem.Error].
func (c *caller) assign(
	ctx context.Context, client *http.Client, address string, a *wire.Assignment,
) (*wire.Heartbeat, error) {
	body, err := c.encode(a)
	if err != nil {
		return nil, fmt.Errorf("encode assignment: %w", err)
	}
	return callForHeartbeat(ctx, client, http.MethodPost, address, wire.PathAssign, body)
}

// testDisk asks a node to perform a test write and returns its disk fault. It returns "" if the disk is healthy or the
// node does not respond.
func (c *caller) testDisk(ctx context.Context, address string) string {
	ctx, cancel := context.WithTimeout(ctx, wire.DiskTestTimeout+diskTestSlack)
	defer cancel()
	var response wire.DiskTest
	if httpx.Call(ctx, c.client, http.MethodPost, address, wire.PathTestDisk, nil, &response) != nil {
		return ""
	}
	return problem.Truncate(response.Fault, 2*protocol.MaxFaultLength)
}

// callForHeartbeat sends a request to which the node responds with a heartbeat.
func callForHeartbeat(
	ctx context.Context, client *http.Client, method, address, path string, message any,
) (*wire.Heartbeat, error) {
	hb := new(wire.Heartbeat)
	if err := httpx.Call(ctx, client, method, address, path, message, hb); err != nil {
		return nil, err
	}
	return hb, wire.CheckFormat(hb.V)
}

// sendAdminRequest implements [Coordinator.Call]. It first sets a deadline on the receiver's clock; if that step fails,
// the request has not been sent. If the request itself gets no response, its outcome is unknown.
func (c *caller) sendAdminRequest(ctx context.Context, timeout time.Duration, address, path string, message, out any) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	req, err := httpx.NewRequest(ctx, http.MethodPost, address, path, message)
	if err != nil {
		return problem.Errorf(problem.BadRequest, "%v", err)
	}
	if err := httpx.SetDeadline(ctx, c.client, req); err != nil {
		return problem.Errorf(problem.NoPrimary, "%s is unreachable: %v", address, err)
	}
	err = httpx.Do(c.client, req, out)
	if err != nil && problem.CodeOf(err) == "" {
		return problem.Errorf(problem.OutcomeUnknown,
			"%s received the request but did not respond (%v): check whether it took effect", address, err)
	}
	return err
}

// encodedAssignment is an assignment and its lazily computed JSON encoding.
type encodedAssignment struct {
	assignment *wire.Assignment
	json       func() ([]byte, error)
}

// encode returns a as JSON. It caches the last result, because all nodes receive the same assignment.
func (c *caller) encode(a *wire.Assignment) ([]byte, error) {
	e := c.lastEncoded.Load()
	if e == nil || e.assignment != a {
		e = &encodedAssignment{a, sync.OnceValues(func() ([]byte, error) { return json.Marshal(a) })}
		c.lastEncoded.Store(e)
	}
	return e.json()
}
