package main

import (
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// round runs random steps and returns them, up to and including the first mismatch.
func (v *verifier) round(seed uint64, kills bool) (done []step, err error) {
	if err := v.begin(); err != nil {
		return nil, err
	}
	r := &random{Rand: rand.New(rand.NewPCG(seed, 0))}
	r.wide = r.oneIn(3)
	count := pick(r.Rand, 50, 200, 500)
	for i := range count + 1 {
		r.now = v.now
		s := r.step(kills)
		if i == count {
			s = settle{last: true}
		}
		done = append(done, s)
		if err := s.run(v); err != nil {
			return done, err
		}
	}
	return done, nil
}

// step returns a random step.
func (r *random) step(kills bool) step {
	process := r.IntN(len(processNames))
	send := func(m proto.Message) step { return request{process: process, proto: m} }
	switch k := r.IntN(1000); {
	case k < 280:
		return send(r.put())
	case k < 480:
		return send(r.get())
	case k < 500:
		q := r.get()
		q.SortOrder, q.SortTarget, q.MinModRevision, q.MaxModRevision, q.MinCreateRevision, q.MaxCreateRevision = 0, 0, 0, 0, 0, 0
		return request{process: process, proto: q, streamed: true}
	case k < 560:
		return send(r.deletion())
	case k < 800:
		return send(r.transaction())
	case k < 810 && !r.wide: // early revisions contain few of the keys
		return send(&pb.CompactionRequest{Revision: r.revision(), Physical: r.oneIn(2)})
	case k < 840:
		return send(&pb.LeaseGrantRequest{
			ID: r.lease(), TTL: pick[int64](r.Rand, 1000, 5000, 1_000_000, 9_000_000_000, 9_000_000_001),
		})
	case k < 855:
		return send(&pb.LeaseRevokeRequest{ID: r.lease()})
	case k < 875:
		return send(&pb.LeaseTimeToLiveRequest{ID: r.lease(), Keys: r.oneIn(2)})
	case k < 885:
		return send(&pb.LeaseKeepAliveRequest{ID: r.lease()})
	case k < 890:
		return send(&pb.LeaseLeasesRequest{})
	case k < 940:
		w := watch{stream: r.IntN(streams), proto: r.watch()}
		if !kills { // a stream would die with its process
			w.process = w.stream
		}
		return w
	case k < 955:
		return unwatch{r.IntN(streams), r.Int64N(4)}
	case k < 985:
		q := &pb.RangeRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, Revision: 1 + r.Int64N(1+r.Int64N(r.now)), Limit: 1 + r.Int64N(8),
		}
		return pages{request{process: process, proto: q}}
	case k < 986:
		return expireLease{pick[int64](r.Rand, -1, 0, 1, 2, 3)}
	case k < 987:
		return changes{pick(r.Rand, 3, 30, 1000)}
	case k < 992 && kills:
		return kill{time.Duration(r.IntN(20)) * time.Millisecond}
	}
	return settle{}
}
