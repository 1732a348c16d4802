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

// A client of etcd renews all its leases on one stream, and the first renewal of each waits for the disks. One after
// the other, a thousand of them would take longer than a short lease lasts. So the requests that have arrived are
// executed together, and share a commit. They are answered in their order.

const (
	// maxRenewalBatch bounds the renewals of a stream that run at the same time. Each but the first is charged as a
	// call. If the account has no room for that, the stream renews one lease at a time.
	maxRenewalBatch = 128
	// maxRenewalAge is how old an answer may be after it has waited for others. The client counts the time of the
	// lease from the answer, and the primary's margin allows for one second.
	maxRenewalAge = time.Second
)

// keepAliveStream is the server's side of one call of LeaseKeepAlive.
type keepAliveStream = grpc.BidiStreamingServer[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]

// renewal is one request of a stream, and its result.
type renewal struct {
	id     int64
	result *kv.LeaseResult
	err    error
}

// LeaseKeepAlive implements [pb.LeaseServer]. A lease that has ended has the TTL 0.
//
// A full disk refuses the first renewal of a lease. An error can only end the whole stream, and the client's other
// leases would then be lost with that one. So such a request gets no answer. The stream ends with the error when the
// client asks for that lease again, or has no more requests.
func (s leaseService) LeaseKeepAlive(stream keepAliveStream) error {
	ctx := stream.Context()
	defer context.AfterFunc(s.stoppingFor(ctx), func() { abort(ctx) })()
	ids := make(chan int64, maxRenewalBatch)
	var receiveErr error // is set before ids is closed
	go func() {          // Recv may block until this handler has returned, so the handler cannot wait for this goroutine.
		defer close(ids)
		receiveErr = receiveIDs(stream, ids)
	}()
	var rejected renewal
	reserved := callOf(ctx).account.Charge() // for the answers, which must not wait for memory: they would get old
	defer reserved.Release()
	for {
		id, open := <-ids
		switch {
		case s.stoppingFor(ctx).Err() != nil:
			return rpctypes.ErrGRPCStopped
		case !open && errors.Is(receiveErr, io.EOF):
			return rejected.err
		case !open:
			return receiveErr
		}
		if err := awaitBytes(ctx, &reserved, noticeCost); err != nil {
			return err
		}
		start := time.Now()
		all := s.renewBatch(ctx, id, ids, &reserved)
		for _, r := range all {
			if len(all) > 1 && r.err == nil && time.Since(start) > maxRenewalAge {
				s.renew(ctx, r)
			}
			if err := s.respondToRenewal(ctx, r, &rejected, &reserved); err != nil {
				return err
			}
		}
		reserved.Release()
	}
}

// receiveIDs passes on the lease id of each request, until the stream fails or has no more.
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

// renewBatch renews the lease first, and at the same time as many of the waiting ones as the account allows. It adds
// the memory for their answers to paid. The caller must be the only reader of waiting.
func (s leaseService) renewBatch(ctx context.Context, first int64, waiting <-chan int64, reserved *quota.Charge) []*renewal {
	all, calls := []*renewal{{id: first}}, reserved.Account().ForBulk().Charge()
	defer calls.Release()
	var running sync.WaitGroup
	for len(waiting) > 0 && len(all) < maxRenewalBatch {
		if calls.TryAdd(quota.Calls, 1) != nil || reserved.TryAdd(quota.Bytes, noticeCost) != nil {
			break
		}
		r := &renewal{id: <-waiting}
		all = append(all, r)
		running.Go(func() { s.renew(ctx, r) })
	}
	s.renew(ctx, all[0])
	running.Wait()
	return all
}

func (s leaseService) renew(ctx context.Context, r *renewal) {
	r.result, r.err = s.lookUpOrRenew(ctx, r.id, kv.LeaseRequest{Renew: true})
}

// respondToRenewal sends the answer to r, or returns the error that ends the stream. It keeps in refused the first
// renewal that a full disk has refused, until that lease is renewed.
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
	return callOf(ctx).stream.send(response, reserved)
}
