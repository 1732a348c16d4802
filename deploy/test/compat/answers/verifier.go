package main

import (
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// verifier compares the answers of a cluster and an etcd.
type verifier struct {
	ours, etcd *server
	cluster    *cluster
	asked      int
	now        int64 // the newest revision
	starts     int64 // the highest revision from which a watch begins
	compacted  int64 // the first revision that is kept
	// again has the revisions of transactions that may delete a key and create it again. If etcd compacts at one, it
	// forgets the new value, and ends when somebody reads it.
	again map[int64]bool
}

func (v *verifier) servers() []*server { return []*server{v.ours, v.etcd} }

// begin makes both empty. Their revisions count anew: the empty state is at revision 1.
func (v *verifier) begin() error {
	for _, s := range v.servers() {
		for i, w := range s.streams {
			if w != nil {
				w.cancel()
				s.streams[i] = nil
			}
		}
		s.base = 0
		leases := s.ask(0, &pb.LeaseLeasesRequest{}, false)
		if leases.err != nil {
			return in(s.name, leases.err)
		}
		for _, l := range leases.message.(*pb.LeaseLeasesResponse).Leases {
			if a := s.ask(0, &pb.LeaseRevokeRequest{ID: l.ID}, false); a.err != nil {
				return in(s.name, a.err)
			}
		}
		// The put makes a revision that was not compacted yet.
		for _, r := range []proto.Message{
			&pb.PutRequest{Key: []byte("last")},
			&pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}},
			&pb.CompactionRequest{Revision: 1},
		} {
			a := s.ask(0, r, false)
			if a.err != nil {
				return in(s.name, a.err)
			}
			s.base += a.message.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().Revision - 1
		}
	}
	v.now, v.starts, v.compacted, v.again = 1, 0, 1, map[int64]bool{}
	return nil
}

// both asks both servers, and returns etcd's answer, or an error if they differ.
func (v *verifier) both(r request) (answer, error) {
	v.asked++
	if i := slices.IndexFunc(refusals, func(f refusal) bool { return f.of(r.proto) }); i >= 0 {
		if a := v.ours.ask(v.cluster.place(r.process), r.proto, r.streamed); a.err == nil {
			return a, fmt.Errorf("%s, and this is accepted: %s", refusals[i].sentence, text(r.proto))
		}
		r = everything
	}
	ours, etcds := v.ours.ask(v.cluster.place(r.process), r.proto, r.streamed), v.etcd.ask(0, r.proto, r.streamed)
	if h, ok := etcds.message.(interface{ GetHeader() *pb.ResponseHeader }); ok && h.GetHeader() != nil {
		v.now = max(v.now, h.GetHeader().Revision)
	}
	if err := v.compare(r.proto, ours, etcds); err != nil {
		return etcds, err
	}
	if ours.err != nil && r.proto != everything.proto {
		if _, err := v.both(everything); err != nil {
			return etcds, fmt.Errorf("a refused request has changed something: %w", err)
		}
	}
	return etcds, nil
}

func (v *verifier) compare(r proto.Message, ours, etcds answer) error {
	ours, etcds = plain(ours), plain(etcds)
	for _, a := range allowed {
		if a.applies(v, r, &ours, &etcds) {
			return nil
		}
	}
	if a, b := ours.String(), etcds.String(); a != b || (ours.err == nil && !proto.Equal(ours.message, etcds.message)) {
		return fmt.Errorf("other answers to %s\n  Understudy: %s\n  etcd:       %s", text(r), a, b)
	}
	return nil
}

// gone waits until a lease has ended.
func (s *server) gone(id int64) error {
	for late := time.Now().Add(s.patience); time.Now().Before(late); time.Sleep(50 * time.Millisecond) {
		a := s.ask(0, &pb.LeaseTimeToLiveRequest{ID: id}, false)
		if a.err != nil {
			return in(s.name, a.err)
		}
		if a.message.(*pb.LeaseTimeToLiveResponse).TTL < 0 {
			return nil
		}
	}
	return fmt.Errorf("%s: the lease does not end", s.name)
}
