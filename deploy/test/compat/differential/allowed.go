package main

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// allowance is a documented difference from etcd.
type allowance struct {
	sentence string // quoted from the documentation
	// applies reports whether the responses may differ. It may also strip the fields that are allowed to differ.
	applies func(v *verifier, r proto.Message, ours, theirs *response) bool
}

var allowed = []allowance{
	{"Serializable reads are served from the node's local replica", asOf},
	{"The minimum TTL is one second", func(_ *verifier, r proto.Message, ours, theirs *response) bool {
		a, ok := ours.message.(*pb.LeaseGrantResponse)
		b, _ := theirs.message.(*pb.LeaseGrantResponse)
		return ok && b != nil && a.TTL == 1 && b.TTL == 2 && proto.Equal(a.Header, b.Header) && r.(*pb.LeaseGrantRequest).TTL < 2
	}},
	{"its response reports a TTL that is shorter", func(_ *verifier, _ proto.Message, ours, theirs *response) bool {
		full, ok := theirs.message.(interface{ GetTTL() int64 })
		restore := func(ttl *int64) {
			if ok && *ttl > 0 && *ttl < full.GetTTL() && full.GetTTL()-*ttl < maxRoundSeconds {
				*ttl = full.GetTTL()
			}
		}

		switch m := ours.message.(type) {
		case *pb.LeaseGrantResponse:
			restore(&m.TTL)
		case *pb.LeaseKeepAliveResponse:
			restore(&m.TTL)
		}
		return false
	}},
	{"Keys-only reads include lease IDs", func(_ *verifier, r proto.Message, ours, theirs *response) bool {
		if keysOnly(r) {
			ours.clearLeases()
			theirs.clearLeases()
		}
		return false
	}},
	{"Some error messages differ", func(_ *verifier, _ proto.Message, ours, theirs *response) bool {
		return ours.err != nil && theirs.err != nil && status.Code(ours.err) == status.Code(theirs.err) && !isEtcdError(ours.err)
	}},
}

// checkAllowed returns an error if page does not document every difference allowed here.
func checkAllowed(page string) error {
	text, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	sentences := []string{retainsPrevious}
	for _, a := range allowed {
		sentences = append(sentences, a.sentence)
	}
	for _, r := range rejections {
		sentences = append(sentences, r.sentence)
	}
	for _, s := range sentences {
		if !bytes.Contains(text, []byte(s)) {
			return fmt.Errorf("%s does not contain %q", page, s)
		}
	}
	return nil
}

// retainsPrevious documents why an event may carry a previous value that etcd has compacted.
const retainsPrevious = "A watch from the compaction revision still returns that revision's previous values"

// lacksPrevious reports whether two events differ only in such a previous value.
func (v *verifier) lacksPrevious(ours, theirs *mvccpb.Event) bool {
	if ours.Kv.ModRevision > v.compacted || theirs.PrevKv != nil {
		return false
	}
	c := proto.Clone(ours).(*mvccpb.Event)
	c.PrevKv = nil
	return proto.Equal(c, theirs)
}

// asOf repeats a serializable read on etcd at the revision that the node served.
func asOf(v *verifier, r proto.Message, ours, theirs *response) bool {
	q, ok := r.(*pb.RangeRequest)
	if !ok || !q.Serializable || theirs.err != nil {
		return false
	}
	if ours.err != nil {
		return q.Revision > 0 && errors.Is(ours.err, rpctypes.ErrGRPCFutureRev)
	}
	at := ours.message.(*pb.RangeResponse).Header.Revision
	if q.Revision <= 0 && at < v.now {
		q = proto.Clone(q).(*pb.RangeRequest)
		q.Revision = at
		*theirs = normalize(v.etcd.do(0, q, false))
	}
	if theirs.err == nil && at <= v.now {
		theirs.message.(*pb.RangeResponse).Header.Revision = at
	}
	return errors.Is(theirs.err, rpctypes.ErrGRPCCompacted)
}

// keysOnly reports whether r contains a keys-only read.
func keysOnly(r proto.Message) (found bool) {
	eachMessage(r.ProtoReflect(), func(m protoreflect.Message) {
		q, ok := m.Interface().(*pb.RangeRequest)
		found = found || (ok && q.KeysOnly)
	})
	return found
}

// clearLeases clears the lease of every key without a value.
func (r *response) clearLeases() {
	if r.err != nil {
		return
	}
	eachMessage(r.message.ProtoReflect(), func(m protoreflect.Message) {
		if e, ok := m.Interface().(*mvccpb.KeyValue); ok && len(e.Value) == 0 {
			e.Lease = 0
		}
	})
}

// isEtcdError reports whether err has one of etcd's error messages, which clients may match on.
func isEtcdError(err error) bool {
	text := status.Convert(err).Message()
	return strings.HasPrefix(text, "etcdserver: ") || strings.HasPrefix(text, "mvcc: ")
}

// rejections lists requests that etcd accepts but the cluster rejects. They are sent only to the cluster.
var rejections = []rejection{
	{"Keys are limited to 8,192 bytes", tooLong},
	{"Lease IDs must be positive", func(r proto.Message) (found bool) {
		eachMessage(r.ProtoReflect(), func(m protoreflect.Message) {
			grant, _ := m.Interface().(*pb.LeaseGrantRequest)
			put, _ := m.Interface().(*pb.PutRequest)
			found = found || grant.GetID() < 0 || put.GetLease() < 0
		})
		return found
	}},
}

type rejection struct {
	sentence string // quoted from the documentation
	of       func(proto.Message) bool
}

// maxKeyBytes is the maximum key size in bytes.
const maxKeyBytes = 8192

// tooLong reports whether r refers to a key that exceeds the size limit.
func tooLong(r proto.Message) (long bool) {
	eachMessage(r.ProtoReflect(), func(m protoreflect.Message) {
		key, ok := m.Interface().(interface{ GetKey() []byte })
		to, isRange := m.Interface().(interface{ GetRangeEnd() []byte })
		long = long || (ok && len(key.GetKey()) > maxKeyBytes && !(isRange && len(to.GetRangeEnd()) > 0))
	})
	return long
}

// normalize normalizes the parts of a response that etcd leaves unspecified.
func normalize(a response) response {
	if a.err != nil {
		return a
	}
	m := proto.Clone(a.message)
	eachMessage(m.ProtoReflect(), func(m protoreflect.Message) {
		if h, ok := m.Interface().(*pb.ResponseHeader); ok {
			h.ClusterId, h.MemberId, h.RaftTerm = 0, 0, 0
		}
	})
	switch m := m.(type) {
	case *pb.LeaseTimeToLiveResponse:
		if m.TTL > 0 && m.GrantedTTL-m.TTL < maxRoundSeconds {
			m.TTL = m.GrantedTTL
		}
		slices.SortFunc(m.Keys, bytes.Compare)
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(m.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	return response{message: m}
}
