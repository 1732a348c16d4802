package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// step is one step of a round. It returns an error if the two servers differ.
type step interface {
	run(j *judge) error
	String() string
}

// hasRequest is a step whose request can be made simpler.
type hasRequest interface {
	step
	message() proto.Message
	with(proto.Message) step
}

var places = [...]string{"monitor", "app1", "app2"}

// request sends a request to both.
type request struct {
	process  int // of the cluster; see places
	proto    proto.Message
	streamed bool // a read whose answer comes in parts
}

func (s request) message() proto.Message    { return s.proto }
func (s request) with(m proto.Message) step { s.proto = m; return s }

func (s request) String() string {
	parts := ""
	if s.streamed {
		parts = ", in parts"
	}
	return fmt.Sprintf("%s (at %s%s)", text(s.proto), places[s.process], parts)
}

func (s request) run(j *judge) error {
	if c, ok := s.proto.(*pb.CompactionRequest); ok { // etcd may end watches that are behind
		if j.again[c.Revision] {
			return nil
		}
		if err := (settle{last: j.cluster.dead.Load() != 0}.run(j)); err != nil {
			return err
		}
	}
	a, err := j.both(s)
	if a.err != nil {
		return err
	}
	switch r := s.proto.(type) {
	case *pb.CompactionRequest:
		j.compacted = r.Revision
	case *pb.TxnRequest:
		if deletes(r) {
			j.again[j.now] = true
		}
	}
	return err
}

// pages reads a range page by page, each from where the last one ended.
type pages struct{ request }

func (s pages) with(m proto.Message) step { s.proto = m; return s }
func (s pages) String() string            { return "page by page: " + s.request.String() }

func (s pages) run(j *judge) error {
	for {
		got, err := j.both(s.request)
		if err != nil || got.err != nil {
			return err
		}
		page := got.message.(*pb.RangeResponse)
		if len(page.Kvs) == 0 {
			return nil
		}
		next := proto.Clone(s.proto).(*pb.RangeRequest)
		next.Key = append(slices.Clone(page.Kvs[len(page.Kvs)-1].Key), 0)
		s.proto = next
	}
}

// changes is many changes.
type changes struct{ count int }

func (s changes) String() string { return fmt.Sprint(s.count, " transactions that put all keys") }

func (s changes) run(j *judge) error {
	t := &pb.TxnRequest{}
	for _, key := range keys {
		t.Success = append(t.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}})
	}
	for range s.count {
		if _, err := j.both(request{proto: t}); err != nil {
			return err
		}
	}
	return nil
}

// watch begins a watch on a stream.
type watch struct {
	stream  int
	process int // where the stream begins
	proto   *pb.WatchCreateRequest
}

func (s watch) message() proto.Message    { return s.proto }
func (s watch) with(m proto.Message) step { s.proto = m.(*pb.WatchCreateRequest); return s }
func (s watch) String() string {
	return fmt.Sprint("on stream ", s.stream, " at ", places[s.process], ": ", text(s.proto))
}

func (s watch) run(j *judge) error {
	if s.proto.WatchId != 0 { // it may be that of a watch that is about to end
		if err := (settle{}.run(j)); err != nil {
			return err
		}
	}
	var got [2]answer
	for i, server := range j.servers() {
		if server.streams[s.stream] == nil {
			w, err := server.open(s.process)
			if err != nil {
				return err
			}
			server.streams[s.stream] = w
		}
		got[i] = server.streams[s.stream].create(s.proto)
	}
	j.starts = max(j.starts, s.proto.StartRevision)
	err := j.compare(s.proto, got[0], got[1])
	if err == nil && s.proto.StartRevision > 0 && s.proto.StartRevision < j.compacted { // it ends at once, and its id is free
		err = settle{}.run(j)
	}
	return err
}

// unwatch ends a watch when it has sent everything.
type unwatch struct {
	stream int
	id     int64
}

func (s unwatch) String() string { return fmt.Sprint("end watch ", s.id, " on stream ", s.stream) }

func (s unwatch) run(j *judge) error {
	if j.ours.streams[s.stream] == nil {
		return nil
	}
	if err := (settle{}.run(j)); err != nil {
		return err
	}
	return errors.Join(j.ours.streams[s.stream].end(s.id), j.etcd.streams[s.stream].end(s.id))
}

// settle waits until all watches have sent everything, and compares what they sent. Understudy tells
// its progress once a second, so only the last step of a round waits for that.
type settle struct{ last bool }

func (s settle) String() string { return "wait for all watches" }

func (s settle) run(j *judge) error {
	for j.now < j.starts { // etcd tells no progress before all watches have begun
		if _, err := j.both(request{proto: &pb.PutRequest{Key: []byte("later")}}); err != nil {
			return err
		}
	}
	for i := range streams {
		ours, etcds := j.ours.streams[i], j.etcd.streams[i]
		if ours == nil {
			continue
		}
		err := in("etcd", etcds.reach(j.now))
		if err == nil && s.last {
			err = in("Understudy", ours.reach(j.now))
		}
		if err != nil {
			return fmt.Errorf("stream %d: %w", i, err)
		}
		// If something is missing, sameEvents says what. The progress can be from before the newest watch.
		_ = ours.wait("further events", func() bool { return ours.hasAll(etcds) })
		_ = etcds.wait("further events", func() bool { return etcds.hasAll(ours) })
		if err := j.sameEvents(ours, etcds); err != nil {
			return fmt.Errorf("stream %d: %w", i, err)
		}
	}
	return nil
}

func in(name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", name, err)
}

// sameEvents compares what the watches of two streams have sent.
func (j *judge) sameEvents(ours, etcds *stream) error {
	ours.mu.Lock()
	defer ours.mu.Unlock()
	etcds.mu.Lock()
	defer etcds.mu.Unlock()
	for id, o := range ours.seen {
		e := etcds.seen[id]
		if e == nil {
			return fmt.Errorf("watch %d: etcd has none", id)
		}
		for i := range max(len(o.events), len(e.events)) {
			a, b := at(o.events, i), at(e.events, i)
			if a == nil || b == nil || !proto.Equal(a, b) && !j.lacksPrevious(a, b) {
				return fmt.Errorf("watch %d, event %d:\n  Understudy: %s\n  etcd:       %s", id, i, text(a), text(b))
			}
		}
		if o.ended != e.ended {
			return fmt.Errorf("watch %d:\n  Understudy: %q\n  etcd:       %q", id, o.ended, e.ended)
		}
	}
	return nil
}

func at(events []*mvccpb.Event, i int) *mvccpb.Event {
	if i < len(events) {
		return events[i]
	}
	return nil
}

// lapse has a lease with a few keys end by itself.
type lapse struct{ ttl int64 }

func (s lapse) String() string { return fmt.Sprint("a lease of ", s.ttl, " s ends") }

func (s lapse) run(j *judge) error {
	const id = 99
	granted, err := j.both(request{proto: &pb.LeaseGrantRequest{ID: id, TTL: s.ttl}})
	if err != nil || granted.err != nil {
		return err
	}
	for _, key := range keys[:3] {
		if _, err := j.both(request{proto: &pb.PutRequest{Key: []byte(key), Lease: id}}); err != nil {
			return err
		}
	}
	for _, server := range j.servers() {
		if err := server.gone(id); err != nil {
			return err
		}
	}
	_, err = j.both(everything)
	return err
}

// everything reads all keys. Their revisions show whether anything has changed.
var everything = request{proto: &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true}}

// story returns steps, one on a line.
func story(all []step) string {
	var b strings.Builder
	for i, s := range all {
		fmt.Fprintf(&b, "%4d  %s\n", i+1, s)
	}
	return b.String()
}
