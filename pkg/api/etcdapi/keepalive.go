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

// maxRenewalBatch limits a stream's concurrent renewals. Each one after the first is charged as a call; without quota
// for that, the stream renews one lease at a time.
const maxRenewalBatch = 128

// keepAliveStream is the server side of a LeaseKeepAlive call.
type keepAliveStream = grpc.BidiStreamingServer[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]

// renewal is one keepalive request and its result.
type renewal struct {
	id     int64
	sentAt time.Time // when the request that produced result was sent
	result *kv.LeaseResult
	err    error
}

// hasLease reports whether the lease exists and was renewed.
func (r *renewal) hasLease() bool { return r.err == nil && len(r.result.Leases) > 0 }

// ttl returns the TTL to report in a response that is sent now, in seconds. It is 0 unless r.hasLease.
func (r *renewal) ttl() int64 {
	if !r.hasLease() {
		return 0
	}
	return reportedSeconds(r.result.Leases[0].TTL, r.sentAt)
}

// LeaseKeepAlive implements [pb.LeaseServer]. An expired or revoked lease is reported with TTL 0.
//
// The first renewal of a lease fails on a full disk. An error can only be reported by failing the whole stream, which
// would also lose the client's other leases, so that request gets no response. The stream fails with the error when the
// client retries that lease or stops sending.
func (s leaseService) LeaseKeepAlive(stream keepAliveStream) error {
	ctx := stream.Context()
	defer context.AfterFunc(s.stopCtx, func() { abort(ctx) })()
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
		case s.stopCtx.Err() != nil:
			return rpctypes.ErrGRPCStopped
		case !ok && errors.Is(receiveErr, io.EOF):
			return rejected.err
		case !ok:
			return receiveErr
		}
		if err := awaitBytes(ctx, &reserved, emptyResponseCost); err != nil {
			return err
		}
		for _, r := range s.renewBatch(ctx, id, ids, &reserved) {
			if r.hasLease() && r.ttl() == 0 { // The TTL may have elapsed while waiting for the rest of the batch.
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

// renew renews the lease r.id and stores the outcome in r. It tries a second time if the first took most of the TTL,
// typically because it waited for a failover.
func (s leaseService) renew(ctx context.Context, r *renewal) {
	for range 2 {
		r.sentAt = time.Now()
		r.result, r.err = s.lookUpOrRenew(ctx, r.id, kv.LeaseRequest{Renew: true})
		if !r.hasLease() || !isMostlyElapsed(r.result.Leases[0].TTL, r.sentAt) {
			return
		}
	}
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

	response := &pb.LeaseKeepAliveResponse{Header: s.header(r.result.Revision), ID: r.id, TTL: r.ttl()}
	if r.hasLease() && response.TTL == 0 { // The client would conclude that the lease has expired.
		return errLeaseTooSlow
	}
	return callFromContext(ctx).stream.send(response, reserved)
}
