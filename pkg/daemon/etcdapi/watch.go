package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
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
)

const (
	// pollTimeout is how long a watch waits for an event, before its source reports progress instead. It is long,
	// because every idle watch does work at this interval.
	pollTimeout = time.Minute
	// minNotifyWait is the shortest wait of a watch whose progress notification is due.
	minNotifyWait = time.Second
	// retryDelay is the pause before a watch or a waiting call tries again to reach a primary.
	retryDelay = time.Second
	// notifyInterval is the time between two progress notifications of an idle watch that has asked for them.
	notifyInterval = 5 * time.Second

	// barrierTimeout bounds how long a progress request holds back later events.
	barrierTimeout = 2 * time.Second
	// barrierPollTimeout replaces [pollTimeout] while a progress request waits for the watch.
	barrierPollTimeout = 10 * time.Millisecond

	// fragmentSize is about how many bytes of events a message has at most, if the client has asked for fragments.
	fragmentSize = 1 << 20
	// maxUnfragmentedSize is the same for all other clients. They need a bound too, because one transaction can
	// delete a million keys. etcd's own client joins fragments even if it has not asked for them.
	maxUnfragmentedSize = 16 << 20
	// fragmentsTimeout bounds how long a watch keeps its events while another one sends fragments. That one may need the
	// memory.
	fragmentsTimeout = 100 * time.Millisecond
	// eventCost is the memory for an event without its entries, in bytes.
	eventCost = 96

	// noWatch is the watch id in messages that are about all watches of a stream, or about none.
	noWatch = -1
)

// errMustWait says that a watch cannot go on now: see [watchStream.restart].
var errMustWait = errors.New("the watch must wait")

// errMustFragment says that a watch must send its buffer before it can take more: see [watchStream.sendFragment].
var errMustFragment = errors.New("the watch must send a fragment")

// watchService is etcd's service Watch.
type watchService struct {
	*API
	pb.UnimplementedWatchServer
}

// Watch implements [pb.WatchServer]. It serves one [watchStream] until the client leaves or the stream fails.
func (s watchService) Watch(stream grpc.BidiStreamingServer[pb.WatchRequest, pb.WatchResponse]) error {
	ctx, leave, err := s.enter(stream.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	ctx, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(s.stoppingFor(ctx), cancel)()
	ws := &watchStream{
		api:           s.API,
		ctx:           ctx,
		call:          callOf(ctx),
		notices:       callOf(ctx).account.Charge(),
		failed:        make(chan error, 1),
		requireLeader: requiresLeader(ctx),
		byID:          map[int64]*watch{},
	}
	defer ws.progress.Release()
	defer ws.running.Wait()
	defer cancel()
	requests := make(chan *pb.WatchRequest)
	go func() { // Recv may block until this handler has returned, so the handler cannot wait for this goroutine.
		for {
			r, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return // The client has sent all its requests. As in etcd, its watches go on.
			}
			if err != nil {
				cancel() // The client is gone, or the call was aborted.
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
			if err := ws.handle(r); err != nil && ctx.Err() == nil {
				return err
			}
		case err := <-ws.failed:
			return err
		case <-ctx.Done():
			if s.stoppingFor(ctx).Err() != nil {
				return rpctypes.ErrGRPCStopped
			}
			return rpctypes.ErrGRPCWatchCanceled
		}
	}
}

// watchStream is one call of Watch. A client creates and cancels any number of watches on it, and the events of
// all of them share the stream. Each watch has a [kv.Watcher] of its own as its source, which goes on without a gap
// after a failover: see pkg/kv/DESIGN.md, section 5.
//
// Clients of etcd rely on this order for each watch. First comes "created". Then come the events, in the order of
// their revisions, each revision as one message or as a series of fragments. No event follows "canceled". A
// progress message at a revision promises that all events up to it were sent: see [barrier]. No other message
// comes between the fragments of a revision: etcd's Go client would drop that message, or the fragments before it.
//
// The obvious design pushes events into a queue for each stream. For a slow client, that queue must either grow
// without a bound or lose events. Here each watch pulls its next event only when it has sent the last revision. So
// the backlog stays in the history of the map, and a slow client delays only its own stream. If the history is
// compacted before the watch has read it, the watch is canceled with etcd's error for that.
//
// One goroutine receives the client's requests. It passes them to the goroutine of the call, which handles one at a
// time. Each watch has a goroutine that executes [watchStream.run]. Every message is sent with mu held. That makes
// the sends take turns, as gRPC requires, and it makes a check and its message one step. For example, cancel ends
// the context of a watch under mu, and flush checks that context under mu. A send can block while it holds mu, so
// it aborts the whole call after [sendTimeout]. mu is never held while waiting for the map or for memory.
//
// Without a primary, the watches wait and try again, unless the client has asked for the error "no leader". Each
// watch is charged to the account of the client. Each message is paid for before mu is taken, also a notice without
// events. Otherwise it could wait with mu for memory that other watches hold while they wait for mu.
type watchStream struct {
	api           *API
	ctx           context.Context
	call          *call
	notices       quota.Charge   // for the answers to the request that is being handled
	failed        chan error     // has room for one error, with which the call ends
	running       sync.WaitGroup // the goroutines of the watches
	requireLeader bool           // the client prefers an error to waiting for a primary

	mu        sync.Mutex // guards the fields below, and the last four fields of each watch
	byID      map[int64]*watch
	nextID    int64         // where the search for a free watch id begins
	maxSent   kv.Revision   // the highest revision of all events and progress messages that were sent
	barrier   *barrier      // the pending progress request, or nil
	progress  quota.Charge  // for the answer to that request
	fragments chan struct{} // is closed at the last fragment of a revision; nil unless a watch has sent the first
}

// handle executes one request of the client. An error ends the stream.
func (s *watchStream) handle(r *pb.WatchRequest) error {
	defer s.notices.Release()
	if err := awaitBytes(s.ctx, &s.notices, 2*noticeCost); err != nil {
		return err
	}
	switch r := r.GetRequestUnion().(type) {
	case *pb.WatchRequest_CreateRequest:
		return s.create(r.CreateRequest)
	case *pb.WatchRequest_CancelRequest:
		return s.cancel(r.CancelRequest.WatchId)
	case *pb.WatchRequest_ProgressRequest:
		return s.requestProgress()
	}
	return nil // etcd ignores unknown requests, too.
}

// send sends a message with the header for a revision. If the client does not take it within [sendTimeout], the
// call is aborted. paid has the memory for the message. The caller holds mu.
func (s *watchStream) send(r *pb.WatchResponse, at kv.Revision, reserved *quota.Charge) error {
	r.Header = s.api.header(at)
	timer := time.AfterFunc(sendTimeout, func() { abort(s.ctx) })
	defer timer.Stop()
	return s.call.stream.send(r, reserved)
}

// awaitFragments waits until no watch is in the middle of a revision, or until ctx ends. The caller holds mu, and
// awaitFragments releases it while it waits.
func (s *watchStream) awaitFragments(ctx context.Context) {
	for s.fragments != nil && ctx.Err() == nil {
		done := s.fragments
		s.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
		}
		s.mu.Lock()
	}
}

// fail makes the call end with err. It does not block, and only the first error counts.
func (s *watchStream) fail(err error) {
	select {
	case s.failed <- err:
	default:
	}
}

// create handles the request for a new watch. It answers the request, and starts the goroutine of the watch.
func (s *watchStream) create(r *pb.WatchCreateRequest) error {
	now, err := s.awaitRevision()
	if err != nil {
		return err
	}
	if rejected, err := s.rejectInvalid(r, now); rejected {
		return err
	}
	w := newWatch(r, now)
	w.ctx, w.cancel = context.WithCancel(s.ctx)
	w.charge, w.memory = s.call.account.Charge(), s.call.account.ForBulk().Charge()
	err = s.acquireAndOpen(w)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.awaitFragments(s.ctx)
	// With the id 0, the client lets the server choose. A compacted watch needs an id too: see reject.
	if w.id == 0 && (err == nil || problem.CodeOf(err) == problem.Compacted) {
		for s.byID[s.nextID] != nil {
			s.nextID++
		}
		w.id = s.nextID
		s.nextID++
	}
	if err != nil {
		w.cancel()
		return s.reject(w, now, err)
	}
	w.pollCtx, w.interruptPoll = context.WithCancel(w.ctx)
	s.byID[w.id] = w
	err = s.send(&pb.WatchResponse{WatchId: w.id, Created: true}, now, &s.notices)
	s.running.Go(func() { s.run(w) })
	return err
}

// rejectInvalid sends a rejection if the request for a watch is not valid, and reports whether it did. err is the
// error of sending.
func (s *watchStream) rejectInvalid(r *pb.WatchCreateRequest, now kv.Revision) (rejected bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cause := checkWatch(r)
	if cause == nil && r.WatchId != 0 && s.byID[r.WatchId] != nil {
		cause = errDuplicateWatchID
	}
	if cause == nil {
		return false, nil
	}
	s.awaitFragments(s.ctx)
	return true, s.sendRejection(now, cause)
}

// These errors have etcd's texts. Package rpctypes does not export them.
var (
	errEmptyRange       = invalidArgument("mvcc: watcher range is empty")
	errDuplicateWatchID = invalidArgument("mvcc: duplicate watch ID provided on the WatchStream")
)

// checkWatch returns etcd's error for a watch that is not valid.
func checkWatch(r *pb.WatchCreateRequest) error {
	key, end := cmp.Or(string(r.Key), "\x00"), string(r.RangeEnd)
	switch {
	case r.StartRevision < 0:
		return rpctypes.ErrGRPCCompacted
	case end != "" && end != kv.NoEnd && end <= key:
		return errEmptyRange
	}
	return nil
}

// acquireAndOpen charges a watch to the account of its client, and opens its source. After a success,
// [watchStream.run] must follow, which undoes both.
func (s *watchStream) acquireAndOpen(w *watch) error {
	err := w.charge.TryAdd(quota.Watches, 1)
	if err != nil {
		return toEtcdError(err)
	}
	w.source, err = s.awaitWatcher(w)
	if err != nil {
		w.charge.Release()
	}
	return err
}

// reject answers the request for a watch that could not be opened. As in etcd, a watch from a compacted revision is
// first created and then canceled. An error that may pass ends the whole stream, so that the client connects again.
// The caller holds mu.
func (s *watchStream) reject(w *watch, now kv.Revision, cause error) error {
	if problem.CodeOf(cause) == problem.Compacted {
		err := s.send(&pb.WatchResponse{WatchId: w.id, Created: true}, now, &s.notices)
		if err == nil {
			err = s.sendCompacted(w, now, cause, &s.notices)
		}
		return err
	}
	if problem.CodeOf(cause).Meaning().Retryable {
		return toEtcdError(cause)
	}
	return s.sendRejection(now, toEtcdError(cause))
}

// sendRejection answers the request for a watch with a message that both creates and cancels it. The caller holds mu.
func (s *watchStream) sendRejection(now kv.Revision, cause error) error {
	return s.send(&pb.WatchResponse{
		WatchId: noWatch, Created: true, Canceled: true, CancelReason: rpctypes.ErrorDesc(cause),
	}, now, &s.notices)
}

// cancel handles the request to cancel a watch.
func (s *watchStream) cancel(id int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.awaitFragments(s.ctx)
	w := s.byID[id]
	if w == nil {
		return nil // etcd ignores an unknown id, too.
	}
	s.remove(w)
	return s.send(&pb.WatchResponse{WatchId: id, Canceled: true}, w.sentUpTo, &s.notices)
}

// remove stops a watch, and takes it out of the stream. It may be the last one that a progress request was waiting
// for. The caller holds mu.
func (s *watchStream) remove(w *watch) {
	w.cancel()
	delete(s.byID, w.id)
	s.respondIfReached()
}

// sendCompacted sends the cancellation of a watch whose next events the map no longer keeps. The caller holds mu.
func (s *watchStream) sendCompacted(w *watch, now kv.Revision, cause error, reserved *quota.Charge) error {
	return s.send(&pb.WatchResponse{
		WatchId: w.id, Canceled: true, CompactRevision: int64(firstRetained(cause, w.request.After)),
	}, now, reserved)
}

// firstRetained returns the first revision that can still be watched, according to an error with the code Compacted. The
// watch wanted the revision after+1, and the result is always higher than that.
func firstRetained(err error, after kv.Revision) kv.Revision {
	first := after + 2
	if e, ok := errors.AsType[*problem.Error](err); ok {
		first = max(first, kv.Revision(e.Seq))
	}
	return first
}

// watch is one watch of a [watchStream].
type watch struct {
	// These fields do not change once the goroutine of the watch has started.
	id       int64
	charge   quota.Charge // holds one of quota.Watches
	from     kv.Revision  // the first revision whose events are sent; it may be in the future
	notify   bool         // the client wants progress notifications while there are no events
	fragment bool         // the client has asked for fragments
	noPut    bool         // the client wants no events for puts
	noDelete bool         // the client wants no events for deletions
	ctx      context.Context
	cancel   context.CancelFunc

	// Only the goroutine of the watch uses these fields.
	request       kv.WatchRequest // opens the source; after a fragment, it asks for what follows
	source        kv.Watcher      // nil while the watch starts over
	buffered      []*mvccpb.Event // the unsent events of the revision that is being read
	bufferedBytes int
	needed        int64        // for the buffered events and the next ones, with their encoded form
	memory        quota.Charge // has that memory, or more
	midRevision   bool         // a fragment of that revision was sent already

	// The mutex of the stream guards these fields.
	sentUpTo      kv.Revision     // all events up to this revision were sent
	lastSent      time.Time       // when the last events or the last notification were sent
	pollCtx       context.Context // for the wait at the source; a progress request ends it with interruptPoll
	interruptPoll context.CancelFunc
}

// newWatch returns the watch for a request that arrives when the map is at the revision now. If the watch starts
// in the future, its source still begins at now, and the earlier events are skipped.
func newWatch(r *pb.WatchCreateRequest, now kv.Revision) *watch {
	w := &watch{
		id:       r.WatchId,
		from:     now + 1,
		notify:   r.ProgressNotify,
		fragment: r.Fragment,
		noPut:    slices.Contains(r.Filters, pb.WatchCreateRequest_NOPUT),
		noDelete: slices.Contains(r.Filters, pb.WatchCreateRequest_NODELETE),
		lastSent: time.Now(),
	}
	if r.StartRevision > 0 {
		w.from = kv.Revision(r.StartRevision)
	}
	w.request = kv.WatchRequest{After: min(w.from-1, now), Before: r.PrevKv}
	w.request.Key, w.request.End = rangeOf(r.Key, r.RangeEnd)
	if w.request.Key == "" {
		w.request.Key = "\x00" // As in etcd, an empty key means the smallest one.
	}
	w.sentUpTo = w.request.After
	return w
}

// run is the goroutine of a watch. It reads events from the source and sends them, until the watch ends.
func (s *watchStream) run(w *watch) {
	defer w.charge.Release()
	defer w.closeSource()
	defer w.memory.Release()
	for {
		ctx, timeout := s.nextPoll(w)
		e, err := w.source.Next(ctx, timeout)
		switch {
		case w.ctx.Err() != nil:
			return
		case err == nil:
			err = s.handleEvent(w, &e)
		case ctx.Err() != nil:
			continue // A progress request has interrupted the wait.
		case s.pauseToRetry(w.ctx, err):
			if len(w.buffered) == 0 {
				continue // There may be a primary again.
			}
			w.needed, err = 0, errMustWait // The source may lack the memory that the buffers of the watches hold.
		}
		if errors.Is(err, errMustFragment) {
			e = kv.Event{}
			err = s.sendFragment(w)
		}
		if errors.Is(err, errMustWait) {
			e = kv.Event{}
			err = s.restart(w)
		}
		if err != nil {
			s.endOnError(w, err)
			return
		}
	}
}

// sendFragment sends the buffer as a fragment. The event that has not fitted is not charged, and must not be kept while the
// send waits for the client. So the watch must start over afterwards, and the error is errMustWait after a success.
func (s *watchStream) sendFragment(w *watch) error {
	w.closeSource()
	s.mu.Lock()
	defer s.mu.Unlock()
	return cmp.Or(s.flush(w, w.request.After+1, true), errMustWait)
}

// restart gives up all memory of a watch, waits for as much as it has needed, and reads its unsent events again.
//
// A watch must not wait for memory while it holds some. Otherwise many watches of one large revision fill the account,
// and all wait for each other. Its source holds some too: the page that it has received from another process.
func (s *watchStream) restart(w *watch) error {
	needed := w.needed
	w.closeSource()
	w.buffered, w.bufferedBytes, w.needed = nil, 0, 0
	w.memory.Release()
	if !w.midRevision {
		s.mu.Lock()
		s.awaitFragments(w.ctx)
		s.mu.Unlock()
		w.request.After, w.request.Delivered = w.sentUpTo, 0 // Only this goroutine writes sentUpTo.
	}
	if err := awaitBytes(w.ctx, &w.memory, 2*needed); err != nil {
		return err
	}
	w.memory.ShrinkTo(quota.Bytes, needed) // The other half is room for the page.
	w.request.Resumed = true
	source, err := s.awaitWatcher(w)
	if err == nil {
		w.source = source
	}
	return err
}

func (w *watch) closeSource() {
	if w.source != nil {
		w.source.Close()
		w.source = nil
	}
}

// endOnError ends a watch that cannot go on. A compaction cancels only this watch, unless the client has a part of
// a revision and waits for the rest. That and all other errors end the whole stream.
func (s *watchStream) endOnError(w *watch, err error) {
	w.buffered = nil
	w.memory.Release()
	if problem.CodeOf(err) == problem.Compacted {
		err = cmp.Or(awaitBytes(w.ctx, &w.memory, noticeCost), err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !w.midRevision {
		s.awaitFragments(w.ctx)
	}
	switch {
	case w.ctx.Err() != nil: // The watch was canceled already.
	case problem.CodeOf(err) == problem.Compacted && !w.midRevision:
		s.remove(w)
		if err := s.sendCompacted(w, w.sentUpTo, err, &w.memory); err != nil {
			s.fail(err)
		}
	default:
		s.fail(toEtcdError(err))
	}
}

// handleEvent buffers an event of the source, or a part of one, and sends the revision when it is complete. An event
// without entries only reports progress.
func (s *watchStream) handleEvent(w *watch, e *kv.Event) error {
	if e.Revision >= w.from {
		if err := s.bufferEvents(w, e); err != nil {
			return err
		}
	}
	e.Entries, e.Before = nil, nil // Only the copies are charged.
	if e.Partial {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	var err error
	if len(w.buffered) > 0 || w.midRevision {
		err = s.flush(w, e.Revision, false)
	} else if w.notify && s.barrier == nil && time.Since(w.lastSent) >= notifyInterval && e.Revision >= w.from-1 {
		err = s.notify(w, e.Revision)
	}
	if err != nil {
		return err
	}
	w.sentUpTo = max(w.sentUpTo, e.Revision)
	s.respondIfReached()
	return nil
}

// notify sends a progress notification. If it would have to wait, it leaves that to a later call. The caller holds mu.
func (s *watchStream) notify(w *watch, at kv.Revision) error {
	if s.fragments != nil || w.memory.TryAdd(quota.Bytes, noticeCost) != nil {
		return nil
	}
	defer w.memory.Release()
	w.lastSent = time.Now()
	s.maxSent = max(s.maxSent, at)
	return s.send(&pb.WatchResponse{WatchId: w.id}, at, &w.memory)
}

// bufferEvents converts the changes in e, and buffers those that pass the filters of the watch.
func (s *watchStream) bufferEvents(w *watch, e *kv.Event) error {
	for rest := *e; len(rest.Entries) > 0; {
		var part kv.Event
		part, rest = rest.Split(fragmentSize)
		size, cost := 0, int64(noticeCost)
		for entry, before := range w.changes(&part) {
			size += entry.Size() + eventCost
			if before != nil {
				size += before.Size()
			}
			cost += s.call.costOfEntries(entry, before) + eventCost
		}
		if size == 0 {
			continue
		}
		if err := s.reserveBuffer(w, &part, size, cost); err != nil {
			return err
		}
		for entry, before := range w.changes(&part) {
			event := &mvccpb.Event{Kv: keyValue(entry), PrevKv: keyValue(before)}
			if entry.Deleted() {
				event.Type = mvccpb.Event_DELETE
			}
			w.buffered = append(w.buffered, event)
		}
		w.bufferedBytes += size
	}
	return nil
}

// reserveBuffer pays cost for a part of a revision, whose events add size bytes to the buffer. It returns [errMustFragment]
// if the buffer must be sent first, because the events would outgrow a message or the account is full. An empty buffer
// is never sent, and a small revision is split only if the client has asked for fragments. In these two cases a full
// account gives [errMustWait].
func (s *watchStream) reserveBuffer(w *watch, part *kv.Event, size int, cost int64) error {
	reserve := func() bool { return w.memory.TryAdd(quota.Bytes, w.needed+cost-w.memory.Held(quota.Bytes)) == nil }
	total := w.bufferedBytes + size
	mayFragment := len(w.buffered) > 0 && (w.fragment || w.midRevision || total > fragmentSize)
	if mayFragment && (total > w.maxMessageSize() || !reserve()) {
		w.request.After, w.request.Delivered = part.Revision-1, part.Offset
		return errMustFragment
	}
	reserved := reserve() // If the call above has succeeded, this one adds nothing.
	w.needed += cost
	if !reserved {
		return errMustWait
	}
	return nil
}

// maxMessageSize returns about how many bytes of events one message may have.
func (w *watch) maxMessageSize() int {
	if w.fragment {
		return fragmentSize
	}
	return maxUnfragmentedSize
}

// changes returns the entries of e that pass the filters of the watch, each with the entry before it or nil.
func (w *watch) changes(e *kv.Event) iter.Seq2[*kv.Entry, *kv.Entry] {
	return func(yield func(entry, before *kv.Entry) bool) {
		for i, entry := range e.Entries {
			if (entry.Deleted() && w.noDelete) || (!entry.Deleted() && w.noPut) {
				continue
			}
			var before *kv.Entry
			if e.Before != nil {
				before = e.Before[i]
			}
			if !yield(entry, before) {
				return
			}
		}
	}
}

// flush sends the buffered events of the revision at. If more is true, they are a fragment, and more will follow.
// The caller holds mu, which flush may release for a while: see [watchStream.awaitTurn].
func (s *watchStream) flush(w *watch, at kv.Revision, more bool) error {
	if !w.midRevision && !s.awaitTurn(w, at) {
		w.needed = 0 // There is no need to wait for memory.
		return errMustWait
	}
	if w.ctx.Err() != nil {
		return w.ctx.Err() // No event may follow the message "canceled".
	}
	switch {
	case more && !w.midRevision:
		s.fragments = make(chan struct{})
	case !more && w.midRevision:
		close(s.fragments)
		s.fragments = nil
	}
	events := w.buffered
	w.buffered, w.bufferedBytes, w.needed, w.midRevision = nil, 0, 0, more
	w.lastSent = time.Now()
	s.maxSent = max(s.maxSent, at)
	defer w.memory.Release()
	return s.send(&pb.WatchResponse{WatchId: w.id, Events: events, Fragment: more}, at, &w.memory)
}

// awaitTurn waits until w may begin to send the revision at, or has ended. It returns false if the fragments of another
// watch take longer than [fragmentsTimeout]. The caller holds mu, and awaitTurn releases it while it waits.
func (s *watchStream) awaitTurn(w *watch, at kv.Revision) bool {
	for {
		s.awaitBarrier(w, at)
		if s.fragments == nil || w.ctx.Err() != nil {
			return true
		}
		ctx, cancel := context.WithTimeout(w.ctx, fragmentsTimeout)
		s.awaitFragments(ctx)
		cancel()
		if s.fragments != nil {
			return false
		}
	}
}

// barrier is a pending progress request. Its answer names one revision for the whole stream, and the client resumes
// all its watches from there if it has to connect again. So the answer must be true of each watch: the watch has sent
// all events up to that revision, and none after it.
//
// Answering at once with the revision of the map would break the first half, because each watch reads at its own
// pace. Waiting for the slowest watch would break the second half, because the others move on meanwhile. So the
// barrier fixes a revision that no watch has passed yet. Watches that are behind catch up, and watches with a later
// event hold it back. The last watch to arrive sends the answer.
//
// After [barrierTimeout] the barrier is removed without an answer. etcd does not promise one either.
type barrier struct {
	revision kv.Revision
	done     chan struct{} // closed when the barrier is removed
	timer    *time.Timer
}

// requestProgress handles a progress request. It sets up a barrier, and interrupts the watches that wait at their
// sources, so that they report their progress soon.
func (s *watchStream) requestProgress() error {
	now, err := s.awaitRevision()
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil {
		return nil // The pending request and this one share an answer.
	}
	b := &barrier{revision: max(now, s.maxSent), done: make(chan struct{})}
	b.timer = time.AfterFunc(barrierTimeout, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.removeBarrier(b)
	})
	s.barrier = b
	s.progress.Release() // The last request may have got no answer.
	s.progress = s.notices.Split(quota.Bytes, noticeCost)
	for _, w := range s.byID {
		w.interruptPoll()
	}
	s.respondIfReached()
	return nil
}

// removeBarrier lets the watches that wait at b go on. It does nothing if b was removed already. The caller holds mu.
func (s *watchStream) removeBarrier(b *barrier) {
	if s.barrier == b {
		s.barrier = nil
		b.timer.Stop()
		close(b.done)
	}
}

// respondIfReached answers the pending progress request if all watches have reached its barrier. The caller holds mu.
func (s *watchStream) respondIfReached() {
	b := s.barrier
	if b == nil {
		return
	}
	for _, w := range s.byID {
		if w.sentUpTo < b.revision {
			return
		}
	}
	s.removeBarrier(b)
	s.maxSent = max(s.maxSent, b.revision)
	defer s.progress.Release()
	if err := s.send(&pb.WatchResponse{WatchId: noWatch}, b.revision, &s.progress); err != nil {
		s.fail(err)
	}
}

// awaitBarrier blocks while the revision at, which w is about to send, is beyond a barrier. The caller holds mu, and
// awaitBarrier releases it while it waits.
func (s *watchStream) awaitBarrier(w *watch, at kv.Revision) {
	for s.barrier != nil && at > s.barrier.revision && w.ctx.Err() == nil {
		w.sentUpTo = max(w.sentUpTo, at-1) // The watch has no earlier event left, so it has reached the barrier.
		done := s.barrier.done
		s.respondIfReached()
		if s.barrier == nil {
			return
		}
		s.mu.Unlock()
		select {
		case <-done:
		case <-w.ctx.Done():
		}
		s.mu.Lock()
	}
}

// nextPoll returns the context and the timeout for the next wait of a watch at its source. The wait is short if a
// barrier needs the progress of this watch. Otherwise it lasts until a notification is due, if the client wants any,
// and a progress request can interrupt it.
func (s *watchStream) nextPoll(w *watch) (context.Context, time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil && w.sentUpTo < s.barrier.revision {
		return w.ctx, barrierPollTimeout
	}
	if w.pollCtx.Err() != nil {
		w.pollCtx, w.interruptPoll = context.WithCancel(w.ctx)
	}
	if w.notify {
		return w.pollCtx, max(notifyInterval-time.Since(w.lastSent), minNotifyWait)
	}
	return w.pollCtx, pollTimeout
}

// requiresLeader reports whether the client of a call prefers the error "no leader" to waiting for a primary.
func requiresLeader(ctx context.Context) bool {
	values := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return slices.Contains(values, rpctypes.MetadataHasLeader)
}

// pauseToRetry reports whether to try again after err, and waits for [retryDelay] if so. The stream tries again
// while the primary is missing or overloaded, because most clients never restart a watch that has failed.
func (s *watchStream) pauseToRetry(ctx context.Context, err error) bool {
	code := status.Code(toEtcdError(err))
	if s.requireLeader || (code != codes.Unavailable && code != codes.ResourceExhausted) {
		return false
	}
	select {
	case <-ctx.Done():
		return false
	case <-time.After(retryDelay):
		return true
	}
}

// awaitRevision returns the revision of the map. It tries again as long as [watchStream.pauseToRetry] says so.
func (s *watchStream) awaitRevision() (kv.Revision, error) {
	for {
		now, err := s.api.currentRevision(s.ctx)
		if err == nil || !s.pauseToRetry(s.ctx, err) {
			return now, err
		}
	}
}

// awaitWatcher opens the source of a watch. It tries again as long as [watchStream.pauseToRetry] says so.
func (s *watchStream) awaitWatcher(w *watch) (kv.Watcher, error) {
	for {
		events, err := s.api.opts.Service.Watch(w.ctx, &w.request)
		if err == nil || !s.pauseToRetry(w.ctx, err) {
			return events, err
		}
	}
}
