package etcdapi

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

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

// firstKept returns the first revision that can be read after the error compacted. It is after the
// one that the client asked for.
func firstKept(err error, after kv.Revision) kv.Revision {
	first := after + 2
	if e, ok := errors.AsType[*problem.Error](err); ok {
		first = max(first, kv.Revision(e.Seq))
	}
	return first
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
