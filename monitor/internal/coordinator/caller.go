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
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// caller sends the coordinator's HTTP requests to nodes and monitors. It knows nothing of the rules or the
// registry. Its methods block, so they must not be called with Coordinator.mu held. They may be called
// concurrently.
type caller struct {
	probeClient *http.Client // opens a new connection for each probe
	client      *http.Client // keeps its connections; for pushes and orders
	lastEncoded atomic.Pointer[encodedAssignment]
}

// maxConnsPerNode bounds the connections for pushes and orders to one node. There are several, because the primaries of
// many maps on a node may be sealed at the same time.
const maxConnsPerNode = 8

// diskTestSlack is added to [wire.DiskTestTimeout] for the round trip, so that a node's report of a timeout arrives.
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

// assign sends an assignment to a node, and returns the heartbeat with which the node answers. If the node refuses
// the assignment, the error is a [problem.Error].
func (c *caller) assign(
	ctx context.Context, client *http.Client, address string, a *wire.Assignment,
) (*wire.Heartbeat, error) {
	body, err := c.encode(a)
	if err != nil {
		return nil, fmt.Errorf("encode assignment: %w", err)
	}
	return callForHeartbeat(ctx, client, http.MethodPost, address, wire.PathAssign, body)
}

// testDisk asks a node for a test write, and returns what is wrong with its disk, or "". It also returns "" if the node
// does not answer.
func (c *caller) testDisk(ctx context.Context, address string) string {
	ctx, cancel := context.WithTimeout(ctx, wire.DiskTestTimeout+diskTestSlack)
	defer cancel()
	var response wire.DiskTest
	if web.Call(ctx, c.client, http.MethodPost, address, wire.PathTestDisk, nil, &response) != nil {
		return ""
	}
	return problem.Head(response.Fault, 2*protocol.MaxFaultLength)
}

// callForHeartbeat sends a request that a node answers with its heartbeat.
func callForHeartbeat(
	ctx context.Context, client *http.Client, method, address, path string, message any,
) (*wire.Heartbeat, error) {
	hb := new(wire.Heartbeat)
	if err := web.Call(ctx, client, method, address, path, message, hb); err != nil {
		return nil, err
	}
	return hb, wire.CheckFormat(hb.V)
}

// sendAdminRequest implements [Coordinator.Call]. It first gives the order a deadline on the receiver's clock. If that
// fails, nothing has been sent. If the order itself gets no answer, its outcome is unknown.
func (c *caller) sendAdminRequest(ctx context.Context, timeout time.Duration, address, path string, message, out any) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	req, err := web.NewRequest(ctx, http.MethodPost, address, path, message)
	if err != nil {
		return problem.Errorf(problem.BadRequest, "%v", err)
	}
	if err := web.SetDeadline(ctx, c.client, req); err != nil {
		return problem.Errorf(problem.NoPrimary, "%s is unreachable: %v", address, err)
	}
	err = web.Do(c.client, req, out)
	if err != nil && problem.CodeOf(err) == "" {
		return problem.Errorf(problem.OutcomeUnknown,
			"%s received the request but did not respond (%v): check whether it took effect", address, err)
	}
	return err
}

// encodedAssignment is an assignment with its JSON, which is computed at the first use.
type encodedAssignment struct {
	assignment *wire.Assignment
	json       func() ([]byte, error)
}

// encode returns an assignment as JSON. All nodes get the same assignment, so the last result is cached.
func (c *caller) encode(a *wire.Assignment) ([]byte, error) {
	e := c.lastEncoded.Load()
	if e == nil || e.assignment != a {
		e = &encodedAssignment{a, sync.OnceValues(func() ([]byte, error) { return json.Marshal(a) })}
		c.lastEncoded.Store(e)
	}
	return e.json()
}
