package reroute

import (
	"context"
	"errors"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Once returns a service for requests that another process has passed on: it sends them to
// the primary once, if that is reached directly from here. It holds nothing, since the first
// process does, and never sends them further around.
func (c *Client) Once() kv.Service { return once{c} }

// Reached returns an error unless requests of others can be passed on to the primary.
func (c *Client) Reached() error {
	_, err := once{c}.route()
	return err
}

type once struct{ client *Client }

func (o once) route() (*route, error) {
	r := o.client.route.Load()
	if r == nil || r.detour {
		return nil, problem.RetryLater(problem.NoPrimary, "no primary is reached from here")
	}
	return r, nil
}

// said turns the failure of a connection into the answer to a request.
func (o once) said(ctx context.Context, r *route, err error) error {
	if _, ok := errors.AsType[*problem.Error](err); ok || err == nil {
		return err
	}
	return o.client.unanswered(ctx, r, err)
}

// Range implements [kv.Service].
func (o once) Range(ctx context.Context, q *kv.RangeRequest) (*kv.RangeResult, error) {
	r, err := o.route()
	if err != nil {
		return nil, err
	}
	res, err := r.node.Range(ctx, q)
	return res, o.said(ctx, r, err)
}

// Txn implements [kv.Service].
func (o once) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	r, err := o.route()
	if err != nil {
		return nil, err
	}
	res, err := r.node.Txn(ctx, t)
	return res, o.said(ctx, r, err)
}

// Lease implements [kv.Service].
func (o once) Lease(ctx context.Context, q *kv.LeaseRequest) (*kv.LeaseResult, error) {
	r, err := o.route()
	if err != nil {
		return nil, err
	}
	res, err := r.node.Lease(ctx, q)
	return res, o.said(ctx, r, err)
}

// Watch implements [kv.Service].
func (o once) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	r, err := o.route()
	if err != nil {
		return nil, err
	}
	events, err := r.node.Watch(ctx, w)
	return events, o.said(ctx, r, err)
}
