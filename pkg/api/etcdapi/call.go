package etcdapi

import (
	"context"
	"runtime"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
)

// Memory costs of a call, in bytes. Its goroutines are covered by [quota.Calls].
const (
	// requestCopies is the number of simultaneous copies of a request: received, decoded and translated.
	requestCopies = 3
	// partCost covers decoding, translating and responding to a request, or to one message nested in it.
	partCost = 384
	// entryCost is the cost of a response entry, excluding its key and value. JSON adds jsonEntryCost.
	entryCost, jsonEntryCost = 160, 100
	// encodingCost is the overhead of a queued response, beyond its encoded fields.
	encodingCost = 256
	// expectedElements is the number of parts reserved for a JSON body that is still arriving.
	expectedElements = 32
	// emptyResponseCost is the total cost of a response without entries.
	emptyResponseCost = 512
)

// call is the per-call state that handlers find in their context, for both gRPC and JSON.
//
// A call's memory is charged to its caller's account through a [quota.Charge]: the request before it is decoded,
// response entries before they are converted, and the encoded response until it is sent.
//
// A call blocks while the account is full. Blocking at each of these steps would deadlock, because many calls could
// fill the account with their first reservation and then all wait for their second. A call therefore reserves as much
// as it can predict in one step, while it holds almost nothing. A request reserves all its copies up front, and the
// response reuses whatever has been freed by then. Entries reserve their encoded form too. See also [kvService.collect]
// and [watchStream.restart].
//
// memory, inUse and request are owned by the handler goroutine. Any other goroutines of a stream use their own charges.
type call struct {
	account quota.Account
	json    bool                    // responses are encoded as JSON
	chunked bool                    // the response is a list encoded in chunks; see [encode]
	stream  sender                  // nil for unary JSON calls
	cancel  context.CancelCauseFunc // see [abort]; nil for unary JSON calls

	memory       quota.Charge
	inUse        int64 // bytes of memory in use; the rest is reserved ahead
	requestBytes int64 // the part of inUse held by the decoded request
}

// sender is a response stream.
type sender interface {
	// send sends a response, taking the memory for its encoded form from reserved and blocking for any shortfall. It
	// must not be called concurrently.
	send(response proto.Message, reserved *quota.Charge) error
}

type callKey struct{}

// callFromContext returns the call stored in a handler's context.
func callFromContext(ctx context.Context) *call { return ctx.Value(callKey{}).(*call) }

// abort cancels the stream that ctx belongs to. gRPC has no deadline for an individual Send or Recv, so only canceling
// the call's own context unblocks a handler stuck in one.
func abort(ctx context.Context) { callFromContext(ctx).cancel(nil) }

// growTo blocks until c holds at least bytes, capped at [quota.Account.MaxCharge]. It returns etcd errors.
func growTo(ctx context.Context, c *quota.Charge, bytes int64) error {
	bytes = min(bytes, c.Account().MaxCharge())
	return toEtcdError(c.Add(ctx, quota.Bytes, bytes-c.Amount(quota.Bytes)))
}

// awaitBytes is [quota.Charge.Await] for bytes. Streams use it because most clients never restart a failed stream, and
// long lists use it because they run one at a time. It returns etcd errors.
func awaitBytes(ctx context.Context, c *quota.Charge, bytes int64) error {
	return toEtcdError(c.Await(ctx, quota.Bytes, bytes))
}

// chargeRequest blocks until the memory for the call's single request is reserved. It may be called again with a better
// estimate.
func (c *call) chargeRequest(ctx context.Context, size, parts int64) error {
	c.requestBytes = size + parts*partCost
	c.inUse = c.requestBytes
	return growTo(ctx, &c.memory, requestCopies*size+parts*partCost)
}

// chargeResponse blocks until bytes more are reserved for the response.
func (c *call) chargeResponse(ctx context.Context, bytes int64) error {
	c.inUse += bytes
	return growTo(ctx, &c.memory, c.inUse)
}

// tryCharge is a non-blocking [call.chargeResponse] for map entries, which would stay in memory uncharged during a
// wait. On Overloaded, the caller must drop the entries and read them again. The error is not converted to an etcd
// error.
func (c *call) tryCharge(bytes int64) error {
	err := c.memory.TryAdd(quota.Bytes, min(c.inUse+bytes, c.account.MaxCharge())-c.memory.Amount(quota.Bytes))
	if err == nil {
		c.inUse += bytes
	}
	return err
}

// awaitQuota blocks until [call.tryCharge] can succeed for bytes. It waits for an extra 50%, which it then releases,
// because a response from another process is charged to the same account on arrival.
func (c *call) awaitQuota(ctx context.Context, bytes int64) error {
	c.trim()
	needed := min(c.inUse+bytes, c.account.MaxCharge())
	err := c.memory.Add(ctx, quota.Bytes, needed+min(bytes, needed)/2+pageOverhead-c.memory.Amount(quota.Bytes))
	c.memory.ShrinkTo(quota.Bytes, needed)
	return toEtcdError(err)
}

// trim releases any memory that is reserved but unused.
func (c *call) trim() { c.memory.ShrinkTo(quota.Bytes, c.inUse) }

// sendCharged sends a response covered by [call.chargeResponse] and releases the memory of its unencoded form.
func (c *call) sendCharged(response any) error {
	err := c.stream.send(response.(proto.Message), &c.memory)
	c.inUse = c.requestBytes
	c.trim()
	return err
}

// bytesCost returns the memory cost of n response bytes, including their encoded form.
func (c *call) bytesCost(n int) int64 {
	if c.json {
		return int64(n) + base64Size(n)
	}
	if c.chunked {
		return int64(n)
	}
	return 2 * int64(n)
}

func base64Size(n int) int64 { return (int64(n) + 2) / 3 * 4 }

// sizedEntryCost returns the memory cost of a response entry whose key and value total size bytes.
func (c *call) sizedEntryCost(size int) int64 {
	if c.json {
		return c.bytesCost(size) + entryCost + jsonEntryCost
	}
	return c.bytesCost(size) + entryCost
}

// entriesCost sums [call.sizedEntryCost] over entries, including their values. It skips nil entries.
func (c *call) entriesCost(entries ...*kv.Entry) (cost int64) {
	for _, e := range entries {
		if e != nil {
			cost += c.sizedEntryCost(len(e.Key) + len(e.Value))
		}
	}
	return cost
}

// pageCost returns the memory cost of converting page with [keyValues].
func (c *call) pageCost(page []*kv.Entry, r *pb.RangeRequest) (cost int64) {
	for _, e := range page {
		switch {
		case !passesFilter(r, e):
		case needsValues(r):
			cost += c.entriesCost(e)
		default:
			cost += c.sizedEntryCost(len(e.Key))
		}
	}
	return cost
}

// outcomeCost returns the memory cost of the entries in a transaction response.
func (c *call) outcomeCost(o *kv.Outcome) (cost int64) {
	for i := range o.Ops {
		cost += c.entriesCost(o.Ops[i].Entries...)
		if nested := o.Ops[i].Txn; nested != nil {
			cost += c.outcomeCost(nested)
		}
	}
	return cost
}

// enter authorizes and registers a call that reads or writes the map. On success the caller must call leave. The
// returned context is canceled if the permission is revoked.
func (a *API) enter(ctx context.Context, write bool) (_ context.Context, leave func(), err error) {
	ctx, leave, err = a.opts.Users.Enter(ctx, protocol.DefaultMap, write)
	return ctx, leave, a.authError(ctx, "access", err)
}

// enterBlocking is [API.enter] for a call that may block indefinitely. The call also counts as a watch, and the returned
// context is also canceled by [API.Shutdown].
func (a *API) enterBlocking(ctx context.Context, write bool) (context.Context, func(), error) {
	ctx, leave, err := a.enter(ctx, write)
	if err != nil {
		return ctx, nil, err
	}
	watchCharge := callFromContext(ctx).account.Charge()
	if err := watchCharge.TryAdd(quota.Watches, 1); err != nil {
		leave()
		return ctx, nil, toEtcdError(err)
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(a.stopCtx, cancel)
	return ctx, func() {
		stop()
		cancel()
		watchCharge.Release()
		leave()
	}, nil
}

// yield is called between the steps of a long read. It returns an error if ctx is done.
//
// A read that filters or hashes needs no memory, so one caller can run thousands concurrently. If all were runnable,
// heartbeats would queue behind them for a CPU. A caller's reads therefore pass through here one at a time, each
// yielding to all other goroutines. Callers whose names hash to the same slot share it.
func (a *API) yield(ctx context.Context) error { return a.withSlot(ctx, runtime.Gosched) }

// withSlot runs work while holding the caller's slot; see [API.yield]. If it returns an error, work may not have run.
func (a *API) withSlot(ctx context.Context, work func()) error {
	slot := a.slots[hashID(callFromContext(ctx).account.Caller().Name)%uint64(len(a.slots))]
	select {
	case slot <- struct{}{}:
		work()
		<-slot
	case <-ctx.Done():
	}
	return ctx.Err()
}
