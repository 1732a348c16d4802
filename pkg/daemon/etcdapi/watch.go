package etcdapi

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
)

const (
	// maxWatches bounds the watches of all clients.
	maxWatches = 5_000
	// maxWatchesOfOne bounds those of one client.
	maxWatchesOfOne = 3_000
	// sendTimeout bounds the sending of a message to a client that does not read.
	sendTimeout = 10 * time.Second
	// noWatch is the id in messages that are about all watches of a stream, or about none.
	noWatch = -1
)

// watches are the watches of one stream. What was not sent yet stays at the source: a slow client
// holds back only its own stream.
type watches struct {
	api     *API
	ctx     context.Context
	out     func(*pb.WatchResponse) error
	failed  chan error // capacity 1: why the stream ends
	running sync.WaitGroup
	// wantsLeader is true if the stream ends with an error when there is no primary.
	wantsLeader bool

	mu      sync.Mutex // guards the fields below and those of each watch that say so, and orders what is sent
	byID    map[int64]*watch
	nextID  int64
	newest  kv.Revision // the highest one that was sent
	barrier *barrier    // nil: no progress request is pending
}

// watchService is etcd's service Watch.
type watchService struct {
	*API
	pb.UnimplementedWatchServer
}

// Watch implements [pb.WatchServer]. Watches wait while there is no primary. Only if the client has
// asked for that, the stream ends with etcd's error "no leader" when the hold is over.
func (a watchService) Watch(stream grpc.BidiStreamingServer[pb.WatchRequest, pb.WatchResponse]) error {
	ctx, leave, err := a.enter(stream.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	ctx, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(a.endingOf(ctx), cancel)()
	s := &watches{api: a.API, ctx: ctx, out: stream.Send, failed: make(chan error, 1), byID: map[int64]*watch{}, wantsLeader: wantsLeader(ctx)}
	defer s.running.Wait()
	defer cancel()
	requests := make(chan *pb.WatchRequest)
	go func() { // ends with the call at the latest
		for {
			r, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return // the client has sent all its requests: as in etcd, the watches go on
			}
			if err != nil {
				cancel() // the client is gone, or the request was ended
				return
			}
			select {
			case requests <- r:
			case <-ctx.Done():
				return
			}
		}
	}()
	for {
		select {
		case r := <-requests:
			if err := s.handle(r); err != nil && ctx.Err() == nil {
				return err
			}
		case err := <-s.failed:
			return err
		case <-ctx.Done():
			if a.endingOf(ctx).Err() != nil {
				return rpctypes.ErrGRPCStopped
			}
			return rpctypes.ErrGRPCWatchCanceled
		}
	}
}

// fail ends the stream.
func (s *watches) fail(err error) {
	select {
	case s.failed <- err:
	default: // it ends already
	}
}

func (s *watches) handle(r *pb.WatchRequest) error {
	switch r := r.GetRequestUnion().(type) {
	case *pb.WatchRequest_CreateRequest:
		return s.create(r.CreateRequest)
	case *pb.WatchRequest_CancelRequest:
		return s.cancel(r.CancelRequest.WatchId)
	case *pb.WatchRequest_ProgressRequest:
		return s.progress()
	}
	return nil // etcd ignores it, too
}

// send sends a message. mu is held.
func (s *watches) send(r *pb.WatchResponse, at kv.Revision) error {
	r.Header = s.api.header(at)
	defer time.AfterFunc(sendTimeout, func() { abort(s.ctx) }).Stop()
	return s.out(r)
}

// create begins a watch.
func (s *watches) create(r *pb.WatchCreateRequest) error {
	now, err := s.present()
	if err != nil {
		return err
	}
	if refused, err := s.refuseInvalid(r, now); refused {
		return err
	}
	w := newWatch(r, now)
	w.ctx, w.end = context.WithCancel(s.ctx)
	w.client = access.ClientOf(s.ctx)
	err = s.begin(w)
	s.mu.Lock()
	defer s.mu.Unlock()
	if w.id == 0 && (err == nil || problem.CodeOf(err) == problem.Compacted) { // the server chooses
		for s.byID[s.nextID] != nil {
			s.nextID++
		}
		w.id = s.nextID
		s.nextID++
	}
	if err != nil {
		w.end()
		return s.refuse(w, now, err)
	}
	w.calm, w.wake = context.WithCancel(w.ctx)
	s.byID[w.id] = w
	err = s.send(&pb.WatchResponse{WatchId: w.id, Created: true}, now)
	s.running.Go(func() { s.follow(w) })
	return err
}

// begin counts a watch and opens its events. After a success, follow releases both.
func (s *watches) begin(w *watch) error {
	err := s.api.watches.Acquire(w.client)
	if err != nil {
		return tooMany(err)
	}
	w.events, err = s.open(w)
	if err != nil {
		s.api.watches.Release(w.client)
	}
	return err
}

// refuse answers a request for a watch that cannot begin. mu is held.
func (s *watches) refuse(w *watch, now kv.Revision, why error) error {
	if problem.CodeOf(why) == problem.Compacted {
		err := s.send(&pb.WatchResponse{WatchId: w.id, Created: true}, now)
		if err == nil {
			err = s.compacted(w, now, why)
		}
		return err
	}
	if problem.CodeOf(why).Meaning().Retryable {
		return errorOf(why) // the client goes on at another process
	}
	return s.answerNoWatch(now, errorOf(why))
}

// refuseInvalid answers to a request that is not valid, and returns false for all others.
func (s *watches) refuseInvalid(r *pb.WatchCreateRequest, now kv.Revision) (refused bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	why := checkWatch(r)
	if why == nil && r.WatchId != 0 && s.byID[r.WatchId] != nil {
		why = errWatchTwice
	}
	if why == nil {
		return false, nil
	}
	return true, s.answerNoWatch(now, why)
}

// answerNoWatch answers to a request for a watch that never began. mu is held.
func (s *watches) answerNoWatch(now kv.Revision, why error) error {
	return s.send(&pb.WatchResponse{WatchId: noWatch, Created: true, Canceled: true, CancelReason: rpctypes.ErrorDesc(why)}, now)
}

// cancel ends a watch for the client.
func (s *watches) cancel(id int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.byID[id]
	if w == nil {
		return nil // as etcd
	}
	s.drop(w)
	return s.send(&pb.WatchResponse{WatchId: id, Canceled: true}, w.at)
}

// drop ends a watch. mu is held.
func (s *watches) drop(w *watch) {
	w.end()
	delete(s.byID, w.id)
	s.passBarrier()
}

// compacted ends a watch whose next events are no longer kept. mu is held.
func (s *watches) compacted(w *watch, now kv.Revision, why error) error {
	return s.send(&pb.WatchResponse{
		WatchId: w.id, Canceled: true, CompactRevision: int64(firstKept(why, w.request.After)),
	}, now)
}
