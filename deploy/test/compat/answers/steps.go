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
	run(v *verifier) error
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

func (r request) message() proto.Message    { return r.proto }
func (r request) with(m proto.Message) step { r.proto = m; return r }

func (r request) String() string {
	parts := ""
	if r.streamed {
		parts = ", in parts"
	}
	return fmt.Sprintf("%s (at %s%s)", text(r.proto), places[r.process], parts)
}

func (r request) run(v *verifier) error {
	if c, ok := r.proto.(*pb.CompactionRequest); ok { // etcd may end watches that are behind
		if v.again[c.Revision] {
			return nil
		}
		if err := (settle{last: v.cluster.dead.Load() != 0}.run(v)); err != nil {
			return err
		}
	}
	a, err := v.both(r)
	if a.err != nil {
		return err
	}
	switch m := r.proto.(type) {
	case *pb.CompactionRequest:
		v.compacted = m.Revision
	case *pb.TxnRequest:
		if deletes(m) {
			v.again[v.now] = true
		}
	}
	return err
}

// pages reads a range page by page, each from where the last one ended.
type pages struct{ request }

func (p pages) with(m proto.Message) step { p.proto = m; return p }
func (p pages) String() string            { return "page by page: " + p.request.String() }

func (p pages) run(v *verifier) error {
	for {
		got, err := v.both(p.request)
		if err != nil || got.err != nil {
			return err
		}
		page := got.message.(*pb.RangeResponse)
		if len(page.Kvs) == 0 {
			return nil
		}
		next := proto.Clone(p.proto).(*pb.RangeRequest)
		next.Key = append(slices.Clone(page.Kvs[len(page.Kvs)-1].Key), 0)
		p.proto = next
	}
}

// changes is many changes.
type changes struct{ count int }

func (c changes) String() string { return fmt.Sprint(c.count, " transactions that put all keys") }

func (c changes) run(v *verifier) error {
	t := &pb.TxnRequest{}
	for _, key := range keys {
		t.Success = append(t.Success, &pb.RequestOp{
			Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}},
		})
	}
	for range c.count {
		if _, err := v.both(request{proto: t}); err != nil {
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

func (w watch) message() proto.Message    { return w.proto }
func (w watch) with(m proto.Message) step { w.proto = m.(*pb.WatchCreateRequest); return w }
func (w watch) String() string {
	return fmt.Sprint("on stream ", w.stream, " at ", places[w.process], ": ", text(w.proto))
}

func (w watch) run(v *verifier) error {
	if w.proto.WatchId != 0 { // it may be that of a watch that is about to end
		if err := (settle{}.run(v)); err != nil {
			return err
		}
	}
	var got [2]answer
	for i, server := range v.servers() {
		if server.streams[w.stream] == nil {
			opened, err := server.open(w.process)
			if err != nil {
				return err
			}
			server.streams[w.stream] = opened
		}
		got[i] = server.streams[w.stream].create(w.proto)
	}
	v.starts = max(v.starts, w.proto.StartRevision)
	err := v.compare(w.proto, got[0], got[1])
	if err == nil && w.proto.StartRevision > 0 && w.proto.StartRevision < v.compacted { // it ends at once, and its id is free
		err = settle{}.run(v)
	}
	return err
}

// unwatch ends a watch when it has sent everything.
type unwatch struct {
	stream int
	id     int64
}

func (u unwatch) String() string { return fmt.Sprint("end watch ", u.id, " on stream ", u.stream) }

func (u unwatch) run(v *verifier) error {
	if v.ours.streams[u.stream] == nil {
		return nil
	}
	if err := (settle{}.run(v)); err != nil {
		return err
	}
	return errors.Join(v.ours.streams[u.stream].end(u.id), v.etcd.streams[u.stream].end(u.id))
}

// settle waits until all watches have sent everything, and compares what they sent. Understudy tells
// its progress once a second, so only the last step of a round waits for that.
type settle struct{ last bool }

func (s settle) String() string { return "wait for all watches" }

func (s settle) run(v *verifier) error {
	for v.now < v.starts { // etcd tells no progress before all watches have begun
		if _, err := v.both(request{proto: &pb.PutRequest{Key: []byte("later")}}); err != nil {
			return err
		}
	}
	for i := range streams {
		ours, etcds := v.ours.streams[i], v.etcd.streams[i]
		if ours == nil {
			continue
		}
		err := in("etcd", etcds.reach(v.now))
		if err == nil && s.last {
			err = in("Understudy", ours.reach(v.now))
		}
		if err != nil {
			return fmt.Errorf("stream %d: %w", i, err)
		}
		// If something is missing, sameEvents says what. The progress can be from before the newest watch.
		_ = ours.wait("further events", func() bool { return ours.hasAll(etcds) })
		_ = etcds.wait("further events", func() bool { return etcds.hasAll(ours) })
		if err := v.sameEvents(ours, etcds); err != nil {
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
func (v *verifier) sameEvents(ours, etcds *watchStream) error {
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
			if a == nil || b == nil || (!proto.Equal(a, b) && !v.lacksPrevious(a, b)) {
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

func (l lapse) String() string { return fmt.Sprint("a lease of ", l.ttl, " s ends") }

func (l lapse) run(v *verifier) error {
	const id = 99
	granted, err := v.both(request{proto: &pb.LeaseGrantRequest{ID: id, TTL: l.ttl}})
	if err != nil || granted.err != nil {
		return err
	}
	for _, key := range keys[:3] {
		if _, err := v.both(request{proto: &pb.PutRequest{Key: []byte(key), Lease: id}}); err != nil {
			return err
		}
	}
	for _, server := range v.servers() {
		if err := server.gone(id); err != nil {
			return err
		}
	}
	_, err = v.both(everything)
	return err
}

// everything reads all keys. Their revisions show whether anything has changed.
var everything = request{proto: &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true}}

// formatSteps returns steps, one on a line.
func formatSteps(all []step) string {
	var b strings.Builder
	for i, s := range all {
		fmt.Fprintf(&b, "%4d  %s\n", i+1, s)
	}
	return b.String()
}
