package etcdapi

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

// pageOverhead is the memory cost in bytes of a response page, excluding its entries.
const pageOverhead = 4 << 10

// maxInlineSort is the most entries that are sorted without waiting for a slot. etcd clients read a lock's queue with a
// sort, which must not wait behind long reads.
const maxInlineSort = 100

// errNoQuota reports that a read ran to completion but its response did not fit in the account.
var errNoQuota = errors.New("insufficient quota for response")

// kvService implements etcd's KV service. Txn is in txn.go.
type kvService struct {
	*API
	pb.UnimplementedKVServer
}

// Range implements [pb.KVServer].
func (s kvService) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	ctx, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	return s.collect(ctx, r, new(int64(math.MaxInt64)))
}

// collect reads a whole range into a single response and charges for it. It subtracts the size of the keys and values
// from bytesLeft and fails if that is exhausted. A read of the current state restarts if a compaction overtakes it,
// because a client that specified no revision does not expect "compacted".
//
// The response size is known only at the end. If reads waited for memory page by page, they would fill the account with
// their first pages and deadlock. A read that runs out of quota therefore drops its pages and only measures the rest,
// then waits for the total in one step and reads again. It also waits for enough to cover its largest page, and
// releases that extra, because a page from another process is charged to the same account.
func (s kvService) collect(ctx context.Context, r *pb.RangeRequest, bytesLeft *int64) (*pb.RangeResponse, error) {
	c := callFromContext(ctx)
	before, measured := c.inUse, false
	for {
		left := *bytesLeft
		res, largestPage, err := s.collectOnce(ctx, r, &left)
		switch {
		case errors.Is(err, errNoQuota):
			if measured { // The range grew during the wait and may grow again.
				c.inUse += (c.inUse - before) / 8
			}
			needed := min(c.inUse+largestPage, c.account.MaxCharge())
			if err := awaitBytes(ctx, &c.memory, needed-c.memory.Amount(quota.Bytes)); err != nil {
				return nil, err
			}
			c.trim()
			measured = true
		case r.Revision > 0 || !errors.Is(err, rpctypes.ErrGRPCCompacted):
			*bytesLeft = left
			return res, err
		}
		c.inUse = before
	}
}

// collectOnce is one attempt of [kvService.collect]. It adds the response's cost to the call's inUse, even if it
// returns [errNoQuota]. largestPage is the approximate memory size of the largest page.
func (s kvService) collectOnce(
	ctx context.Context, r *pb.RangeRequest, bytesLeft *int64,
) (_ *pb.RangeResponse, largestPage int64, _ error) {
	c := callFromContext(ctx)
	var kvs []*mvccpb.KeyValue
	before := c.inUse
	chunkCost := int64(0)
	noQuota := false

	found, err := s.readPages(ctx, r, func(page []*kv.Entry) (err error) {
		for _, e := range page {
			*bytesLeft -= int64(len(e.Key) + len(e.Value))
		}
		if *bytesLeft < 0 {
			return rpctypes.ErrGRPCRequestTooLarge
		}

		largestPage = max(largestPage, pageSize(page))
		cost := c.pageCost(page, r)
		c.inUse += cost
		if c.chunked { // One chunk at a time is in memory twice.
			needed := max(chunkCost, cost, min(c.inUse-before, kv.PageBytes))
			c.inUse += needed - chunkCost
			chunkCost = needed
		}

		err = c.memory.TryAdd(quota.Bytes, min(c.inUse, c.account.MaxCharge())-c.memory.Amount(quota.Bytes))
		if problem.CodeOf(err) == problem.Overloaded { // Only measure the remaining pages.
			kvs = nil
			noQuota = true
			err = nil
			c.memory.ShrinkTo(quota.Bytes, before)
		}

		if err == nil && !noQuota {
			kvs = append(kvs, keyValues(page, r)...)
		}
		return err
	})
	switch {
	case err != nil:
		return nil, 0, toEtcdError(err)
	case noQuota:
		return nil, largestPage, errNoQuota
	}

	if err := s.sortEntries(ctx, r, kvs); err != nil {
		return nil, 0, err
	}
	res := rangeResponse(r, kvs, found.Count, found.More)
	res.Header = s.header(found.Revision)
	return res, largestPage, nil
}

// pageSize estimates the memory used by a page received from another process.
func pageSize(page []*kv.Entry) (size int64) {
	for _, e := range page {
		size += int64(2*len(e.Key)+len(e.Value)) + entryCost
	}
	return size + pageOverhead
}

// readPages reads a range and calls visit for each page, stopping at the first error. The result is already closed and
// is returned only for its revision and count.
func (s kvService) readPages(
	ctx context.Context, r *pb.RangeRequest, visit func([]*kv.Entry) error,
) (*kv.RangeResult, error) {
	if err := checkRange(r); err != nil {
		return nil, err
	}
	res, err := s.opts.Service.Range(ctx, toRangeRequest(r))
	if err != nil {
		return nil, err
	}
	return res, s.forEachPage(ctx, res, visit)
}

// toRangeRequest translates a validated range request.
func toRangeRequest(r *pb.RangeRequest) *kv.RangeRequest {
	q := &kv.RangeRequest{Limit: readLimit(r), At: kv.Revision(max(0, r.Revision))}
	q.Key, q.End = toKeyRange(r.Key, r.RangeEnd)
	q.KeysOnly = q.End == "" && (r.KeysOnly || r.CountOnly) // The value may be one that cannot be read.
	if r.Serializable {
		q.Consistency = kv.Recent
	}
	return q
}

// forEachPage calls visit for each page of res, then closes res. It stops at the first error or when ctx is done.
func (a *API) forEachPage(ctx context.Context, res *kv.RangeResult, visit func([]*kv.Entry) error) error {
	defer res.Close()
	for {
		entries, err := res.Next(ctx)
		if err != nil || len(entries) == 0 {
			return err
		}
		if err := visit(entries); err != nil || res.Last() {
			return err
		}
		res.Close() // Release the page's charge while yielding.
		if err := a.yield(ctx); err != nil {
			return err
		}
	}
}

// RangeStream implements [pb.KVServer]. It sends a range page by page; the last message also carries the header and
// count. A read that only counts, or that filters or sorts, gets a single message.
func (s kvService) RangeStream(r *pb.RangeRequest, out grpc.ServerStreamingServer[pb.RangeStreamResponse]) error {
	send := func(part *pb.RangeResponse) error {
		return out.Send(&pb.RangeStreamResponse{RangeResponse: part})
	}
	if r.CountOnly || hasFilter(r) || needsSort(r) {
		res, err := s.Range(out.Context(), r)
		if err != nil {
			return err
		}
		return send(res)
	}
	ctx, leave, err := s.enter(out.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	if err := checkRange(r); err != nil {
		return toEtcdError(err)
	}
	found, err := kv.ReadWithQuota(ctx, streamQuota{callFromContext(ctx), r}, s.opts.Service.Range, toRangeRequest(r))
	if err != nil {
		return toEtcdError(err)
	}
	var last []*mvccpb.KeyValue
	err = s.forEachPage(ctx, found, func(page []*kv.Entry) error {
		kvs := keyValues(page, r)
		if found.Last() {
			last = kvs
			return nil
		}
		found.Close() // Only the copy is needed from here on.
		return send(rangeResponse(r, kvs, 0, false))
	})
	if err != nil {
		return toEtcdError(err)
	}
	res := rangeResponse(r, last, found.Count, found.More)
	res.Header = s.header(found.Revision)
	return send(res)
}

// streamQuota implements [kv.MemoryQuota] by charging for the message that [kvService.RangeStream] builds from a page.
type streamQuota struct {
	call    *call
	request *pb.RangeRequest
}

// Charge implements [kv.MemoryQuota].
func (s streamQuota) Charge(page *kv.RangeResult) (shortfall int64) {
	if cost := s.call.pageCost(page.Entries, s.request); s.call.tryCharge(cost) != nil {
		return cost
	}
	return 0
}

// Await implements [kv.MemoryQuota].
func (s streamQuota) Await(ctx context.Context, bytes int64) error {
	return s.call.awaitQuota(ctx, bytes)
}

// Put implements [pb.KVServer].
func (s kvService) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	op, err := toPutOp(r)
	if err != nil {
		return nil, err
	}
	result, h, err := s.executeOp(ctx, op)
	if err != nil {
		return nil, err
	}
	return putResponse(result, h), nil
}

// DeleteRange implements [pb.KVServer].
func (s kvService) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	op, err := toDeleteOp(r)
	if err != nil {
		return nil, err
	}
	result, h, err := s.executeOp(ctx, op)
	if err != nil {
		return nil, err
	}
	return deleteResponse(result, h), nil
}

// Compact implements [pb.KVServer].
func (s kvService) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	_, h, err := s.executeOp(ctx, kv.Op{Kind: kv.OpCompact, At: kv.Revision(max(1, r.Revision))})
	if err != nil {
		return nil, err
	}
	return &pb.CompactionResponse{Header: h}, nil
}

// checkRange validates r and returns etcd's error if it is invalid.
func checkRange(r *pb.RangeRequest) error {
	if len(r.Key) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	_, order := pb.RangeRequest_SortOrder_name[int32(r.SortOrder)]
	_, target := pb.RangeRequest_SortTarget_name[int32(r.SortTarget)]
	if !order || !target {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

// toKeyRange converts range bounds for package kv. etcd allows inverted ranges and package kv does not, so they become
// empty ranges.
func toKeyRange(key, end []byte) (string, string) {
	from, to := string(key), string(end)
	if to != "" && to != kv.NoEnd && to < from {
		to = from
	}
	return from, to
}

// readLimit returns how many entries to request from the map, or 0 for all. The map neither filters nor sorts, so for
// such reads [rangeResponse] applies the limit afterwards. As in etcd, there is one exception: a read with a sort
// target but no sort order sorts only the first limit+1 entries.
func readLimit(r *pb.RangeRequest) int {
	switch {
	case r.CountOnly:
		return 1 // The count does not depend on the limit, and 0 would mean all.
	case r.Limit <= 0 || hasFilter(r) || (needsSort(r) && r.SortOrder != pb.RangeRequest_NONE):
		return 0
	case needsSort(r):
		return int(min(r.Limit, 1<<30)) + 1
	}
	return int(min(r.Limit, 1<<30))
}

// hasFilter reports whether r filters entries by revision.
func hasFilter(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// needsSort reports whether r requests an order other than ascending by key.
func needsSort(r *pb.RangeRequest) bool {
	return r.SortTarget != pb.RangeRequest_KEY || r.SortOrder == pb.RangeRequest_DESCEND
}

// needsValues reports whether r returns values or sorts by them.
func needsValues(r *pb.RangeRequest) bool {
	return !r.CountOnly && (!r.KeysOnly || r.SortTarget == pb.RangeRequest_VALUE)
}

// keyValue converts an entry to etcd's type. It returns nil if e is nil.
func keyValue(e *kv.Entry) *mvccpb.KeyValue {
	if e == nil {
		return nil
	}
	return &mvccpb.KeyValue{
		Key: []byte(e.Key), Value: []byte(e.Value), CreateRevision: int64(e.Create), ModRevision: int64(e.Mod),
		Version: int64(e.Version), Lease: int64(e.Lease &^ kv.DeadlineLease), // etcd has no deadlines.
	}
}

// keyValues converts the entries that pass r's filters, or all entries if r is nil.
func keyValues(entries []*kv.Entry, r *pb.RangeRequest) []*mvccpb.KeyValue {
	var out []*mvccpb.KeyValue
	for _, e := range entries {
		switch {
		case r != nil && !passesFilter(r, e):
		case r == nil || needsValues(r):
			out = append(out, keyValue(e))
		default:
			keyOnly := *e
			keyOnly.Value = ""
			out = append(out, keyValue(&keyOnly))
		}
	}
	return out
}

// passesFilter reports whether e's revisions are within r's bounds. A bound of 0 is ignored.
func passesFilter(r *pb.RangeRequest, e *kv.Entry) bool {
	within := func(at kv.Revision, low, high int64) bool {
		return int64(at) >= low && (high == 0 || int64(at) <= high)
	}
	return within(e.Mod, r.MinModRevision, r.MaxModRevision) &&
		within(e.Create, r.MinCreateRevision, r.MaxCreateRevision)
}

// rangeResponse builds a range response without a header. kvs must already be filtered and sorted by [API.sortEntries].
// It applies the limit and strips the values for a keys-only read.
func rangeResponse(r *pb.RangeRequest, kvs []*mvccpb.KeyValue, count int, more bool) *pb.RangeResponse {
	res := &pb.RangeResponse{Count: int64(count), More: more}
	if r.CountOnly {
		res.More = false
		return res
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

// sortEntries sorts kvs in place if r requests it. It returns etcd errors.
func (a *API) sortEntries(ctx context.Context, r *pb.RangeRequest, kvs []*mvccpb.KeyValue) error {
	if r.CountOnly || !needsSort(r) {
		return nil
	}
	compare := comparator(r)
	sort := func() {
		// Break ties by key. A stable sort gives the same result but takes several times as many steps.
		slices.SortFunc(kvs, func(a, b *mvccpb.KeyValue) int { return cmp.Or(compare(a, b), bytes.Compare(a.Key, b.Key)) })
	}
	if len(kvs) <= maxInlineSort {
		sort()
		return nil
	}
	return toEtcdError(a.withSlot(ctx, sort))
}

// comparator returns the comparison function for r's sort order.
func comparator(r *pb.RangeRequest) func(a, b *mvccpb.KeyValue) int {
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

// toPutOp translates a put into an operation, or returns etcd's error if it is invalid.
func toPutOp(r *pb.PutRequest) (kv.Op, error) {
	op := kv.Op{
		Kind: kv.OpPut, Key: string(r.Key), Value: string(r.Value), Lease: kv.LeaseID(r.Lease),
		Prev: r.PrevKv, KeepValue: r.IgnoreValue, KeepLease: r.IgnoreLease,
	}
	switch {
	case len(r.Key) == 0:
		return op, rpctypes.ErrGRPCEmptyKey
	case r.IgnoreValue && len(r.Value) > 0:
		return op, rpctypes.ErrGRPCValueProvided
	case r.IgnoreLease && r.Lease != 0:
		return op, rpctypes.ErrGRPCLeaseProvided
	case r.Lease < 0:
		return op, rpctypes.ErrGRPCLeaseNotFound
	}
	return op, nil
}

func putResponse(o *kv.OpResult, h *pb.ResponseHeader) *pb.PutResponse {
	res := &pb.PutResponse{Header: h}
	if len(o.Entries) > 0 {
		res.PrevKv = keyValue(o.Entries[0])
	}
	return res
}

// toDeleteOp translates a delete into an operation, or returns etcd's error if it is invalid.
func toDeleteOp(r *pb.DeleteRangeRequest) (kv.Op, error) {
	op := kv.Op{Kind: kv.OpDelete, Prev: r.PrevKv}
	if len(r.Key) == 0 {
		return op, rpctypes.ErrGRPCEmptyKey
	}
	op.Key, op.End = toKeyRange(r.Key, r.RangeEnd)
	return op, nil
}

func deleteResponse(o *kv.OpResult, h *pb.ResponseHeader) *pb.DeleteRangeResponse {
	return &pb.DeleteRangeResponse{Header: h, Deleted: int64(o.Count), PrevKvs: keyValues(o.Entries, nil)}
}
