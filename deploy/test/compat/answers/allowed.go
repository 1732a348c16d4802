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

// allowance is a difference that docs/from-etcd.md has.
type allowance struct {
	sentence string // of that page
	// applies returns true if the answers may differ. It may also remove a part in which they may.
	applies func(v *verifier, r proto.Message, ours, etcds *answer) bool
}

var allowed = []allowance{
	{"Serializable reads are answered by the node that you ask, from its own copy", asOf},
	{"The shortest lease is one second", func(_ *verifier, r proto.Message, ours, etcds *answer) bool {
		a, ok := ours.message.(*pb.LeaseGrantResponse)
		b, _ := etcds.message.(*pb.LeaseGrantResponse)
		return ok && b != nil && a.TTL == 1 && b.TTL == 2 && proto.Equal(a.Header, b.Header) && r.(*pb.LeaseGrantRequest).TTL < 2
	}},
	{"Reads without values include the leases of keys", func(_ *verifier, r proto.Message, ours, etcds *answer) bool {
		if keysOnly(r) {
			ours.forgetLeases()
			etcds.forgetLeases()
		}
		return false
	}},
	{"Some errors have another text", func(_ *verifier, _ proto.Message, ours, etcds *answer) bool {
		return ours.err != nil && etcds.err != nil && status.Code(ours.err) == status.Code(etcds.err) && !ofEtcd(ours.err)
	}},
}

// checkAllowed returns an error if a page lacks a difference that is allowed here.
func checkAllowed(page string) error {
	text, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	sentences := []string{stillHas}
	for _, a := range allowed {
		sentences = append(sentences, a.sentence)
	}
	for _, r := range refusals {
		sentences = append(sentences, r.sentence)
	}
	for _, s := range sentences {
		if !bytes.Contains(text, []byte(s)) {
			return fmt.Errorf("%s does not say %q", page, s)
		}
	}
	return nil
}

// stillHas is why an event has a previous value that etcd has forgotten.
const stillHas = "After a compaction at revision 9, a watch from 9 still has the previous value"

// lacksPrevious returns true if two events differ only by that.
func (v *verifier) lacksPrevious(ours, etcds *mvccpb.Event) bool {
	if ours.Kv.ModRevision > v.compacted || etcds.PrevKv != nil {
		return false
	}
	c := proto.Clone(ours).(*mvccpb.Event)
	c.PrevKv = nil
	return proto.Equal(c, etcds)
}

// asOf has etcd answer a serializable read as of the revision that the node has.
func asOf(v *verifier, r proto.Message, ours, etcds *answer) bool {
	q, ok := r.(*pb.RangeRequest)
	if !ok || !q.Serializable || etcds.err != nil {
		return false
	}
	if ours.err != nil {
		return q.Revision > 0 && errors.Is(ours.err, rpctypes.ErrGRPCFutureRev)
	}
	at := ours.message.(*pb.RangeResponse).Header.Revision
	if q.Revision <= 0 && at < v.now {
		q = proto.Clone(q).(*pb.RangeRequest)
		q.Revision = at
		*etcds = plain(v.etcd.ask(0, q, false))
	}
	if etcds.err == nil && at <= v.now {
		etcds.message.(*pb.RangeResponse).Header.Revision = at
	}
	return errors.Is(etcds.err, rpctypes.ErrGRPCCompacted)
}

// keysOnly returns true if a request has a read without values.
func keysOnly(r proto.Message) (found bool) {
	eachMessage(r.ProtoReflect(), func(m protoreflect.Message) {
		q, ok := m.Interface().(*pb.RangeRequest)
		found = found || (ok && q.KeysOnly)
	})
	return found
}

// forgetLeases removes the leases of keys without a value.
func (a *answer) forgetLeases() {
	if a.err != nil {
		return
	}
	eachMessage(a.message.ProtoReflect(), func(m protoreflect.Message) {
		if e, ok := m.Interface().(*mvccpb.KeyValue); ok && len(e.Value) == 0 {
			e.Lease = 0
		}
	})
}

// ofEtcd returns true if an error has a text of etcd, which clients may compare.
func ofEtcd(err error) bool {
	text := status.Convert(err).Message()
	return strings.HasPrefix(text, "etcdserver: ") || strings.HasPrefix(text, "mvcc: ")
}

// refusals are requests that etcd would accept, and that only the cluster gets.
var refusals = []refusal{
	{"Keys have up to 1,024 bytes", tooLong},
	{"The ids of leases are positive", func(r proto.Message) (found bool) {
		eachMessage(r.ProtoReflect(), func(m protoreflect.Message) {
			grant, _ := m.Interface().(*pb.LeaseGrantRequest)
			put, _ := m.Interface().(*pb.PutRequest)
			found = found || grant.GetID() < 0 || put.GetLease() < 0
		})
		return found
	}},
}

type refusal struct {
	sentence string // of docs/from-etcd.md
	of       func(proto.Message) bool
}

// longestKey is the most bytes of a key.
const longestKey = 1024

// tooLong returns true if a request names a key that cannot be.
func tooLong(r proto.Message) (long bool) {
	eachMessage(r.ProtoReflect(), func(m protoreflect.Message) {
		key, ok := m.Interface().(interface{ GetKey() []byte })
		to, isRange := m.Interface().(interface{ GetRangeEnd() []byte })
		long = long || (ok && len(key.GetKey()) > longestKey && !(isRange && len(to.GetRangeEnd()) > 0))
	})
	return long
}

// plain removes from an answer what etcd does not define.
func plain(a answer) answer {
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
		if m.TTL > 0 && m.GrantedTTL-m.TTL < longestRound {
			m.TTL = m.GrantedTTL
		}
		slices.SortFunc(m.Keys, bytes.Compare)
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(m.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	return answer{message: m}
}
