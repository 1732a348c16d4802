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

// streams is how many streams of watches there are.
const streams = 3

// watchStream is a stream of watches at one server.
type watchStream struct {
	grpc.BidiStreamingClient[pb.WatchRequest, pb.WatchResponse]
	cancel   context.CancelFunc
	base     int64
	patience time.Duration
	sending  sync.Mutex // one message at a time

	mu       sync.Mutex // guards the fields below
	changed  chan struct{}
	created  []*pb.WatchResponse
	seen     map[int64]*seen // by the id of the watch
	progress int64           // the highest revision of a progress message for all watches
	fault    error
}

// seen is what a watch has sent.
type seen struct {
	events  []*mvccpb.Event
	ended   string
	newest  int64 // revision of the newest event
	passed  int64 // highest revision of a progress message: no event up to it may follow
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
		BidiStreamingClient: c, cancel: cancel, base: s.base, patience: s.patience,
		changed: make(chan struct{}), seen: map[int64]*seen{},
	}
	go func() {
		for err := error(nil); err == nil; {
			var r *pb.WatchResponse
			r, err = w.Recv()
			if err == nil {
				r = shifted(r, -w.base).(*pb.WatchResponse)
			}
			w.take(r, err)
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

func (w *watchStream) take(r *pb.WatchResponse, err error) {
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
			if r.CompactRevision > 0 { // until the client ends it, too, etcd does not tell the progress of others
				_ = w.sendEnd(r.WatchId)
			}
		}
	case len(r.Events) == 0:
		s.passed = max(s.passed, r.Header.Revision)
	}
	for _, e := range r.Events {
		at := e.Kv.ModRevision
		if at <= s.passed || at < s.newest || at > r.Header.Revision ||
			(at == s.newest && !s.partial && e == r.Events[0]) {
			w.fault = fmt.Errorf("after progress %d and an event at %d comes one at %d, in a message at %d",
				s.passed, s.newest, at, r.Header.Revision)
		}
		s.newest = at
		s.events = append(s.events, e)
	}
	s.partial = r.Fragment
}

// wait waits until ready returns true, which is called with the mutex held.
func (w *watchStream) wait(what string, ready func() bool) error {
	for late := time.After(w.patience); ; {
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
		case <-late:
			return fmt.Errorf("after %s there is no %s", w.patience, what)
		}
	}
}

// create begins a watch, and returns the answer.
func (w *watchStream) create(r *pb.WatchCreateRequest) answer {
	w.mu.Lock()
	n := len(w.created)
	w.mu.Unlock()
	r = shifted(r, w.base).(*pb.WatchCreateRequest)
	if err := w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}); err != nil {
		return answer{err: err}
	}
	if err := w.wait("answer to the creation of a watch", func() bool { return len(w.created) > n }); err != nil {
		return answer{err: err}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return answer{message: proto.Clone(w.created[n])}
}

// end ends a watch.
func (w *watchStream) end(id int64) error {
	w.mu.Lock()
	s := w.seen[id]
	known := s != nil && s.ended == ""
	w.mu.Unlock()
	if err := w.sendEnd(id); err != nil || !known {
		return err
	}
	return w.wait("answer to the end of a watch", func() bool { return s.ended != "" })
}

// hasAll returns true if every watch has sent as much as that of the other stream. The mutex is
// held.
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

// reach waits until all watches have sent their events up to a revision.
func (w *watchStream) reach(revision int64) error {
	done, stop := make(chan struct{}), sync.WaitGroup{}
	defer stop.Wait()
	defer close(done)
	stop.Go(func() { // etcd does not answer while a watch is behind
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
