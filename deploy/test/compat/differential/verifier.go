package main

import (
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// verifier compares the responses of a cluster and etcd.
type verifier struct {
	ours, etcd *server
	cluster    *cluster
	requests   int
	now        int64 // the latest revision
	starts     int64 // highest start revision of any watch
	compacted  int64 // oldest retained revision
	// recreated holds the revisions of transactions that may delete and recreate a key. If etcd compacts at such a
	// revision, it loses the new value and crashes when that is read.
	recreated map[int64]bool
}

func (v *verifier) servers() []*server { return []*server{v.ours, v.etcd} }

// begin empties both servers and rebases their revisions, so that the empty state is revision 1.
func (v *verifier) begin() error {
	for _, s := range v.servers() {
		for i, w := range s.streams {
			if w != nil {
				w.cancel()
				s.streams[i] = nil
			}
		}
		s.base = 0
		leases := s.do(0, &pb.LeaseLeasesRequest{}, false)
		if leases.err != nil {
			return in(s.name, leases.err)
		}
		for _, l := range leases.message.(*pb.LeaseLeasesResponse).Leases {
			if a := s.do(0, &pb.LeaseRevokeRequest{ID: l.ID}, false); a.err != nil {
				return in(s.name, a.err)
			}
		}
		// The put creates a revision that has not been compacted yet.
		for _, r := range []proto.Message{
			&pb.PutRequest{Key: []byte("last")},
			&pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}},
			&pb.CompactionRequest{Revision: 1},
		} {
			a := s.do(0, r, false)
			if a.err != nil {
				return in(s.name, a.err)
			}
			s.base += a.message.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().Revision - 1
		}
	}
	v.now, v.starts, v.compacted, v.recreated = 1, 0, 1, map[int64]bool{}
	return nil
}

// sendToBoth sends r to both servers and returns etcd's response, or an error if they disagree.
func (v *verifier) sendToBoth(r request) (response, error) {
	v.requests++
	if i := slices.IndexFunc(rejections, func(f rejection) bool { return f.of(r.proto) }); i >= 0 {
		if a := v.ours.do(v.cluster.liveProcess(r.process), r.proto, r.streamed); a.err == nil {
			return a, fmt.Errorf("%s, but this was accepted: %s", rejections[i].sentence, text(r.proto))
		}
		r = readAll
	}
	ours, theirs := v.ours.do(v.cluster.liveProcess(r.process), r.proto, r.streamed), v.etcd.do(0, r.proto, r.streamed)
	if h, ok := theirs.message.(interface{ GetHeader() *pb.ResponseHeader }); ok && h.GetHeader() != nil {
		v.now = max(v.now, h.GetHeader().Revision)
	}
	if err := v.compare(r.proto, ours, theirs); err != nil {
		return theirs, err
	}
	if ours.err != nil && r.proto != readAll.proto {
		if _, err := v.sendToBoth(readAll); err != nil {
			return theirs, fmt.Errorf("a rejected request modified the state: %w", err)
		}
	}
	return theirs, nil
}

func (v *verifier) compare(r proto.Message, ours, theirs response) error {
	ours, theirs = normalize(ours), normalize(theirs)
	for _, a := range allowed {
		if a.applies(v, r, &ours, &theirs) {
			return nil
		}
	}
	if a, b := ours.String(), theirs.String(); a != b || (ours.err == nil && !proto.Equal(ours.message, theirs.message)) {
		return fmt.Errorf("responses differ for %s\n  Understudy: %s\n  etcd:       %s", text(r), a, b)
	}
	return nil
}

// awaitExpiry waits until a lease has expired.
func (s *server) awaitExpiry(id int64) error {
	for deadline := time.Now().Add(s.timeout); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		a := s.do(0, &pb.LeaseTimeToLiveRequest{ID: id}, false)
		if a.err != nil {
			return in(s.name, a.err)
		}
		if a.message.(*pb.LeaseTimeToLiveResponse).TTL < 0 {
			return nil
		}
	}
	return fmt.Errorf("%s: the lease did not expire", s.name)
}
