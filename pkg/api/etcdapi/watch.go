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
	"understudy.example/pkg/sys/wake"
)

const (
	// pollTimeout is how long a watch waits for an event before its source reports progress instead. It is long because
	// every idle watch wakes at this interval.
	pollTimeout = time.Minute
	// minNotifyWait is the minimum poll timeout for a watch whose progress notification is due.
	minNotifyWait = time.Second
	// retryDelay is the backoff before a watch or blocked call retries the primary.
	retryDelay = time.Second
	// notifyInterval is the interval between progress notifications on an idle watch that requested them.
	notifyInterval = 5 * time.Second

	// barrierTimeout limits how long a progress request delays later events.
	barrierTimeout = 2 * time.Second
	// barrierPollTimeout replaces [pollTimeout] while a progress request is waiting for the watch.
	barrierPollTimeout = 10 * time.Millisecond

	// fragmentSize is the approximate maximum size of a message's events if the client requested fragmentation.
	fragmentSize = 1 << 20
	// maxUnfragmentedSize is the corresponding limit for other clients. They need one too, because a transaction can
	// delete a million keys. etcd's own client reassembles fragments even if it did not request them.
	maxUnfragmentedSize = 16 << 20
	// fragmentsTimeout limits how long a watch holds its buffered events while another watch, which may need the
	// memory, sends fragments.
	fragmentsTimeout = 100 * time.Millisecond
	// eventCost is the memory cost in bytes of an event, excluding its entries.
	eventCost = 96

	// noWatch is the watch ID in messages that concern all watches on a stream, or none.
	noWatch = -1
)

// errMustWait signals that a watch must release its memory and wait; see [watchStream.restart].
var errMustWait = errors.New("the watch must wait")

// errMustFragment signals that a watch must flush its buffer before adding to it; see [watchStream.sendFragment].
var errMustFragment = errors.New("the watch must send a fragment")

// watchService implements etcd's Watch service.
type watchService struct {
	*API
	pb.UnimplementedWatchServer
}

// Watch implements [pb.WatchServer]. It serves one [watchStream] until the client disconnects or the stream fails.
func (s watchService) Watch(stream grpc.BidiStreamingServer[pb.WatchRequest, pb.WatchResponse]) error {
	ctx, leave, err := s.enter(stream.Context(), false)
	if err != nil {
		return err
	}
	defer leave()

	ctx, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(s.stopCtx, cancel)()

	ws := &watchStream{
		api:           s.API,
		ctx:           ctx,
		call:          callFromContext(ctx),
		controlCharge: callFromContext(ctx).account.Charge(),
		errC:          make(chan error, 1),
		requireLeader: requiresLeader(ctx),
		byID:          map[int64]*watch{},
	}
	defer ws.progressCharge.Release()
	defer ws.wg.Wait()
	defer cancel()

	requests := make(chan *pb.WatchRequest)
	go func() { // Recv may block until this handler returns, so the handler cannot wait for this goroutine.
		for {
			r, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return // The client has half-closed the stream. As in etcd, its watches continue.
			}
			if err != nil {
				cancel() // The client disconnected or the call was aborted.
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
		case err := <-ws.errC:
			return err
		case <-ctx.Done():
			if s.stopCtx.Err() != nil {
				return rpctypes.ErrGRPCStopped
			}
			return rpctypes.ErrGRPCWatchCanceled
		}
	}
}

// watchStream is one Watch call, which multiplexes any number of watches. Each watch reads from its own [kv.Watcher],
// which resumes without gaps after a failover; see "History and watches" in pkg/kv/DESIGN.md.
//
// etcd clients rely on the following order for each watch. "Created" comes first, then the events in revision order,
// each revision as one message or a series of fragments. No event follows "canceled". A progress message at a revision
// guarantees that all events up to it have been sent; see [barrier]. No other message may come between the fragments of
// a revision, because etcd's Go client would drop either that message or the preceding fragments.
//
// Pushing events into a per-stream queue would force the queue to grow without bound or drop events when the client is
// slow. Instead, each watch pulls its next event only after sending the previous revision, so the backlog stays in the
// map's history and a slow client delays only its own stream. If the history is compacted first, the watch is canceled
// with etcd's compaction error.
//
// One goroutine receives requests and passes them to the handler goroutine, which processes them in order. Each watch
// has a goroutine running [watchStream.run]. Every message is sent with mu held, which serializes sends as gRPC
// requires and makes each check atomic with its message. For example, cancel cancels a watch's context under mu, and
// flush checks that context under mu. Because a send can block while holding mu, it aborts the whole call after
// [sendTimeout]. mu is never held while waiting for the map or for memory.
//
// While there is no primary, watches retry unless the client asked for the "no leader" error. Each watch is charged to
// the client's account. Every message, even one without events, is charged before mu is acquired. Otherwise a sender
// could hold mu while waiting for memory held by watches that are waiting for mu.
type watchStream struct {
	api           *API
	ctx           context.Context
	call          *call
	controlCharge quota.Charge   // for responses to the current request
	errC          chan error     // capacity 1; receives the error that terminates the call
	wg            sync.WaitGroup // watch goroutines
	requireLeader bool           // the client prefers an error to waiting for a primary

	mu             sync.Mutex // guards the fields below and the last four fields of each watch
	byID           map[int64]*watch
	nextID         int64         // next candidate watch ID
	maxSent        kv.Revision   // highest revision sent in any event or progress message
	barrier        *barrier      // the pending progress request, or nil
	progressCharge quota.Charge  // for the response to that request
	fragmentsDone  chan struct{} // closed at a revision's last fragment; nil unless fragments are being sent
}

// handle processes one client request. An error terminates the stream.
func (s *watchStream) handle(r *pb.WatchRequest) error {
	defer s.controlCharge.Release()
	if err := awaitBytes(s.ctx, &s.controlCharge, 2*emptyResponseCost); err != nil {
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

// send sends r with a header for revision rev, using the memory in reserved. It aborts the call if the client does not
// read the message within [sendTimeout]. The caller must hold mu.
func (s *watchStream) send(r *pb.WatchResponse, rev kv.Revision, reserved *quota.Charge) error {
	r.Header = s.api.header(rev)
	timer := time.AfterFunc(sendTimeout, func() { abort(s.ctx) })
	defer timer.Stop()
	return s.call.stream.send(r, reserved)
}

// awaitFragments blocks until no watch is partway through a revision, or ctx is done. The caller must hold mu, which is
// released while waiting.
func (s *watchStream) awaitFragments(ctx context.Context) {
	for s.fragmentsDone != nil && ctx.Err() == nil {
		done := s.fragmentsDone
		s.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
		}
		s.mu.Lock()
	}
}

// fail terminates the call with err. It does not block, and the first error wins.
func (s *watchStream) fail(err error) {
	select {
	case s.errC <- err:
	default:
	}
}

// create responds to a create request and starts the new watch's goroutine.
func (s *watchStream) create(r *pb.WatchCreateRequest) error {
	currentRev, err := s.awaitRevision()
	if err != nil {
		return err
	}
	if rejected, err := s.rejectInvalid(r, currentRev); rejected {
		return err
	}
	w := newWatch(r, currentRev)
	w.ctx, w.cancel = context.WithCancel(s.ctx)
	w.charge, w.memory = s.call.account.Charge(), s.call.account.ForBulk().Charge()
	err = s.acquireAndOpen(w)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.awaitFragments(s.ctx)
	// ID 0 asks the server to assign one. A compacted watch needs an ID too; see reject.
	if w.id == 0 && (err == nil || problem.CodeOf(err) == problem.Compacted) {
		for s.byID[s.nextID] != nil {
			s.nextID++
		}
		w.id = s.nextID
		s.nextID++
	}
	if err != nil {
		w.cancel()
		return s.reject(w, currentRev, err)
	}
	w.pollCtx, w.interruptPoll = context.WithCancel(w.ctx)
	s.byID[w.id] = w
	err = s.send(&pb.WatchResponse{WatchId: w.id, Created: true}, currentRev, &s.controlCharge)
	s.wg.Go(func() { s.run(w) })
	return err
}

// rejectInvalid sends a rejection if r is invalid and reports whether it did. err is the send error.
func (s *watchStream) rejectInvalid(r *pb.WatchCreateRequest, currentRev kv.Revision) (rejected bool, err error) {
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
	return true, s.sendRejection(currentRev, cause)
}

// These errors use etcd's exact texts, which package rpctypes does not export.
var (
	errEmptyRange       = invalidArgument("mvcc: watcher range is empty")
	errDuplicateWatchID = invalidArgument("mvcc: duplicate watch ID provided on the WatchStream")
)

// checkWatch validates r and returns etcd's error if it is invalid.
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

// acquireAndOpen charges w to the client's account and opens its source. On success the caller must start
// [watchStream.run], which releases both.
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

// reject responds to a create request whose watch could not be opened. As in etcd, a watch from a compacted revision is
// created and then canceled. A transient error terminates the whole stream so that the client reconnects. The caller
// must hold mu.
func (s *watchStream) reject(w *watch, currentRev kv.Revision, cause error) error {
	if problem.CodeOf(cause) == problem.Compacted {
		if err := s.send(&pb.WatchResponse{WatchId: w.id, Created: true}, currentRev, &s.controlCharge); err != nil {
			return err
		}
		return s.sendCompacted(w, currentRev, cause, &s.controlCharge)
	}
	if problem.CodeOf(cause).Meaning().Retryable {
		return toEtcdError(cause)
	}
	return s.sendRejection(currentRev, toEtcdError(cause))
}

// sendRejection responds to a create request with a single message marked both created and canceled. The caller must
// hold mu.
func (s *watchStream) sendRejection(currentRev kv.Revision, cause error) error {
	return s.send(&pb.WatchResponse{
		WatchId: noWatch, Created: true, Canceled: true, CancelReason: rpctypes.ErrorDesc(cause),
	}, currentRev, &s.controlCharge)
}

// cancel handles a cancel request.
func (s *watchStream) cancel(id int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.awaitFragments(s.ctx)
	w := s.byID[id]
	if w == nil {
		return nil // etcd ignores unknown IDs, too.
	}
	s.remove(w)
	return s.send(&pb.WatchResponse{WatchId: id, Canceled: true}, w.sentUpTo, &s.controlCharge)
}

// remove stops w and removes it from the stream, which may complete a pending progress request. The caller must hold
// mu.
func (s *watchStream) remove(w *watch) {
	w.cancel()
	delete(s.byID, w.id)
	s.respondIfReached()
}

// sendCompacted sends the cancellation for a watch whose next events have been compacted. The caller must hold mu.
func (s *watchStream) sendCompacted(w *watch, currentRev kv.Revision, cause error, reserved *quota.Charge) error {
	return s.send(&pb.WatchResponse{
		WatchId: w.id, Canceled: true, CompactRevision: int64(firstRetained(cause, w.request.After)),
	}, currentRev, reserved)
}

// firstRetained returns the oldest watchable revision according to a Compacted error. The watch requested revision
// after+1, and the result is always higher.
func firstRetained(err error, after kv.Revision) kv.Revision {
	first := after + 2
	if e, ok := errors.AsType[*problem.Error](err); ok {
		first = max(first, kv.Revision(e.Seq))
	}
	return first
}

// watch is a single watch on a [watchStream].
type watch struct {
	// These fields are immutable once the watch goroutine has started.
	id             int64
	charge         quota.Charge // holds one unit of quota.Watches
	startRev       kv.Revision  // first revision to send; may be in the future
	progressNotify bool         // send progress notifications while idle
	fragment       bool         // the client requested fragmentation
	noPut          bool         // filter out puts
	noDelete       bool         // filter out deletes
	ctx            context.Context
	cancel         context.CancelFunc

	// These fields are owned by the watch goroutine.
	request       kv.WatchRequest // opens the source; advanced past each fragment
	source        kv.Watcher      // nil while the watch restarts
	buffered      []*mvccpb.Event // unsent events of the current revision
	bufferedBytes int
	neededBytes   int64        // memory for the buffered and next events, including their encoded form
	memory        quota.Charge // holds at least that much
	midRevision   bool         // a fragment of the current revision has been sent

	// These fields are guarded by the stream's mutex.
	sentUpTo      kv.Revision     // all events up to this revision have been sent
	lastSent      time.Time       // time of the last event or notification
	pollCtx       context.Context // for polling the source; a progress request cancels it via interruptPoll
	interruptPoll context.CancelFunc
}

// newWatch returns the watch for r, given the map's current revision. If the watch starts in the future, its source
// still starts at currentRev and the earlier events are skipped.
func newWatch(r *pb.WatchCreateRequest, currentRev kv.Revision) *watch {
	w := &watch{
		id:             r.WatchId,
		startRev:       currentRev + 1,
		progressNotify: r.ProgressNotify,
		fragment:       r.Fragment,
		noPut:          slices.Contains(r.Filters, pb.WatchCreateRequest_NOPUT),
		noDelete:       slices.Contains(r.Filters, pb.WatchCreateRequest_NODELETE),
		lastSent:       time.Now(),
	}
	if r.StartRevision > 0 {
		w.startRev = kv.Revision(r.StartRevision)
	}
	w.request = kv.WatchRequest{After: min(w.startRev-1, currentRev), Before: r.PrevKv}
	w.request.Key, w.request.End = toKeyRange(r.Key, r.RangeEnd)
	if w.request.Key == "" {
		w.request.Key = "\x00" // As in etcd, an empty key means the smallest one.
	}
	w.sentUpTo = w.request.After
	return w
}

// run is the watch goroutine. It forwards events from the source until the watch is canceled or fails.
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
			continue // Interrupted by a progress request.
		case s.backoff(w.ctx, err):
			if len(w.buffered) == 0 {
				continue // A primary may be available again.
			}
			w.neededBytes, err = 0, errMustWait // The source may need the memory held by the watch buffers.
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
			s.failWatch(w, err)
			return
		}
	}
}

// sendFragment sends the buffer as a fragment. The event that did not fit is uncharged and must not be retained while
// the send blocks, so the watch must restart afterwards: on success, sendFragment returns errMustWait.
func (s *watchStream) sendFragment(w *watch) error {
	w.closeSource()
	s.mu.Lock()
	defer s.mu.Unlock()
	return cmp.Or(s.flush(w, w.request.After+1, true), errMustWait)
}

// restart releases all of w's memory, waits for the amount it needed, and rereads its unsent events.
//
// A watch must not wait for memory while holding any, or many watches on one large revision would fill the account and
// deadlock. Its source holds memory too, for the page received from another process.
func (s *watchStream) restart(w *watch) error {
	needed := w.neededBytes
	w.closeSource()
	w.buffered, w.bufferedBytes, w.neededBytes = nil, 0, 0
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
	w.memory.ShrinkTo(quota.Bytes, needed) // The other half is headroom for the page.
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

// failWatch terminates a failed watch. A compaction cancels only that watch, unless the client has received part of a
// revision and is waiting for the rest. In that case, and for any other error, the whole stream fails.
func (s *watchStream) failWatch(w *watch, err error) {
	w.buffered = nil
	w.memory.Release()
	if problem.CodeOf(err) == problem.Compacted {
		err = cmp.Or(awaitBytes(w.ctx, &w.memory, emptyResponseCost), err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !w.midRevision {
		s.awaitFragments(w.ctx)
	}
	switch {
	case w.ctx.Err() != nil: // Already canceled.
	case problem.CodeOf(err) == problem.Compacted && !w.midRevision:
		s.remove(w)
		if err := s.sendCompacted(w, w.sentUpTo, err, &w.memory); err != nil {
			s.fail(err)
		}
	default:
		s.fail(toEtcdError(err))
	}
}

// handleEvent buffers a full or partial event and sends the revision once it is complete. An event without entries only
// reports progress.
func (s *watchStream) handleEvent(w *watch, e *kv.Event) error {
	if e.Revision >= w.startRev {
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
	} else if w.progressNotify && s.barrier == nil && time.Since(w.lastSent) >= notifyInterval && e.Revision >= w.startRev-1 {
		err = s.notify(w, e.Revision)
	}
	if err != nil {
		return err
	}
	w.sentUpTo = max(w.sentUpTo, e.Revision)
	s.respondIfReached()
	return nil
}

// notify sends a progress notification, or defers it to a later call if it would have to wait. The caller must hold mu.
func (s *watchStream) notify(w *watch, rev kv.Revision) error {
	if s.fragmentsDone != nil || w.memory.TryAdd(quota.Bytes, emptyResponseCost) != nil {
		return nil
	}
	defer w.memory.Release()
	w.lastSent = time.Now()
	s.maxSent = max(s.maxSent, rev)
	return s.send(&pb.WatchResponse{WatchId: w.id}, rev, &w.memory)
}

// bufferEvents converts and buffers the changes in e that pass w's filters.
func (s *watchStream) bufferEvents(w *watch, e *kv.Event) error {
	for rest := *e; len(rest.Entries) > 0; {
		var part kv.Event
		part, rest = rest.Split(fragmentSize)
		size, cost := 0, int64(emptyResponseCost)
		for entry, prev := range w.changes(&part) {
			size += entry.Size() + eventCost
			if prev != nil {
				size += prev.Size()
			}
			cost += s.call.entriesCost(entry, prev) + eventCost
		}
		if size == 0 {
			continue
		}
		if err := s.reserveBuffer(w, &part, size, cost); err != nil {
			return err
		}
		for entry, prev := range w.changes(&part) {
			event := &mvccpb.Event{Kv: keyValue(entry), PrevKv: keyValue(prev)}
			if entry.Deleted() {
				event.Type = mvccpb.Event_DELETE
			}
			w.buffered = append(w.buffered, event)
		}
		w.bufferedBytes += size
	}
	return nil
}

// reserveBuffer charges cost for part of a revision, whose events add size bytes to the buffer. It returns
// [errMustFragment] if the buffer must be flushed first, because the message would be too large or the account is full.
// An empty buffer is never sent, and a small revision is split only if the client requested fragmentation; in those two
// cases a full account yields [errMustWait].
func (s *watchStream) reserveBuffer(w *watch, part *kv.Event, size int, cost int64) error {
	reserve := func() bool {
		return w.memory.TryAdd(quota.Bytes, w.neededBytes+cost-w.memory.Amount(quota.Bytes)) == nil
	}
	total := w.bufferedBytes + size
	mayFragment := len(w.buffered) > 0 && (w.fragment || w.midRevision || total > fragmentSize)
	if mayFragment && (total > w.maxMessageSize() || !reserve()) {
		w.request.After, w.request.Delivered = part.Revision-1, part.Offset
		return errMustFragment
	}
	reserved := reserve() // A no-op if the call above succeeded.
	w.neededBytes += cost
	if !reserved {
		return errMustWait
	}
	return nil
}

// maxMessageSize returns the approximate maximum size of one message's events, in bytes.
func (w *watch) maxMessageSize() int {
	if w.fragment {
		return fragmentSize
	}
	return maxUnfragmentedSize
}

// changes yields the entries of e that pass w's filters, each with its previous entry or nil.
func (w *watch) changes(e *kv.Event) iter.Seq2[*kv.Entry, *kv.Entry] {
	return func(yield func(entry, prev *kv.Entry) bool) {
		for i, entry := range e.Entries {
			if (entry.Deleted() && w.noDelete) || (!entry.Deleted() && w.noPut) {
				continue
			}
			var prev *kv.Entry
			if e.Before != nil {
				prev = e.Before[i]
			}
			if !yield(entry, prev) {
				return
			}
		}
	}
}

// flush sends the buffered events of revision rev, as a fragment if more is set. The caller must hold mu, which flush
// may release temporarily; see [watchStream.awaitSendSlot].
func (s *watchStream) flush(w *watch, rev kv.Revision, more bool) error {
	if !w.midRevision && !s.awaitSendSlot(w, rev) {
		w.neededBytes = 0 // There is no need to wait for memory.
		return errMustWait
	}
	if w.ctx.Err() != nil {
		return w.ctx.Err() // No event may follow "canceled".
	}
	switch {
	case more && !w.midRevision:
		s.fragmentsDone = make(chan struct{})
	case !more && w.midRevision:
		close(s.fragmentsDone)
		s.fragmentsDone = nil
	}
	events := w.buffered
	w.buffered, w.bufferedBytes, w.neededBytes, w.midRevision = nil, 0, 0, more
	w.lastSent = time.Now()
	s.maxSent = max(s.maxSent, rev)
	defer w.memory.Release()
	return s.send(&pb.WatchResponse{WatchId: w.id, Events: events, Fragment: more}, rev, &w.memory)
}

// awaitSendSlot blocks until w may start sending revision rev, or is canceled. It returns false if another watch's
// fragments take longer than [fragmentsTimeout]. The caller must hold mu, which is released while waiting.
func (s *watchStream) awaitSendSlot(w *watch, rev kv.Revision) bool {
	for {
		s.awaitBarrier(w, rev)
		if s.fragmentsDone == nil || w.ctx.Err() != nil {
			return true
		}
		ctx, cancel := context.WithTimeout(w.ctx, fragmentsTimeout)
		s.awaitFragments(ctx)
		cancel()
		if s.fragmentsDone != nil {
			return false
		}
	}
}

// barrier is a pending progress request. The response carries one revision for the whole stream, from which the client
// resumes all its watches after reconnecting. Every watch must therefore have sent all events up to that revision, and
// none after it.
//
// Responding immediately with the map's revision would violate the first condition, because each watch reads at its own
// pace. Waiting for the slowest watch would violate the second, because the others advance in the meantime. The barrier
// therefore fixes a revision that no watch has passed. Lagging watches catch up, watches with a later event delay it,
// and the last watch to arrive sends the response.
//
// After [barrierTimeout] the barrier is removed without a response. etcd does not guarantee one either.
type barrier struct {
	revision kv.Revision
	done     chan struct{} // closed when the barrier is removed
	timer    *time.Timer
}

// requestProgress handles a progress request. It installs a barrier and interrupts polling watches so that they report
// their progress promptly.
func (s *watchStream) requestProgress() error {
	currentRev, err := s.awaitRevision()
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil {
		return nil // Coalesce with the pending request.
	}
	b := &barrier{revision: max(currentRev, s.maxSent), done: make(chan struct{})}
	b.timer = time.AfterFunc(barrierTimeout, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.removeBarrier(b)
	})
	s.barrier = b
	s.progressCharge.Release() // The previous request may have gone without a response.
	s.progressCharge = s.controlCharge.Split(quota.Bytes, emptyResponseCost)
	for _, w := range s.byID {
		w.interruptPoll()
	}
	s.respondIfReached()
	return nil
}

// removeBarrier releases the watches blocked on b. It is idempotent. The caller must hold mu.
func (s *watchStream) removeBarrier(b *barrier) {
	if s.barrier == b {
		s.barrier = nil
		b.timer.Stop()
		close(b.done)
	}
}

// respondIfReached responds to the pending progress request if every watch has reached its barrier. The caller must
// hold mu.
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
	defer s.progressCharge.Release()
	if err := s.send(&pb.WatchResponse{WatchId: noWatch}, b.revision, &s.progressCharge); err != nil {
		s.fail(err)
	}
}

// awaitBarrier blocks while revision rev, which w is about to send, lies beyond a barrier. The caller must hold mu,
// which is released while waiting.
func (s *watchStream) awaitBarrier(w *watch, rev kv.Revision) {
	for s.barrier != nil && rev > s.barrier.revision && w.ctx.Err() == nil {
		w.sentUpTo = max(w.sentUpTo, rev-1) // w has no earlier events left, so it has reached the barrier.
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

// nextPoll returns the context and timeout for w's next poll of its source. The timeout is short if a barrier is
// waiting for w. Otherwise the poll lasts until the next notification is due, if any were requested, and a progress
// request can interrupt it.
func (s *watchStream) nextPoll(w *watch) (context.Context, time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil && w.sentUpTo < s.barrier.revision {
		return w.ctx, barrierPollTimeout
	}
	if w.pollCtx.Err() != nil {
		w.pollCtx, w.interruptPoll = context.WithCancel(w.ctx)
	}
	if w.progressNotify {
		return w.pollCtx, max(notifyInterval-time.Since(w.lastSent), minNotifyWait)
	}
	return w.pollCtx, pollTimeout
}

// requiresLeader reports whether the client prefers a "no leader" error to waiting for a primary.
func requiresLeader(ctx context.Context) bool {
	values := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return slices.Contains(values, rpctypes.MetadataHasLeader)
}

// backoff reports whether err should be retried and, if so, sleeps for [retryDelay]. The stream retries while the
// primary is unavailable or overloaded, because most clients never restart a failed watch.
func (s *watchStream) backoff(ctx context.Context, err error) bool {
	code := status.Code(toEtcdError(err))
	prefersError := s.requireLeader && !errors.Is(err, ErrLoginRejected)
	if prefersError || (code != codes.Unavailable && code != codes.ResourceExhausted) {
		return false
	}
	return wake.Sleep(ctx, retryDelay) == nil
}

// awaitRevision returns the map's revision, retrying according to [watchStream.backoff].
func (s *watchStream) awaitRevision() (kv.Revision, error) {
	for {
		currentRev, err := s.api.currentRevision(s.ctx)
		if err == nil || !s.backoff(s.ctx, err) {
			return currentRev, err
		}
	}
}

// awaitWatcher opens w's source, retrying according to [watchStream.backoff].
func (s *watchStream) awaitWatcher(w *watch) (kv.Watcher, error) {
	for {
		events, err := s.api.opts.Service.Watch(w.ctx, &w.request)
		if err == nil || !s.backoff(w.ctx, err) {
			return events, err
		}
	}
}
