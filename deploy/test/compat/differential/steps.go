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

// step is one step of a round. run returns an error if the two servers disagree.
type step interface {
	run(v *verifier) error
	String() string
}

// hasRequest is a step whose request can be minimized.
type hasRequest interface {
	step
	message() proto.Message
	with(proto.Message) step
}

var processNames = [...]string{"monitor", "app1", "app2"}

// request is a step that sends a request to both servers.
type request struct {
	process  int // index into processNames
	proto    proto.Message
	streamed bool // use RangeStream
}

func (r request) message() proto.Message    { return r.proto }
func (r request) with(m proto.Message) step { r.proto = m; return r }

func (r request) String() string {
	parts := ""
	if r.streamed {
		parts = ", streamed"
	}
	return fmt.Sprintf("%s (at %s%s)", text(r.proto), processNames[r.process], parts)
}

func (r request) run(v *verifier) error {
	if c, ok := r.proto.(*pb.CompactionRequest); ok { // etcd may cancel lagging watches
		if v.recreated[c.Revision] {
			return nil
		}
		if err := (settle{last: v.cluster.dead.Load() != 0}.run(v)); err != nil {
			return err
		}
	}
	a, err := v.sendToBoth(r)
	if a.err != nil {
		return err
	}
	switch m := r.proto.(type) {
	case *pb.CompactionRequest:
		v.compacted = m.Revision
	case *pb.TxnRequest:
		if deletes(m) {
			v.recreated[v.now] = true
		}
	}
	return err
}

// pages is a step that reads a range with pagination.
type pages struct{ request }

func (p pages) with(m proto.Message) step { p.proto = m; return p }
func (p pages) String() string            { return "page by page: " + p.request.String() }

func (p pages) run(v *verifier) error {
	for {
		got, err := v.sendToBoth(p.request)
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

// changes is a step that performs many writes.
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
		if _, err := v.sendToBoth(request{proto: t}); err != nil {
			return err
		}
	}
	return nil
}

// watch is a step that creates a watch on a stream.
type watch struct {
	stream  int
	process int // process to open the stream on
	proto   *pb.WatchCreateRequest
}

func (w watch) message() proto.Message    { return w.proto }
func (w watch) with(m proto.Message) step { w.proto = m.(*pb.WatchCreateRequest); return w }
func (w watch) String() string {
	return fmt.Sprint("on stream ", w.stream, " at ", processNames[w.process], ": ", text(w.proto))
}

func (w watch) run(v *verifier) error {
	if w.proto.WatchId != 0 { // the ID may belong to a watch that is about to be canceled
		if err := (settle{}.run(v)); err != nil {
			return err
		}
	}
	var got [2]response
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
	if err == nil && w.proto.StartRevision > 0 && w.proto.StartRevision < v.compacted { // canceled immediately, which frees its ID
		err = settle{}.run(v)
	}
	return err
}

// unwatch is a step that cancels a watch after it has delivered all events.
type unwatch struct {
	stream int
	id     int64
}

func (u unwatch) String() string { return fmt.Sprint("cancel watch ", u.id, " on stream ", u.stream) }

func (u unwatch) run(v *verifier) error {
	if v.ours.streams[u.stream] == nil {
		return nil
	}
	if err := (settle{}.run(v)); err != nil {
		return err
	}
	return errors.Join(v.ours.streams[u.stream].end(u.id), v.etcd.streams[u.stream].end(u.id))
}

// settle is a step that waits until all watches have delivered their events, and compares them. Understudy reports
// progress only once a second, so only the last step of a round waits for it.
type settle struct{ last bool }

func (s settle) String() string { return "wait for all watches" }

func (s settle) run(v *verifier) error {
	for v.now < v.starts { // etcd reports no progress until all watches have started
		if _, err := v.sendToBoth(request{proto: &pb.PutRequest{Key: []byte("later")}}); err != nil {
			return err
		}
	}
	for i := range streams {
		ours, theirs := v.ours.streams[i], v.etcd.streams[i]
		if ours == nil {
			continue
		}
		err := in("etcd", theirs.awaitRevision(v.now))
		if err == nil && s.last {
			err = in("Understudy", ours.awaitRevision(v.now))
		}
		if err != nil {
			return fmt.Errorf("stream %d: %w", i, err)
		}
		// sameEvents reports any missing events. The progress notification may predate the latest watch.
		_ = ours.wait("further events", func() bool { return ours.hasAll(theirs) })
		_ = theirs.wait("further events", func() bool { return theirs.hasAll(ours) })
		if err := v.sameEvents(ours, theirs); err != nil {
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

// sameEvents compares the events delivered on two streams.
func (v *verifier) sameEvents(ours, theirs *watchStream) error {
	ours.mu.Lock()
	defer ours.mu.Unlock()
	theirs.mu.Lock()
	defer theirs.mu.Unlock()
	for id, o := range ours.seen {
		e := theirs.seen[id]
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

// expireLease is a step that lets a lease with a few keys expire.
type expireLease struct{ ttl int64 }

func (l expireLease) String() string { return fmt.Sprint("a lease of ", l.ttl, " s expires") }

func (l expireLease) run(v *verifier) error {
	const id = 99
	granted, err := v.sendToBoth(request{proto: &pb.LeaseGrantRequest{ID: id, TTL: l.ttl}})
	if err != nil || granted.err != nil {
		return err
	}
	for _, key := range keys[:3] {
		if _, err := v.sendToBoth(request{proto: &pb.PutRequest{Key: []byte(key), Lease: id}}); err != nil {
			return err
		}
	}
	for _, server := range v.servers() {
		if err := server.awaitExpiry(id); err != nil {
			return err
		}
	}
	_, err = v.sendToBoth(readAll)
	return err
}

// readAll reads all keys, whose revisions reveal any change.
var readAll = request{proto: &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true}}

// formatSteps formats steps one per line.
func formatSteps(all []step) string {
	var b strings.Builder
	for i, s := range all {
		fmt.Fprintf(&b, "%4d  %s\n", i+1, s)
	}
	return b.String()
}
