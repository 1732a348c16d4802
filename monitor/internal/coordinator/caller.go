package coordinator

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// caller sends messages to other processes.
type caller struct {
	probes  *http.Client // opens a new connection for each probe
	client  *http.Client // for pushes and orders
	encoded atomic.Pointer[encoded]
}

func (c *caller) getHeartbeat(ctx context.Context, address string) (*wire.Heartbeat, error) {
	return heartbeatOf(ctx, c.probes, http.MethodGet, address, wire.PathProbe, nil)
}

// assign sends the registry's state to a node, and returns the node's heartbeat. A refusal by
// the node is a *problem.Error.
func (c *caller) assign(ctx context.Context, client *http.Client, address string, a *wire.Assignment) (*wire.Heartbeat, error) {
	body, err := c.encode(a)
	if err != nil {
		return nil, fmt.Errorf("encode assignment: %w", err)
	}
	return heartbeatOf(ctx, client, http.MethodPost, address, wire.PathAssign, body)
}

func heartbeatOf(ctx context.Context, client *http.Client, method, address, path string, message any) (*wire.Heartbeat, error) {
	hb := new(wire.Heartbeat)
	if err := web.Call(ctx, client, method, address, path, message, hb); err != nil {
		return nil, err
	}
	return hb, wire.CheckFormat(hb.V)
}

// Call sends an order to a process and decodes the answer into out, unless out is nil. The
// process does not carry out the order after limit. The error is a *problem.Error.
func (c *caller) Call(ctx context.Context, limit time.Duration, address, path string, message, out any) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	req, err := web.NewRequest(ctx, http.MethodPost, address, path, message)
	if err != nil {
		return problem.Errorf(problem.BadRequest, "%v", err)
	}
	if err := web.SetDeadline(ctx, c.client, req); err != nil {
		return problem.Errorf(problem.NoPrimary, "%s does not answer: %v", address, err)
	}
	err = web.Do(c.client, req, out)
	if err != nil && problem.CodeOf(err) == "" {
		return problem.Errorf(problem.OutcomeUnknown, "%s received the order and did not answer (%v): check whether it was carried out", address, err)
	}
	return err
}

// encoded is an assignment as JSON. All nodes get the same one.
type encoded struct {
	assignment *wire.Assignment
	json       func() ([]byte, error)
}

// encode returns an assignment as JSON. The newest one is encoded only once.
func (c *caller) encode(a *wire.Assignment) ([]byte, error) {
	e := c.encoded.Load()
	if e == nil || e.assignment != a {
		e = &encoded{a, sync.OnceValues(func() ([]byte, error) { return json.Marshal(a) })}
		c.encoded.Store(e)
	}
	return e.json()
}
