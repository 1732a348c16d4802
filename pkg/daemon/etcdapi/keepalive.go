package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

// An etcd client renews all its leases on one stream, and the first renewal of each lease waits for an fsync. Run
// sequentially, a thousand renewals would outlast a short TTL, so pending requests are batched and share a commit.
// Responses are sent in request order.

const (
	// maxRenewalBatch limits a stream's concurrent renewals. Each one after the first is charged as a call; without
	// quota for that, the stream renews one lease at a time.
	maxRenewalBatch = 128
	// maxRenewalAge is how stale a response may become while it waits for the rest of its batch. The client measures
	// the TTL from the response, and the primary's safety margin allows for one second.
	maxRenewalAge = time.Second
)

// keepAliveStream is the server side of a LeaseKeepAlive call.
type keepAliveStream = grpc.BidiStreamingServer[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]

// renewal is one keepalive request and its result.
type renewal struct {
	id     int64
	result *kv.LeaseResult
	err    error
}

// LeaseKeepAlive implements [pb.LeaseServer]. An expired or revoked lease is reported with TTL 0.
//
// The first renewal of a lease fails on a full disk. An error can only be reported by failing the whole stream, which
// would also lose the client's other leases, so that request gets no response. The stream fails with the error when the
// client retries that lease or stops sending.
func (s leaseService) LeaseKeepAlive(stream keepAliveStream) error {
	ctx := stream.Context()
	defer context.AfterFunc(s.stopContext(ctx), func() { abort(ctx) })()
	ids := make(chan int64, maxRenewalBatch)
	var receiveErr error // set before ids is closed
	go func() {          // Recv may block until this handler returns, so the handler cannot wait for this goroutine.
		defer close(ids)
		receiveErr = receiveIDs(stream, ids)
	}()
	var rejected renewal
	reserved := callFromContext(ctx).account.Charge() // for responses, which would go stale waiting for memory
	defer reserved.Release()
	for {
		id, ok := <-ids
		switch {
		case s.stopContext(ctx).Err() != nil:
			return rpctypes.ErrGRPCStopped
		case !ok && errors.Is(receiveErr, io.EOF):
			return rejected.err
		case !ok:
			return receiveErr
		}
		if err := awaitBytes(ctx, &reserved, emptyResponseCost); err != nil {
			return err
		}
		start := time.Now()
		batch := s.renewBatch(ctx, id, ids, &reserved)
		for _, r := range batch {
			if len(batch) > 1 && r.err == nil && time.Since(start) > maxRenewalAge {
				s.renew(ctx, r)
			}
			if err := s.respondToRenewal(ctx, r, &rejected, &reserved); err != nil {
				return err
			}
		}
		reserved.Release()
	}
}

// receiveIDs sends each request's lease ID to ids until the stream fails or reaches EOF.
func receiveIDs(stream keepAliveStream, ids chan<- int64) error {
	for {
		r, err := stream.Recv()
		if err != nil {
			return err
		}
		select {
		case ids <- r.ID:
		case <-stream.Context().Done():
			return status.FromContextError(stream.Context().Err()).Err()
		}
	}
}

// renewBatch renews lease first, concurrently with as many pending leases as the quota allows, and adds the memory for
// their responses to reserved. The caller must be the only receiver on pending.
func (s leaseService) renewBatch(ctx context.Context, first int64, pending <-chan int64, reserved *quota.Charge) []*renewal {
	batch, calls := []*renewal{{id: first}}, reserved.Account().ForBulk().Charge()
	defer calls.Release()
	var wg sync.WaitGroup
	for len(pending) > 0 && len(batch) < maxRenewalBatch {
		if calls.TryAdd(quota.Calls, 1) != nil || reserved.TryAdd(quota.Bytes, emptyResponseCost) != nil {
			break
		}
		r := &renewal{id: <-pending}
		batch = append(batch, r)
		wg.Go(func() { s.renew(ctx, r) })
	}
	s.renew(ctx, batch[0])
	wg.Wait()
	return batch
}

func (s leaseService) renew(ctx context.Context, r *renewal) {
	r.result, r.err = s.lookUpOrRenew(ctx, r.id, kv.LeaseRequest{Renew: true})
}

// respondToRenewal sends the response for r, or returns the error that terminates the stream. It records in rejected
// the first renewal that failed on a full disk, until that lease is renewed.
func (s leaseService) respondToRenewal(ctx context.Context, r, rejected *renewal, reserved *quota.Charge) error {
	switch {
	case errors.Is(r.err, rpctypes.ErrGRPCNoSpace) && r.id != rejected.id:
		*rejected = cmp.Or(*rejected, *r)
		return nil
	case r.err != nil:
		return r.err
	case r.id == rejected.id:
		*rejected = renewal{}
	}
	response := &pb.LeaseKeepAliveResponse{Header: s.header(r.result.Revision), ID: r.id}
	if len(r.result.Leases) > 0 {
		response.TTL = int64(r.result.Leases[0].TTL / time.Second)
	}
	return callFromContext(ctx).stream.send(response, reserved)
}
