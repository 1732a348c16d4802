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

// Two values of [quota.Limit] keep one client from taking all calls or all watches of this API. Each has a total,
// and a smaller maximum for one client. [access.ClientOf] says what a client is: a user, or else an address.
//
//   - API.calls counts the calls that are under way. A watch stream is one call, however many watches it has.
//   - API.watches counts each watch of each stream: see [watchStream.acquireAndOpen]. It also counts the calls
//     that wait for a lock or an election, or observe one, because each of them keeps a watch open.
//
// A call or a watch beyond a limit is refused at once. Package httpapi has limits of its own.
const (
	maxCalls          = 10_000
	maxCallsPerClient = maxCalls / 2

	maxWatches          = 5_000
	maxWatchesPerClient = 3_000
)

// enter admits a call that reads or writes the map. It counts the call, and checks the rights of its user. After a
// success the caller must call leave. The returned context ends when the user loses the right.
func (a *API) enter(ctx context.Context, write bool) (_ context.Context, leave func(), err error) {
	client := access.ClientOf(ctx)
	if err := a.calls.Acquire(client); err != nil {
		return ctx, nil, limitError(err)
	}
	ctx, end, err := a.opts.Users.Enter(ctx, protocol.DefaultMap, write)
	if err != nil {
		a.calls.Release(client)
		return ctx, nil, loginError(err)
	}
	return ctx, func() {
		end()
		a.calls.Release(client)
	}, nil
}

// enterWaiting is [API.enter] for a call that may wait without a bound. The call also counts as a watch, and the
// returned context also ends with that of [API.stoppingFor].
func (a *API) enterWaiting(ctx context.Context, write bool) (context.Context, func(), error) {
	ctx, leave, err := a.enter(ctx, write)
	if err != nil {
		return ctx, nil, err
	}
	client := access.ClientOf(ctx)
	if err := a.watches.Acquire(client); err != nil {
		leave()
		return ctx, nil, limitError(err)
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(a.stoppingFor(ctx), cancel)
	return ctx, func() {
		stop()
		cancel()
		a.watches.Release(client)
		leave()
	}, nil
}

// limitError translates the refusal of a [quota.Limit]. At the total it returns etcd's own error, because clients
// compare its text. At the bound for one client it adds the reason, which etcd's text does not give.
func limitError(err error) error {
	if quota.IsTotal(err) {
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	etcdText := rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests)
	return status.Errorf(codes.ResourceExhausted, "%s: %v", etcdText, err)
}
