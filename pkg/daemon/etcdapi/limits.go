package etcdapi

import (
	"context"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// maxCalls bounds the calls under way.
const maxCalls = 10_000

// maxCallsOfOne bounds those of one client.
const maxCallsOfOne = maxCalls / 2

// enter lets a call in that reads or writes the map, until leave is called. The returned context
// ends when its user loses that right.
func (a *API) enter(ctx context.Context, write bool) (_ context.Context, leave func(), err error) {
	client := access.ClientOf(ctx)
	if err := a.calls.Acquire(client); err != nil {
		return ctx, nil, tooMany(err)
	}
	ctx, end, err := a.opts.Users.Enter(ctx, protocol.DefaultMap, write)
	if err != nil {
		a.calls.Release(client)
		return ctx, nil, loginError(err)
	}
	return ctx, func() { end(); a.calls.Release(client) }, nil
}

// enterWaiting does the same as enter for a call that may wait for long, like a watch.
func (a *API) enterWaiting(ctx context.Context, write bool) (context.Context, func(), error) {
	ctx, leave, err := a.enter(ctx, write)
	if err != nil {
		return ctx, nil, err
	}
	client := access.ClientOf(ctx)
	if err := a.watches.Acquire(client); err != nil {
		leave()
		return ctx, nil, tooMany(err)
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(a.endingOf(ctx), cancel)
	return ctx, func() { stop(); cancel(); a.watches.Release(client); leave() }, nil
}

// tooMany translates the refusal of a [quota.Limit]. At the total it returns etcd's own error, because
// clients compare its text. That text would not say that only one client has too many.
func tooMany(err error) error {
	if quota.IsTotal(err) {
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	return status.Errorf(codes.ResourceExhausted, "%s: %v", rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), err)
}
