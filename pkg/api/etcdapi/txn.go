package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

const (
	// maxOps limits a transaction's conditions and the operations in each branch. As in etcd, a nested transaction gets
	// only what remains after subtracting the longest of these three lists in its parent.
	maxOps = 128
	// maxTotalOps limits the operations across all branches, including nested transactions.
	maxTotalOps = 1000
	// maxTotalConds is the corresponding limit for conditions.
	maxTotalConds = 10_000
	// smallResponseBytes is the largest response cost, in bytes, that may overdraw the account. Transactions buffered during
	// a failover can fill the account, and each releases its quota only after responding.
	smallResponseBytes = 8 << 10
)

// Txn implements [pb.KVServer]. [translateTxn] converts the request to a [kv.Txn], [API.execute] runs it atomically,
// and a [txnResponder] converts the outcome back. The two models are nearly identical; see "Transactions" in
// pkg/kv/DESIGN.md.
//
// They differ in historical reads. A kv.Txn verifies that a past revision exists but reads only the current state, so
// these reads are performed separately. The response is still consistent because past revisions are immutable.
//
// Reading after the transaction would be wrong: a compaction in between could remove the revision, leaving the writes
// applied with no response. The historical reads of both branches therefore run first, before the branch is known. A
// compacted or future revision is not yet an error, because the transaction itself fails if it reaches that read.
//
// One case remains: a revision that was in the future exists by the time the transaction runs. That read is performed
// afterwards. If it fails and the transaction can write, the client gets etcd's unknown-outcome error, since any other
// error would imply that nothing was written.
func (s kvService) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	t, historical, err := translateTxn(r)
	if err != nil {
		return nil, err
	}

	ctx, leave, err := s.enter(ctx, t.Writes())
	if err != nil {
		return nil, err
	}
	defer leave()

	bytesLeft := int64(kv.MaxRead) // shared by all reads; filtered-out entries count too
	read := func(q *pb.RangeRequest) (*pb.RangeResponse, error) {
		if err := s.yield(ctx); err != nil {
			return nil, toEtcdError(err)
		}

		// Unlike a list, a transaction holds its earlier results while it waits, so several could deadlock.
		ctx, cancel := context.WithTimeout(ctx, quota.WaitTimeout)
		defer cancel()
		return s.collect(ctx, q, &bytesLeft)
	}

	responder := txnResponder{pastReads: map[*pb.RangeRequest]*pb.RangeResponse{}}
	for _, q := range historical {
		responder.pastReads[q], err = read(q)
		if err != nil && !errors.Is(err, rpctypes.ErrGRPCCompacted) && !errors.Is(err, rpctypes.ErrGRPCFutureRev) {
			return nil, err
		}
	}

	res, err := s.execute(ctx, t)
	if err != nil {
		return nil, err
	}

	responder.read = func(q *pb.RangeRequest) *pb.RangeResponse {
		found, readErr := read(q)
		err = cmp.Or(err, readErr)
		return found
	}
	responder.sort = func(q *pb.RangeRequest, kvs []*mvccpb.KeyValue) { err = cmp.Or(err, s.sortEntries(ctx, q, kvs)) }

	out := responder.response(r, &res.Outcome, s.header(res.Revision)) // The two callbacks above may set err.
	if err != nil && t.Writes() {
		err = rpctypes.ErrGRPCTimeoutDueToLeaderFail // The transaction was applied.
	}
	return out, err
}

// executeOp authorizes a write and executes op as a single-operation transaction. It returns the operation's result and
// the response header.
func (a *API) executeOp(ctx context.Context, op kv.Op) (*kv.OpResult, *pb.ResponseHeader, error) {
	ctx, leave, err := a.enter(ctx, true)
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	res, err := a.execute(ctx, &kv.Txn{Then: []kv.Op{op}})
	if err != nil {
		return nil, nil, err
	}
	return new(res.Op(0)), a.header(res.Revision), nil
}

// execute runs a transaction and charges for the entries in its response. A read-only transaction is re-executed if it
// had to wait for quota. It returns etcd errors.
func (a *API) execute(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	c := callFromContext(ctx)
	for {
		res, err := a.opts.Service.Txn(ctx, t)
		switch {
		case err != nil:
			return nil, toEtcdError(err)
		case res.Truncated:
			// The transaction was retried, for example after a failover, and the deduplication cache kept the original
			// response without its entries. The client would mistake that for an empty result. See "Exactly-once writes" in
			// pkg/kv/DESIGN.md.
			return nil, rpctypes.ErrGRPCTimeoutDueToLeaderFail
		}
		cost := c.outcomeCost(&res.Outcome)
		if cost <= smallResponseBytes {
			c.memory.Overdraw(quota.Bytes, c.inUse+cost-c.memory.Amount(quota.Bytes))
		}
		if c.tryCharge(cost) == nil {
			return res, nil
		}
		if t.Writes() {
			if a.chargeWriteResult(ctx, c, res, cost) != nil {
				return nil, rpctypes.ErrGRPCTimeoutDueToLeaderFail // Any other error would imply that nothing was written.
			}
			return res, nil
		}
		if err := c.awaitQuota(ctx, cost); err != nil {
			return nil, err
		}
	}
}

// chargeWriteResult waits for memory for the response to a write, which cannot be re-executed. A local result shares
// its values with the map, but a forwarded one is a copy and is charged while it waits. That requires a second account:
// in the caller's own, the waiting results could consume the memory they are all waiting for.
func (a *API) chargeWriteResult(ctx context.Context, c *call, res *kv.TxnResult, cost int64) error {
	charge := a.opts.Ledger.Account(quota.Caller{Kind: quota.User, Name: c.account.Caller().Name + " (results)"}).Charge()
	defer charge.Release()
	if res.Node != a.opts.Name && charge.TryAdd(quota.Bytes, int64(res.Size())) != nil {
		return errBusy
	}
	return c.chargeResponse(ctx, cost)
}

// translateTxn converts an etcd transaction to a [kv.Txn], or returns etcd's error if it is invalid. historical lists the
// historical reads in all branches. The caller must perform those separately and ignore their results in t's outcome.
func translateTxn(r *pb.TxnRequest) (t *kv.Txn, historical []*pb.RangeRequest, err error) {
	tr := &txnTranslator{opsLeft: maxTotalOps, condsLeft: maxTotalConds}
	t, err = tr.txn(r, maxOps)
	if err == nil && (hasDuplicateWrite(t.Then) || hasDuplicateWrite(t.Else)) {
		err = rpctypes.ErrGRPCDuplicateKey
	}
	return t, tr.pastReads, err
}

// txnTranslator holds the state shared while translating a transaction and its nested transactions.
type txnTranslator struct {
	opsLeft   int                // remainder of [maxTotalOps]
	condsLeft int                // remainder of [maxTotalConds]
	pastReads []*pb.RangeRequest // historical reads found so far
}

// txn translates one transaction. limit is the part of [maxOps] left by its enclosing transactions.
func (t *txnTranslator) txn(r *pb.TxnRequest, limit int) (*kv.Txn, error) {
	limit -= max(len(r.Compare), len(r.Success), len(r.Failure))
	t.opsLeft -= len(r.Success) + len(r.Failure)
	t.condsLeft -= len(r.Compare)
	if limit < 0 || t.opsLeft < 0 || t.condsLeft < 0 {
		return nil, rpctypes.ErrGRPCTooManyOps
	}
	txn := &kv.Txn{}
	for _, c := range r.Compare {
		cond, err := toCond(c)
		if err != nil {
			return nil, err
		}
		txn.If = append(txn.If, cond)
	}
	var err error
	txn.Then, err = t.ops(r.Success, limit)
	if err != nil {
		return txn, err
	}
	txn.Else, err = t.ops(r.Failure, limit)
	return txn, err
}

func (t *txnTranslator) ops(requests []*pb.RequestOp, limit int) ([]kv.Op, error) {
	ops := make([]kv.Op, 0, len(requests))
	for _, r := range requests {
		op, err := t.op(r, limit)
		if err != nil {
			return nil, err
		}
		ops = append(ops, op)
	}
	return ops, nil
}

func (t *txnTranslator) op(r *pb.RequestOp, limit int) (kv.Op, error) {
	switch r := r.GetRequest().(type) {
	case *pb.RequestOp_RequestPut:
		return toPutOp(r.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		op, err := toDeleteOp(r.RequestDeleteRange)
		if op.End == "" {
			// etcd lets a transaction delete a key twice, but package kv allows that only for ranges.
			op.End = op.Key + "\x00"
		}
		return op, err
	case *pb.RequestOp_RequestRange:
		q := r.RequestRange
		op := kv.Op{Kind: kv.OpRange, Limit: readLimit(q)}
		if q.Revision > 0 {
			t.pastReads = append(t.pastReads, q)
			op.Limit, op.At = 1, kv.Revision(q.Revision)
		}
		op.Key, op.End = toKeyRange(q.Key, q.RangeEnd)
		if op.End == "" && (q.KeysOnly || q.CountOnly) { // Unlike a read, a listing may find a Redis collection.
			op.End = kv.After(op.Key)
		}
		return op, checkRange(q)
	case *pb.RequestOp_RequestTxn:
		txn, err := t.txn(r.RequestTxn, limit)
		return kv.Op{Kind: kv.OpTxn, Txn: txn}, err
	}
	return kv.Op{}, invalidArgument(
		"empty transaction operation: must be a range, put, delete or transaction")
}

var operators = map[pb.Compare_CompareResult]kv.Operator{
	pb.Compare_EQUAL:     kv.Equal,
	pb.Compare_NOT_EQUAL: kv.NotEqual,
	pb.Compare_LESS:      kv.Less,
	pb.Compare_GREATER:   kv.Greater,
}

// toCond translates an etcd comparison into a condition.
func toCond(c *pb.Compare) (kv.Cond, error) {
	if len(c.Key) == 0 {
		return kv.Cond{}, rpctypes.ErrGRPCEmptyKey
	}
	operator, ok := operators[c.Result]
	if !ok {
		return kv.Cond{}, invalidArgument("unknown compare result %d", c.Result)
	}
	out := kv.Cond{Operator: operator}
	out.Key, out.End = toKeyRange(c.Key, c.RangeEnd)
	var number int64
	switch c.Target {
	case pb.Compare_VALUE:
		out.Target, out.Value = kv.TargetValue, string(c.GetValue())
		return out, nil
	case pb.Compare_VERSION:
		out.Target, number = kv.TargetVersion, c.GetVersion()
	case pb.Compare_CREATE:
		out.Target, number = kv.TargetCreate, c.GetCreateRevision()
	case pb.Compare_MOD:
		out.Target, number = kv.TargetMod, c.GetModRevision()
	case pb.Compare_LEASE:
		out.Target, number = kv.TargetLease, c.GetLease()
	default:
		return out, invalidArgument("unknown compare target %d", c.Target)
	}
	return withNumber(out, number), nil
}

// withNumber returns c with its operand set to number. Package kv's numbers are unsigned, so a comparison with a
// negative number becomes a condition that is always true or always false.
func withNumber(c kv.Cond, number int64) kv.Cond {
	if number >= 0 {
		c.Numbers = []uint64{uint64(number)}
		return c
	}
	switch c.Operator {
	case kv.Equal, kv.Less: // never
		c.Operator, c.Numbers = kv.Less, []uint64{0}
	case kv.NotEqual, kv.Greater: // always
		c.Operator, c.Numbers = kv.NotEqual, nil
	}
	return c
}

// hasDuplicateWrite reports whether etcd would reject a branch for putting a key twice, or both putting and deleting it.
func hasDuplicateWrite(ops []kv.Op) bool {
	_, dup := collectWrites(ops)
	return dup
}

// collectWrites returns a branch's write set and whether it writes a key twice. To reject exactly the same
// transactions, it checks in etcd's order: deletes, then each nested transaction, then puts. The two branches of a
// nested transaction may write the same keys because only one of them runs.
func collectWrites(ops []kv.Op) (writes writeSet, dup bool) {
	for i := range ops {
		if ops[i].Kind == kv.OpDelete {
			writes.deletions = append(writes.deletions, ops[i])
		}
	}
	for i := range ops {
		if t := ops[i].Txn; t != nil {
			thenWrites, dupThen := collectWrites(t.Then)
			elseWrites, dupElse := collectWrites(t.Else)
			dup = dup || dupThen || dupElse || writes.add(thenWrites, elseWrites)
		}
	}
	for i := range ops {
		if ops[i].Kind == kv.OpPut {
			dup = dup || writes.add(writeSet{puts: []string{ops[i].Key}})
		}
	}
	return writes, dup
}

// writeSet holds the keys put and the ranges deleted by a set of operations.
type writeSet struct {
	puts      []string
	deletions []kv.Op
}

// has reports whether w puts or deletes key. As in etcd, a delete up to [kv.NoEnd] does not count.
func (w *writeSet) has(key string) bool {
	return slices.Contains(w.puts, key) || slices.ContainsFunc(w.deletions, func(d kv.Op) bool {
		return d.End != kv.NoEnd && kv.Covers(d.Key, d.End, key)
	})
}

// add merges others into w and reports whether any of them puts a key already in w. They are not compared with each
// other.
func (w *writeSet) add(others ...writeSet) (dup bool) {
	before := *w
	for _, o := range others {
		dup = dup || slices.ContainsFunc(o.puts, before.has)
		w.puts, w.deletions = append(w.puts, o.puts...), append(w.deletions, o.deletions...)
	}
	return dup
}

// txnResponder builds an etcd response from a transaction's outcome.
//
// In etcd, each operation's response has its own revision: the pre-transaction revision until an operation modifies the
// map, and the transaction's revision from then on. A [kv.Outcome] does not record these, so the responder derives them
// as it walks the operations in order.
type txnResponder struct {
	// pastReads holds the responses to the historical reads that succeeded before the transaction.
	pastReads map[*pb.RangeRequest]*pb.RangeResponse
	// read performs a historical read that is missing from pastReads. It returns nil on failure.
	read func(*pb.RangeRequest) *pb.RangeResponse
	// sort sorts a read's entries if requested.
	sort func(*pb.RangeRequest, []*mvccpb.KeyValue)

	revision      kv.Revision // the revision after the operations processed so far
	finalRevision kv.Revision // the revision after the whole transaction
}

// response returns the response to the outermost transaction. h carries the post-transaction revision.
func (tr *txnResponder) response(r *pb.TxnRequest, o *kv.Outcome, h *pb.ResponseHeader) *pb.TxnResponse {
	tr.finalRevision = kv.Revision(h.Revision)
	tr.revision = tr.finalRevision
	if modifiesMap(o, executedBranch(r, o)) {
		tr.revision--
	}
	res := tr.txn(r, o)
	res.Header = h
	return res
}

func (tr *txnResponder) txn(r *pb.TxnRequest, o *kv.Outcome) *pb.TxnResponse {
	res := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: o.Succeeded}
	for i, request := range executedBranch(r, o) {
		res.Responses = append(res.Responses, tr.op(request, o.Op(i)))
	}
	return res
}

func (tr *txnResponder) op(r *pb.RequestOp, o kv.OpResult) *pb.ResponseOp {
	switch r := r.GetRequest().(type) {
	case *pb.RequestOp_RequestPut:
		res := putResponse(&o, tr.header(true))
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: res}}
	case *pb.RequestOp_RequestDeleteRange:
		res := deleteResponse(&o, tr.header(o.Count > 0))
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: res}}
	case *pb.RequestOp_RequestRange:
		q := r.RequestRange
		found := tr.pastReads[q]
		switch {
		case found != nil: // It was read before the transaction.
		case q.Revision > 0:
			found = tr.read(q)
		default:
			kvs := keyValues(o.Entries, q)
			tr.sort(q, kvs)
			found = rangeResponse(q, kvs, o.Count, o.More)
		}
		if found != nil {
			found.Header = tr.header(false)
		}
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: found}}
	case *pb.RequestOp_RequestTxn:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: tr.txn(r.RequestTxn, nestedOutcome(o))}}
	}
	return &pb.ResponseOp{}
}

// header returns the next operation's header, which holds only a revision. changed reports whether that operation
// modified the map.
func (tr *txnResponder) header(changed bool) *pb.ResponseHeader {
	if changed {
		tr.revision = tr.finalRevision
	}
	return &pb.ResponseHeader{Revision: int64(tr.revision)}
}

// modifiesMap reports whether any operation in an executed branch put or deleted a key.
func modifiesMap(o *kv.Outcome, requests []*pb.RequestOp) bool {
	for i, r := range requests {
		switch r := r.GetRequest().(type) {
		case *pb.RequestOp_RequestPut:
			return true
		case *pb.RequestOp_RequestDeleteRange:
			if o.Op(i).Count > 0 {
				return true
			}
		case *pb.RequestOp_RequestTxn:
			if nested := nestedOutcome(o.Op(i)); modifiesMap(nested, executedBranch(r.RequestTxn, nested)) {
				return true
			}
		}
	}
	return false
}

// executedBranch returns the operations of the executed branch.
func executedBranch(r *pb.TxnRequest, o *kv.Outcome) []*pb.RequestOp {
	if o.Succeeded {
		return r.Success
	}
	return r.Failure
}

// nestedOutcome returns a nested transaction's outcome, which is empty if none of its operations had a result.
func nestedOutcome(o kv.OpResult) *kv.Outcome {
	if o.Txn == nil {
		return new(kv.Outcome)
	}
	return o.Txn
}
