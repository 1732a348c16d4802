package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// streams is the number of watch streams per server.
const streams = 3

// watchStream is a watch stream to one server.
type watchStream struct {
	grpc.BidiStreamingClient[pb.WatchRequest, pb.WatchResponse]
	cancel  context.CancelFunc
	base    int64
	timeout time.Duration
	sending sync.Mutex // serializes Send

	mu       sync.Mutex // guards the fields below
	changed  chan struct{}
	created  []*pb.WatchResponse
	seen     map[int64]*seen // by watch ID
	progress int64           // highest revision of a stream-wide progress notification
	fault    error
}

// seen records what a watch has delivered.
type seen struct {
	events  []*mvccpb.Event
	ended   string
	latest  int64 // revision of the latest event
	passed  int64 // highest progress revision; later events must exceed it
	partial bool  // more fragments follow
}

func (s *server) open(process int) (*watchStream, error) {
	ctx, cancel := context.WithCancel(context.Background())
	c, err := pb.NewWatchClient(s.conns[min(process, len(s.conns)-1)]).Watch(ctx)
	if err != nil {
		cancel()
		return nil, err
	}
	w := &watchStream{
		BidiStreamingClient: c, cancel: cancel, base: s.base, timeout: s.timeout,
		changed: make(chan struct{}), seen: map[int64]*seen{},
	}
	go func() {
		for err := error(nil); err == nil; {
			var r *pb.WatchResponse
			r, err = w.Recv()
			if err == nil {
				r = shifted(r, -w.base).(*pb.WatchResponse)
			}
			w.handle(r, err)
		}
	}()
	return w, nil
}

func (w *watchStream) send(r *pb.WatchRequest) error {
	w.sending.Lock()
	defer w.sending.Unlock()
	return w.Send(r)
}

func (w *watchStream) sendEnd(id int64) error {
	return w.send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}},
	})
}

func (w *watchStream) handle(r *pb.WatchResponse, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	defer func() { close(w.changed); w.changed = make(chan struct{}) }()
	if err != nil {
		w.fault = fmt.Errorf("the stream has ended: %w", err)
		return
	}
	if r.Created {
		w.created = append(w.created, r)
		if !r.Canceled {
			w.seen[r.WatchId] = &seen{}
		}
		return
	}
	if r.WatchId == -1 {
		w.progress = max(w.progress, r.Header.Revision)
		for _, s := range w.seen {
			s.passed = max(s.passed, r.Header.Revision)
		}
		return
	}
	s := w.seen[r.WatchId]
	switch {
	case s == nil:
		w.fault = fmt.Errorf("a message for a watch that does not exist: %s", text(r))
	case s.ended != "" && !r.Canceled:
		w.fault = fmt.Errorf("a message for a watch that has ended: %s", text(r))
	case r.Canceled:
		if s.ended == "" {
			s.ended = fmt.Sprintf("ended, compacted: %d, reason: %q", r.CompactRevision, r.CancelReason)
			if r.CompactRevision > 0 { // etcd withholds progress for other watches until the client also cancels
				_ = w.sendEnd(r.WatchId)
			}
		}
	case len(r.Events) == 0:
		s.passed = max(s.passed, r.Header.Revision)
	}
	for _, e := range r.Events {
		at := e.Kv.ModRevision
		if at <= s.passed || at < s.latest || at > r.Header.Revision ||
			(at == s.latest && !s.partial && e == r.Events[0]) {
			w.fault = fmt.Errorf("out-of-order event: progress %d, previous event %d, event %d, header revision %d",
				s.passed, s.latest, at, r.Header.Revision)
		}
		s.latest = at
		s.events = append(s.events, e)
	}
	s.partial = r.Fragment
}

// wait blocks until ready returns true. ready is called with w.mu held.
func (w *watchStream) wait(what string, ready func() bool) error {
	for deadline := time.After(w.timeout); ; {
		w.mu.Lock()
		done, changed, fault := ready(), w.changed, w.fault
		w.mu.Unlock()
		switch {
		case fault != nil:
			return fault
		case done:
			return nil
		}
		select {
		case <-changed:
		case <-deadline:
			return fmt.Errorf("timed out after %s waiting for %s", w.timeout, what)
		}
	}
}

// create creates a watch and returns the response.
func (w *watchStream) create(r *pb.WatchCreateRequest) response {
	w.mu.Lock()
	n := len(w.created)
	w.mu.Unlock()
	r = shifted(r, w.base).(*pb.WatchCreateRequest)
	if err := w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}); err != nil {
		return response{err: err}
	}
	if err := w.wait("watch create response", func() bool { return len(w.created) > n }); err != nil {
		return response{err: err}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return response{message: proto.Clone(w.created[n])}
}

// end cancels a watch.
func (w *watchStream) end(id int64) error {
	w.mu.Lock()
	s := w.seen[id]
	known := s != nil && s.ended == ""
	w.mu.Unlock()
	if err := w.sendEnd(id); err != nil || !known {
		return err
	}
	return w.wait("watch cancel response", func() bool { return s.ended != "" })
}

// hasAll reports whether every watch has delivered at least as much as its counterpart in other. The caller must hold
// w.mu.
func (w *watchStream) hasAll(other *watchStream) bool {
	other.mu.Lock()
	defer other.mu.Unlock()
	for id, s := range other.seen {
		if own := w.seen[id]; own != nil && (len(own.events) < len(s.events) || (own.ended == "" && s.ended != "")) {
			return false
		}
	}
	return true
}

// awaitRevision waits until all watches have delivered their events up to revision.
func (w *watchStream) awaitRevision(revision int64) error {
	done, stop := make(chan struct{}), sync.WaitGroup{}
	defer stop.Wait()
	defer close(done)
	stop.Go(func() { // etcd ignores progress requests while a watch is lagging
		for {
			progress := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
			if w.send(&pb.WatchRequest{RequestUnion: progress}) != nil {
				return
			}
			select {
			case <-done:
				return
			case <-time.After(20 * time.Millisecond):
			}
		}
	})
	return w.wait(fmt.Sprint("progress up to ", revision), func() bool {
		for _, s := range w.seen {
			if s.ended == "" {
				return w.progress >= revision
			}
		}
		return true
	})
}
