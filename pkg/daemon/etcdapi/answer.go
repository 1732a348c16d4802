package etcdapi

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"understudy.example/pkg/kv"
)

// keyValue returns an entry as etcd has it; nil for nil.
func keyValue(e *kv.Entry) *mvccpb.KeyValue {
	if e == nil {
		return nil
	}
	return &mvccpb.KeyValue{
		Key: []byte(e.Key), Value: []byte(e.Value), CreateRevision: int64(e.Create), ModRevision: int64(e.Mod),
		Version: int64(e.Version), Lease: int64(e.Lease),
	}
}

// keyValues returns the entries that pass the filters of a read, or all if r is nil.
func keyValues(entries []*kv.Entry, r *pb.RangeRequest) []*mvccpb.KeyValue {
	var out []*mvccpb.KeyValue
	for _, e := range entries {
		if r == nil || passes(r, e) {
			out = append(out, keyValue(e))
		}
	}
	return out
}

// filters returns true if a read leaves out entries by their revisions.
func filters(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// sorts returns true if the entries of a read are not wanted in the order of their keys.
func sorts(r *pb.RangeRequest) bool {
	return r.SortTarget != pb.RangeRequest_KEY || r.SortOrder == pb.RangeRequest_DESCEND
}

// limitOf returns the most entries that the map is asked for; 0: all. Where entries are left out or
// sorted here, the limit counts only after that. But as in etcd, a read with a target and no order
// sorts one entry more than the limit.
func limitOf(r *pb.RangeRequest) int {
	switch {
	case r.CountOnly:
		return 1 // the count comes with them
	case r.Limit <= 0 || filters(r) || sorts(r) && r.SortOrder != pb.RangeRequest_NONE:
		return 0
	case sorts(r):
		return int(min(r.Limit, 1<<30)) + 1
	}
	return int(min(r.Limit, 1<<30))
}

// passes returns true if the filters of a read let an entry pass.
func passes(r *pb.RangeRequest, e *kv.Entry) bool {
	within := func(at kv.Revision, least, most int64) bool {
		return int64(at) >= least && (most == 0 || int64(at) <= most)
	}
	return within(e.Mod, r.MinModRevision, r.MaxModRevision) && within(e.Create, r.MinCreateRevision, r.MaxCreateRevision)
}

// rangeResponse returns the answer to a read, without a header. kvs are those that passed the
// filters, and all of them if the read sorts or filters.
func rangeResponse(r *pb.RangeRequest, kvs []*mvccpb.KeyValue, count int, more bool) *pb.RangeResponse {
	res := &pb.RangeResponse{Count: int64(count), More: more}
	if r.CountOnly {
		res.More = false
		return res
	}
	if sorts(r) {
		slices.SortStableFunc(kvs, order(r))
	}
	if r.Limit > 0 && int64(len(kvs)) > r.Limit {
		kvs, res.More = kvs[:r.Limit], true
	}
	if r.KeysOnly {
		for _, e := range kvs {
			e.Value = nil
		}
	}
	res.Kvs = kvs
	return res
}

// order returns the comparison by which a read sorts.
func order(r *pb.RangeRequest) func(a, b *mvccpb.KeyValue) int {
	compare := func(a, b *mvccpb.KeyValue) int {
		switch r.SortTarget {
		case pb.RangeRequest_VERSION:
			return cmp.Compare(a.Version, b.Version)
		case pb.RangeRequest_CREATE:
			return cmp.Compare(a.CreateRevision, b.CreateRevision)
		case pb.RangeRequest_MOD:
			return cmp.Compare(a.ModRevision, b.ModRevision)
		case pb.RangeRequest_VALUE:
			return bytes.Compare(a.Value, b.Value)
		case pb.RangeRequest_KEY:
		}
		return bytes.Compare(a.Key, b.Key)
	}
	if r.SortOrder == pb.RangeRequest_DESCEND {
		return func(a, b *mvccpb.KeyValue) int { return compare(b, a) }
	}
	return compare
}

// txnAnswer converts the outcome of a transaction and of those nested in it.
type txnAnswer struct {
	past map[*pb.RangeRequest]*pb.RangeResponse   // answers to the reads of earlier revisions
	read func(*pb.RangeRequest) *pb.RangeResponse // for a revision that came between these and the transaction
	at   kv.Revision                              // before the next operation
	next kv.Revision                              // after one that changes something
}

// changes returns true if an operation has changed something.
func changes(o *kv.Outcome, requests []*pb.RequestOp) bool {
	for i, r := range requests {
		switch r := r.GetRequest().(type) {
		case *pb.RequestOp_RequestPut:
			return true
		case *pb.RequestOp_RequestDeleteRange:
			if o.Op(i).Count > 0 {
				return true
			}
		case *pb.RequestOp_RequestTxn:
			if nested := nestedOf(o.Op(i)); changes(nested, branchOf(r.RequestTxn, nested)) {
				return true
			}
		}
	}
	return false
}

// branchOf returns the operations that were executed.
func branchOf(r *pb.TxnRequest, o *kv.Outcome) []*pb.RequestOp {
	if o.Succeeded {
		return r.Success
	}
	return r.Failure
}

// nestedOf returns the outcome of a nested transaction. It is empty if nothing in it had a result.
func nestedOf(o kv.OpResult) *kv.Outcome {
	if o.Txn == nil {
		return new(kv.Outcome)
	}
	return o.Txn
}

// outermost returns the answer to the transaction that the client has sent.
func (a *txnAnswer) outermost(r *pb.TxnRequest, o *kv.Outcome, h *pb.ResponseHeader) *pb.TxnResponse {
	a.next = kv.Revision(h.Revision)
	if a.at = a.next; changes(o, branchOf(r, o)) {
		a.at--
	}
	res := a.txn(r, o)
	res.Header = h
	return res
}

func (a *txnAnswer) txn(r *pb.TxnRequest, o *kv.Outcome) *pb.TxnResponse {
	res := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: o.Succeeded}
	for i, request := range branchOf(r, o) {
		res.Responses = append(res.Responses, a.op(request, o.Op(i)))
	}
	return res
}

// header returns the header of an operation. As in etcd, it has only the revision at this point.
func (a *txnAnswer) header(changed bool) *pb.ResponseHeader {
	if changed {
		a.at = a.next
	}
	return &pb.ResponseHeader{Revision: int64(a.at)}
}

func (a *txnAnswer) op(r *pb.RequestOp, o kv.OpResult) *pb.ResponseOp {
	switch r := r.GetRequest().(type) {
	case *pb.RequestOp_RequestPut:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: putResponse(&o, a.header(true))}}
	case *pb.RequestOp_RequestDeleteRange:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: deleteResponse(&o, a.header(o.Count > 0))}}
	case *pb.RequestOp_RequestRange:
		q := r.RequestRange
		found := a.past[q]
		switch {
		case found != nil:
		case q.Revision > 0:
			found = a.read(q)
		default:
			found = rangeResponse(q, keyValues(o.Entries, q), o.Count, o.More)
		}
		if found != nil {
			found.Header = a.header(false)
		}
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: found}}
	case *pb.RequestOp_RequestTxn:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: a.txn(r.RequestTxn, nestedOf(o))}}
	}
	return &pb.ResponseOp{}
}

func putResponse(o *kv.OpResult, h *pb.ResponseHeader) *pb.PutResponse {
	res := &pb.PutResponse{Header: h}
	if len(o.Entries) > 0 {
		res.PrevKv = keyValue(o.Entries[0])
	}
	return res
}

func deleteResponse(o *kv.OpResult, h *pb.ResponseHeader) *pb.DeleteRangeResponse {
	return &pb.DeleteRangeResponse{Header: h, Deleted: int64(o.Count), PrevKvs: keyValues(o.Entries, nil)}
}
