package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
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

// fail ends the stream.
func (s *watches) fail(err error) {
	select {
	case s.failed <- err:
	default: // it ends already
	}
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

// The errors of etcd that package rpctypes does not have.
var (
	errNoRange    = invalid("mvcc: watcher range is empty")
	errWatchTwice = invalid("mvcc: duplicate watch ID provided on the WatchStream")
)

// checkWatch returns etcd's error for a watch that is not valid.
func checkWatch(r *pb.WatchCreateRequest) error {
	key, end := cmp.Or(string(r.Key), "\x00"), string(r.RangeEnd)
	switch {
	case r.StartRevision < 0:
		return rpctypes.ErrGRPCCompacted
	case end != "" && end != kv.NoEnd && end <= key:
		return errNoRange
	}
	return nil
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

// firstKept returns the first revision that can be read after the error compacted. It is after the
// one that the client asked for.
func firstKept(err error, after kv.Revision) kv.Revision {
	first := after + 2
	if e, ok := errors.AsType[*problem.Error](err); ok {
		first = max(first, kv.Revision(e.Seq))
	}
	return first
}

const (
	// quiet is how long a watch waits for an event at a time.
	quiet = time.Second
	// notifyEvery is the interval of progress messages while there are no events, for clients that
	// asked for them.
	notifyEvery = 5 * time.Second
	// fragmentSize is about the most bytes of a fragment, for clients that asked for them.
	fragmentSize = 1 << 20
	// wholeSize is the same for all other clients: a single transaction can delete a million keys. etcd's own client
	// joins the fragments in any case.
	wholeSize = 16 << 20
)

// watch is one watch of a stream. Its own goroutine uses the fields without a mutex.
type watch struct {
	id       int64
	client   string // that has a place for it
	request  kv.WatchRequest
	from     kv.Revision // earlier events are left out
	notify   bool
	fragment bool
	filters  []pb.WatchCreateRequest_FilterType
	events   kv.Watcher
	ctx      context.Context
	end      context.CancelFunc

	found  []*mvccpb.Event // of the revision that is being read
	size   int             // bytes of found
	memory quota.Memory    // for found, and for the message with it
	within bool            // a part of that revision was sent

	// Guarded by the stream's mutex:
	at   kv.Revision     // everything up to here was sent
	sent time.Time       // when something was
	calm context.Context // ends when a progress request comes
	wake context.CancelFunc
}

func newWatch(r *pb.WatchCreateRequest, now kv.Revision) *watch {
	w := &watch{id: r.WatchId, notify: r.ProgressNotify, fragment: r.Fragment, filters: r.Filters, from: now + 1, sent: time.Now()}
	if r.StartRevision > 0 {
		w.from = kv.Revision(r.StartRevision)
	}
	w.request = kv.WatchRequest{After: min(w.from-1, now), Before: r.PrevKv}
	w.request.Key, w.request.End = rangeOf(r.Key, r.RangeEnd)
	if w.request.Key == "" {
		w.request.Key = "\x00" // as etcd
	}
	w.at = w.request.After
	return w
}

// follow sends the events of a watch until it ends.
func (s *watches) follow(w *watch) {
	defer s.api.watches.Release(w.client)
	defer w.events.Close()
	defer func() { w.memory.Release() }()
	w.memory = s.api.opts.Budget.Memory()
	for {
		ctx, wait := s.patience(w)
		e, err := w.events.Next(ctx, wait)
		switch {
		case w.ctx.Err() != nil:
			return
		case err != nil && (ctx.Err() != nil || s.outlasts(w.ctx, err)):
			continue // a progress request has come, or there may be a primary again
		case err == nil:
			err = s.take(w, &e)
		}
		if err != nil {
			s.lose(w, err)
			return
		}
	}
}

// lose ends a watch that cannot go on.
func (s *watches) lose(w *watch, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case w.ctx.Err() != nil: // the client has ended it
	case problem.CodeOf(err) == problem.Compacted && !w.within:
		s.drop(w)
		if err := s.compacted(w, w.at, err); err != nil {
			s.fail(err)
		}
	default:
		s.fail(errorOf(err))
	}
}

// take takes in an event or a part of one, and sends the revision when it is whole.
func (s *watches) take(w *watch, e *kv.Event) error {
	if e.Revision >= w.from {
		if err := s.gather(w, e); err != nil {
			return err
		}
	}
	if e.Partial {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	err := error(nil)
	if len(w.found) > 0 || w.within {
		err = s.pass(w, e.Revision, false)
	} else if w.notify && s.barrier == nil && time.Since(w.sent) >= notifyEvery && e.Revision >= w.from-1 {
		w.sent = time.Now()
		s.newest = max(s.newest, e.Revision)
		err = s.send(&pb.WatchResponse{WatchId: w.id}, e.Revision)
	}
	w.at = max(w.at, e.Revision)
	s.passBarrier()
	return err
}

// gather adds changes to what is to be sent.
func (s *watches) gather(w *watch, e *kv.Event) error {
	for i, c := range e.Entries {
		event := &mvccpb.Event{Kv: keyValue(c)}
		if c.Deleted() {
			event.Type = mvccpb.Event_DELETE
		}
		if w.leavesOut(event.Type) {
			continue
		}
		size := len(c.Key) + len(c.Value) + entryCost
		if e.Before != nil && e.Before[i] != nil {
			event.PrevKv = keyValue(e.Before[i])
			size += len(event.PrevKv.Key) + len(event.PrevKv.Value) + entryCost
		}
		if len(w.found) > 0 && w.size+size > w.most() {
			s.mu.Lock()
			err := s.pass(w, e.Revision, true)
			s.mu.Unlock()
			if err != nil {
				return err
			}
		}
		if err := w.memory.Acquire(w.ctx, 2*int64(size)); err != nil { // also for its text: see takeFor
			return err
		}
		w.found = append(w.found, event)
		w.size += size
	}
	return nil
}

// most returns about how many bytes of events a message has.
func (w *watch) most() int {
	if w.fragment {
		return fragmentSize
	}
	return wholeSize
}

func (w *watch) leavesOut(t mvccpb.Event_EventType) bool {
	if t == mvccpb.Event_DELETE {
		return slices.Contains(w.filters, pb.WatchCreateRequest_NODELETE)
	}
	return slices.Contains(w.filters, pb.WatchCreateRequest_NOPUT)
}

// pass sends what was gathered of a revision. more tells that there is more of it. mu is held.
func (s *watches) pass(w *watch, at kv.Revision, more bool) error {
	if !w.within {
		s.awaitBarrier(w, at)
	}
	if w.ctx.Err() != nil {
		return w.ctx.Err() // the client has cancelled it: nothing may follow
	}
	events := w.found
	w.found, w.size, w.within = nil, 0, more
	w.sent = time.Now()
	s.newest = max(s.newest, at)
	defer w.memory.Release()
	return s.send(&pb.WatchResponse{WatchId: w.id, Events: events, Fragment: more}, at)
}

const (
	// barrierWait bounds how long a progress request holds back later events.
	barrierWait = 2 * time.Second
	// hurry is how long a watch waits for an event while others wait for it.
	hurry = 10 * time.Millisecond
)

// barrier is a progress request that waits until all watches of the stream have come to a revision.
// None sends later events before that. So the answer is true for each of them: it has sent all
// events up to this revision, and none after it.
type barrier struct {
	at    kv.Revision
	over  chan struct{} // closed when the request was answered, or given up
	timer *time.Timer
}

// progress handles a progress request.
func (s *watches) progress() error {
	now, err := s.present()
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil {
		return nil // one answer is enough
	}
	b := &barrier{at: max(now, s.newest), over: make(chan struct{})}
	b.timer = time.AfterFunc(barrierWait, func() { // etcd does not promise an answer either
		s.mu.Lock()
		defer s.mu.Unlock()
		s.lift(b)
	})
	s.barrier = b
	for _, w := range s.byID {
		w.wake()
	}
	s.passBarrier()
	return nil
}

// lift ends a barrier. mu is held.
func (s *watches) lift(b *barrier) {
	if s.barrier == b {
		s.barrier = nil
		b.timer.Stop()
		close(b.over)
	}
}

// passBarrier answers the progress request if all watches have come far enough. mu is held.
func (s *watches) passBarrier() {
	b := s.barrier
	if b == nil {
		return
	}
	for _, w := range s.byID {
		if w.at < b.at {
			return
		}
	}
	s.lift(b)
	s.newest = max(s.newest, b.at)
	if err := s.send(&pb.WatchResponse{WatchId: noWatch}, b.at); err != nil {
		s.fail(err)
	}
}

// awaitBarrier holds back an event that is after the barrier. mu is held, and given up meanwhile.
func (s *watches) awaitBarrier(w *watch, at kv.Revision) {
	for s.barrier != nil && at > s.barrier.at && w.ctx.Err() == nil {
		w.at = max(w.at, at-1)
		over := s.barrier.over
		if s.passBarrier(); s.barrier == nil {
			return
		}
		s.mu.Unlock()
		select {
		case <-over:
		case <-w.ctx.Done():
		}
		s.mu.Lock()
	}
}

// patience returns how long a watch may wait for its next event: only briefly if a progress request
// waits for it.
func (s *watches) patience(w *watch) (context.Context, time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil && w.at < s.barrier.at {
		return w.ctx, hurry
	}
	if w.calm.Err() != nil {
		w.calm, w.wake = context.WithCancel(w.ctx)
	}
	return w.calm, quiet
}

// wantsLeader returns true for a client that prefers an error to the wait for a primary.
func wantsLeader(ctx context.Context) bool {
	return slices.Contains(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey), rpctypes.MetadataHasLeader)
}

// outlasts returns true, after a moment, if an error is no reason to end the stream: there is no
// primary, or it does not answer. Most clients would never begin their watches again.
func (s *watches) outlasts(ctx context.Context, err error) bool {
	code := status.Code(errorOf(err))
	if s.wantsLeader || code != codes.Unavailable && code != codes.ResourceExhausted {
		return false
	}
	select {
	case <-ctx.Done():
		return false
	case <-time.After(quiet):
		return true
	}
}

// present returns the map's revision, as soon as there is a primary.
func (s *watches) present() (kv.Revision, error) {
	for {
		now, err := s.api.present(s.ctx)
		if err == nil || !s.outlasts(s.ctx, err) {
			return now, err
		}
	}
}

// open begins a watch at its source, as soon as there is a primary.
func (s *watches) open(w *watch) (kv.Watcher, error) {
	for {
		events, err := s.api.opts.Service.Watch(w.ctx, &w.request)
		if err == nil || !s.outlasts(w.ctx, err) {
			return events, err
		}
	}
}
