package routing

import (
	"context"
	"errors"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Forwarder returns the service for requests that another process detours through this one. It makes a single attempt,
// and only over a direct route, which prevents forwarding loops. Buffering and retries are left to the sender.
func (c *Client) Forwarder() kv.Service { return forwarder{c} }

// CheckDirectRoute returns nil if [Client.Forwarder] currently has a route to the primary.
func (c *Client) CheckDirectRoute() error {
	_, err := forwarder{c}.directRoute()
	return err
}

// forwarder implements [Client.Forwarder].
type forwarder struct{ client *Client }

// Range implements [kv.Service].
func (f forwarder) Range(ctx context.Context, req *kv.RangeRequest) (*kv.RangeResult, error) {
	rt, err := f.directRoute()
	if err != nil {
		return nil, err
	}
	res, err := rt.node.Range(ctx, req)
	return res, f.asResponse(ctx, rt, err)
}

// Txn implements [kv.Service].
func (f forwarder) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	rt, err := f.directRoute()
	if err != nil {
		return nil, err
	}
	res, err := rt.node.Txn(ctx, t)
	return res, f.asResponse(ctx, rt, err)
}

// Lease implements [kv.Service].
func (f forwarder) Lease(ctx context.Context, req *kv.LeaseRequest) (*kv.LeaseResult, error) {
	rt, err := f.directRoute()
	if err != nil {
		return nil, err
	}
	res, err := rt.node.Lease(ctx, req)
	return res, f.asResponse(ctx, rt, err)
}

// Watch implements [kv.Service].
func (f forwarder) Watch(ctx context.Context, req *kv.WatchRequest) (kv.Watcher, error) {
	rt, err := f.directRoute()
	if err != nil {
		return nil, err
	}
	events, err := rt.node.Watch(ctx, req)
	return events, f.asResponse(ctx, rt, err)
}

func (f forwarder) directRoute() (*route, error) {
	rt := f.client.route.Load()
	if rt == nil || rt.detour {
		return nil, problem.RetryLater(problem.NoPrimary, "no direct route to the primary")
	}
	return rt, nil
}

// asResponse assigns a transport failure a code that tells the sender whether a write may have been applied. Nil and
// errors from the primary are returned unchanged.
func (f forwarder) asResponse(ctx context.Context, rt *route, err error) error {
	if _, responded := errors.AsType[*problem.Error](err); responded || err == nil {
		return err
	}
	return f.client.classifyTransportError(ctx, rt, err)
}
