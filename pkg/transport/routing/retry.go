package routing

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
)

// localTimeout limits calls that can fall back to the primary, mainly reads and watch creation on the local replica,
// which may be far behind.
const localTimeout = time.Second

// overloadDelay is the mean backoff after the primary was overloaded or the last attempt's connection was replaced.
const overloadDelay = 250 * time.Millisecond

// attemptDelaysMS is the backoff schedule in milliseconds; the last value repeats. The first retry is usually
// immediate, because one broken connection does not imply that the next will fail.
var attemptDelaysMS = []time.Duration{0, 0, 5, 10, 20, 40, 50}

// request tracks one read, transaction or lease request across all its attempts. It waits for a route to the primary,
// sends an attempt and classifies the result, until it has a final response or the request timeout expires.
//
// Reads can simply be retried, but writes cannot. When a connection breaks, the primary may have applied the write and
// only the response was lost. Resending it as a new write could apply it twice, and reporting failure could deny a
// write that took effect. All attempts of a write therefore share an ID, supplied by the caller or by a [pendingID]. The
// map replicates the first response along with the write, and any later primary replays it for the same ID. See
// "Exactly-once writes" in PROTOCOL.md.
//
// The invariant is that a write is applied at most once, and is never reported as not applied if it may have been.
// maybeApplied is set as soon as an attempt's response is lost or is outcome_unknown, but not by an attempt that was
// definitely not sent. It is never cleared, and while it is set:
//
//   - The caller receives only a result, or a rejection that every attempt would get. Returning the last attempt's
//     error is not enough: "disk full" or "no primary" describes only that attempt and is not cached by the map, while
//     an earlier attempt may still commit. The write is retried instead.
//   - The ID does not change. If the map has evicted the session, its cached responses are gone too, and a new ID could
//     apply the write twice. A write moves to a new session only while maybeApplied is false.
//   - If the request cannot continue, it fails with outcome_unknown. This happens when it times out or is canceled,
//     when it may not wait for a route, and when the session, the map or the user's permission is gone. The error
//     includes the ID as an idempotency key for the caller to retry with. A retry after the session is evicted gets
//     session_expired, which also leaves the outcome unknown.
//
// A request is owned by its caller's goroutine and has no lock. It loads the client's route atomically, and takes the
// client's mutex only to wait for or close a route. It never searches for the primary, or thousands of requests would
// each try a dead node. Instead it closes the failed route, and the client's single [resolver] opens the next. When the
// primary is replaced, the resolver closes the old connection, aborting its attempts. A node may still reference a
// finished attempt, so a sent request is copied rather than modified.
type request struct {
	client *Client
	start  time.Time

	// At most one of these is set. A watch sets none, and uses only the backoff and error handling.
	rangeReq *kv.RangeRequest
	leaseReq *kv.LeaseRequest
	txn      *kv.Txn

	// The corresponding result is set when an attempt succeeds.
	rangeRes *kv.RangeResult
	leaseRes *kv.LeaseResult
	txnRes   *kv.TxnResult

	leaseSentAt time.Time // start of the latest attempt at leaseReq

	isWrite      bool       // txn can modify the map
	pendingID    *pendingID // nil for reads and caller-supplied IDs
	hasAttempted bool       // an attempt has been made
	maybeApplied bool       // an attempt may have been applied, with an unknown result

	lastTarget Target // target of the last failed attempt
	// lastErr is the last failure at lastTarget, for error reporting. It may be nil, because attempts that merely hit
	// the end of their context are ignored.
	lastErr      *problem.Error
	connReplaced bool    // the last attempt failed with rpc.ErrConnReplaced
	overQuota    bool    // the last attempt failed with rpc.ErrNoMemory
	waiter       *waiter // backlog entry; nil until an attempt exceeds the quota

	fullDiskUntil time.Time // end of the request's [retryWindow]; zero unless a full disk has rejected it
}

// Txn implements [kv.Service]. It gives up when ctx is done or the request timeout expires. Errors are of type
// [problem.Error]. The codes no_primary, overloaded and expiring guarantee that this call has not applied anything and
// never will. The code outcome_unknown means the write may have been applied, and includes the idempotency key for a
// retry.
func (c *Client) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res, err := c.checkedTxn(t, func() (*kv.TxnResult, error) { return c.executeTxn(ctx, t) })
	if res != nil || err != nil {
		return res, err
	}

	strict := *t // The caller owns the original.
	strict.AllowReadLease = false
	return c.executeTxn(ctx, &strict)
}

// CachedTxn is like [Client.Txn] for a read that allows a read lease, but takes the result from lookup instead of a replica.
// It returns nil if lookup does, or if the result must not be used.
func (c *Client) CachedTxn(t *kv.Txn, lookup func(*kv.Txn) *kv.TxnResult) *kv.TxnResult {
	if !c.HasRoute() { // as in [request.readAtPartner]
		return nil
	}

	res, _ := c.checkedTxn(t, func() (*kv.TxnResult, error) { return lookup(t), nil }) // Txn will report any error.
	if res != nil {
		c.observeRevision(res.Revision)
	}
	return res
}

// checkedTxn surrounds execute with the checks that do not depend on where a result comes from. It returns neither a result
// nor an error if a leased read went back in time.
//
// That happens if the replica's clock has stopped, and could lose a write: the caller may have watched a key or acquired a
// lock at the later revision, and would then write back a value from the earlier one.
func (c *Client) checkedTxn(t *kv.Txn, execute func() (*kv.TxnResult, error)) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}

	seen := c.LatestRevision()
	res, err := execute()
	if res != nil && t.AllowReadLease && res.Revision < seen {
		return nil, nil
	}
	return res, err
}

// executeTxn executes a valid transaction, with all its retries.
func (c *Client) executeTxn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	r := request{client: c, txn: t, isWrite: t.Writes(), start: time.Now()}
	if t.AllowReadLease {
		if done, err := r.readAtPartner(ctx); done {
			return r.txnRes, err
		}
	}

	// A caller can only obtain a session ID from an outcome_unknown error, so an earlier request may have been applied.
	r.maybeApplied = r.isWrite && t.ID.HasSession()

	// A write needs an ID, so that its retries are applied only once.
	if r.isWrite && t.ID.IsZero() {
		r.pendingID = c.ids.issue(access.UserFromContext(ctx))
	}

	err := r.run(ctx)
	if r.maybeApplied && errors.Is(err, ErrWithdrawn) {
		err = r.withdraw(ctx)
	}

	// A response that was delayed on its way may describe leases or TTLs that have run out since.
	if err == nil {
		err = r.renewStaleGrant(ctx)
	}
	if err == nil {
		err = r.checkDeadlines(ctx)
	}
	if r.pendingID != nil {
		r.releaseID(err)
	}

	if err != nil {
		return nil, err
	}
	return r.txnRes, nil
}

// releaseID releases the ID of a write that is returning err. The map may then evict the response, unless the
// outcome is unknown and the caller may retry with the key.
func (r *request) releaseID(err error) {
	switch {
	case err == nil && r.txn.IsCall() && r.txnRes.Replicas == 0: // Without a record, it has not kept its session alive.
		r.pendingID.finish()
	case err == nil:
		r.pendingID.finishApplied(r.txnRes.Seq, r.start)
	case problem.CodeOf(err) == problem.OutcomeUnknown:
		r.pendingID.abandon()
	default:
		r.pendingID.finish()
	}
}

// run retries until it gets a final response or must give up. On success the result is stored in r.
func (r *request) run(ctx context.Context) error {
	// A local primary enforces its own timeouts, so the first attempt needs no timer.
	if rt := r.client.route.Load(); rt != nil && rt.node.isLocal {
		if retry, err := r.attempt(ctx, rt); !retry {
			return err
		}
	}

	wait := r.client.options.Waits.begin()
	defer r.client.options.Waits.end(wait)

	limited, cancel := context.WithDeadline(ctx, r.start.Add(r.client.RequestTimeout()))
	defer cancel()
	isWanted := WantedFuncFromContext(ctx)
	if isWanted == nil {
		ctx = limited
	}
	defer r.leaveBacklog(ctx)

	// Wait for a primary before each attempt. This is where requests are buffered during a failover.
	for attempt := 0; ; attempt++ {
		awaitRoute := r.client.awaitRoute
		if isWanted != nil && r.maybeApplied { // The write now waits for its outcome; see [WithWantedFunc].
			limited = ctx
			awaitRoute = r.client.awaitRouteThroughOutage
		}

		delay := r.retryDelay(attempt)
		if r.overQuota {
			r.waitInBacklog(limited, delay)
			delay = 0
		}

		rt, err := awaitRoute(limited, delay)
		if err != nil {
			return r.abortError(err)
		}
		if isWanted == nil && r.isTooLateToRetry(limited, rt) {
			<-limited.Done()
			return r.abortError(limited.Err())
		}
		if retry, err := r.attemptIfWanted(ctx, rt, isWanted); !retry {
			return err
		}
	}
}

// isTooLateToRetry reports whether a write that rt's busy primary has rejected is too close to ctx's deadline for another
// attempt. That would probably be rejected too, but if the deadline passed before the response arrived, the caller would
// get outcome_unknown instead of the certainty that nothing was applied.
//
// The margin costs about one attempt, and shrinks with the timeout so that a short one still allows retries.
func (r *request) isTooLateToRetry(ctx context.Context, rt *route) bool {
	wasRejected := r.lastErr != nil && isBusy(r.lastErr.Code) && r.lastTarget == rt.target
	if !wasRejected || !r.isWrite || r.maybeApplied {
		return false
	}

	deadline, _ := ctx.Deadline()
	return time.Until(deadline) < min(overloadDelay, deadline.Sub(r.start)/10)
}

// retryDelay returns the backoff before the given zero-based attempt. An initial attempt on a local primary is not
// counted.
//
// The delay is jittered in two cases, to avoid a thundering herd. After an overload, synchronized retries would cause
// the next one. After a stalled connection is replaced, they would fill full-size packets, which are exactly what a
// path with a misconfigured MTU drops, so the new connection would stall too.
func (r *request) retryDelay(attempt int) time.Duration {
	if r.connReplaced || r.overQuota || (r.lastErr != nil && isBusy(r.lastErr.Code)) {
		return randomOverloadDelay()
	}
	if r.lastErr != nil && r.lastErr.Code == problem.DiskFull {
		return fullDiskDelay
	}
	return attemptDelaysMS[min(attempt, len(attemptDelaysMS)-1)] * time.Millisecond
}

// isBusy reports whether code comes from a working primary that will serve the request later.
func isBusy(code problem.Code) bool { return code == problem.Overloaded || code == problem.Expiring }

func randomOverloadDelay() time.Duration { return overloadDelay/2 + rand.N(overloadDelay) }

// attempt sends the request once. If retry is false, err is the final result.
func (r *request) attempt(ctx context.Context, rt *route) (retry bool, err error) {
	// The earlier attempt may still arrive. Unless this one is recorded, that could take effect after the caller has been
	// told that nothing happened.
	if r.maybeApplied && r.hasAttempted && r.txn.IsFirstAttempt {
		r.txn = new(*r.txn)
		r.txn.IsFirstAttempt = false
	}
	r.hasAttempted = true

	if r.pendingID != nil {
		txn := *r.txn // The caller owns the original, and an earlier attempt may still use the last copy.
		txn.ID = r.pendingID.id()
		r.txn = &txn
	}
	return r.classify(ctx, rt, r.send(ctx, rt))
}

// send calls the route's node, and stores the result in r.
func (r *request) send(ctx context.Context, rt *route) (err error) {
	switch {
	case r.rangeReq != nil:
		r.rangeRes, err = rt.node.Range(ctx, r.rangeReq)
		if err == nil {
			r.recordResponse(rt, r.rangeRes.Revision)
		}
	case r.leaseReq != nil:
		r.leaseSentAt = time.Now()
		r.leaseRes, err = rt.node.Lease(ctx, r.leaseReq)
		if err == nil {
			r.recordResponse(rt, r.leaseRes.Revision)
		}
	default:
		r.txnRes, err = rt.node.Txn(ctx, r.txn)
		if err == nil {
			r.recordResponse(rt, r.txnRes.Revision)
		}
	}
	return err
}

// recordResponse records a response's revision. The first response on a route also reports the end of the outage.
func (r *request) recordResponse(rt *route, revision kv.Revision) {
	r.client.observeRevision(revision)
	recovery := rt.recovery.Load()
	if recovery != nil && rt.recovery.CompareAndSwap(recovery, nil) {
		recovery.FirstResponse = time.Now()
		r.client.options.OnRecovery(*recovery)
	}
}

// classify decides whether to retry after err. If retry is false, final is the request's result. It also records the
// failure in r, and closes a route that no longer appears to lead to the primary.
func (r *request) classify(ctx context.Context, rt *route, err error) (retry bool, final error) {
	if err == nil {
		if r.isWrite {
			r.client.fullDisk.onSuccess(r.txn)
		}
		return false, nil
	}

	// Without a response, the transport error decides whether the write may have been applied.
	failure, responded := errors.AsType[*problem.Error](err)
	if !responded {
		failure = r.client.classifyTransportError(ctx, rt, err)
	}

	// Remember the failure for the next delay and for the final error. Failures of a former primary explain nothing.
	r.connReplaced = errors.Is(err, rpc.ErrConnReplaced)
	r.overQuota = errors.Is(err, rpc.ErrNoMemory)
	if r.lastTarget != rt.target {
		r.lastTarget = rt.target
		r.lastErr = nil
	}
	if responded || ctx.Err() == nil {
		r.lastErr = failure
	}

	switch code := failure.Code; {
	case code == problem.NotPrimary || code == problem.Fenced || code == problem.NoPrimary:
		if responded { // Otherwise classifyTransportError has handled the route.
			r.client.suspectRoute(rt)
		}
		return true, nil
	case code == problem.OutcomeUnknown:
		r.maybeApplied = r.maybeApplied || r.canBeApplied()
		return true, nil
	case code == problem.SessionExpired && r.pendingID != nil:
		return r.changeSession(failure)
	case code == problem.Expiring && r.rangeReq != nil && r.rangeReq.ReportExpiring:
		return false, failure
	case isBusy(code):
		// Overload is transient. After a failover it may be caused by all buffered requests arriving together.
		return true, nil
	case r.maybeApplied && (code == problem.TooFewReplicas || code == problem.DiskFull):
		// The map does not cache these rejections, so they reveal nothing about the earlier attempt.
		return true, nil
	case code == problem.DiskFull:
		if retry = r.joinFullDiskWindow(ctx); retry {
			return true, nil
		}
	case r.maybeApplied && (code == problem.NoSuchMap || code == problem.Forbidden || code == problem.Unauthenticated):
		// The earlier attempt may have been applied before the map was deleted or the permission revoked.
		return false, r.abortError(failure)
	}
	return false, failure
}

// classifyTransportError maps a transport failure to a response code:
//
//   - overloaded, if the request exceeded the caller's quota on the node;
//   - no_primary, if it was definitely not executed for another reason;
//   - outcome_unknown otherwise.
//
// It also closes the route, unless the failure does not implicate the node: a quota was exceeded, the caller gave up,
// or a replacement connection works.
func (c *Client) classifyTransportError(ctx context.Context, rt *route, err error) *problem.Error {
	overQuota := errors.Is(err, rpc.ErrNoMemory)
	if overQuota && !errors.Is(err, rpc.ErrLost) {
		return problem.RetryLater(problem.Overloaded, "%s: %v", rt.target.Name, err)
	}

	if ctx.Err() == nil && !overQuota && !errors.Is(err, rpc.ErrConnReplaced) {
		c.suspectRoute(rt)
	}

	code := problem.OutcomeUnknown
	if errors.Is(err, rpc.ErrNotSent) {
		code = problem.NoPrimary
	}
	return problem.RetryLater(code, "%s did not respond: %v", rt.target.Name, err)
}

// canBeApplied reports whether an attempt would modify the map if it arrived. It is false for a session with StartSeq
// 0, which every map rejects. A new client sends its first write that way to learn a valid StartSeq from the rejection.
// See [idSource].
func (r *request) canBeApplied() bool {
	return r.isWrite && (r.pendingID == nil || r.pendingID.id().StartSeq > 0)
}

// changeSession moves a write to a new session after the map rejected the old one. If an attempt may have been applied
// it gives up instead, because the cached response may have been evicted with the session, and a new ID could apply the
// write twice.
func (r *request) changeSession(rejection *problem.Error) (retry bool, final error) {
	if r.maybeApplied {
		return false, r.abortError(rejection)
	}
	r.client.ids.observePosition(protocol.Seq(rejection.Seq))
	r.pendingID = r.pendingID.reissue()
	return true, nil
}

// abortError returns the error for a request that cause stopped before a final response. The code is outcome_unknown if a
// write may have been applied, and otherwise no_primary, overloaded, expiring or no_such_map.
func (r *request) abortError(cause error) error {
	timedOut := errors.Is(cause, context.DeadlineExceeded)
	if timedOut {
		r.client.options.Waits.recordTimeout()
	}

	// Find the most helpful explanation: a bare timeout tells the caller nothing.
	reason := cause
	switch rt := r.client.route.Load(); {
	case errors.Is(cause, context.Canceled):
		reason = errors.New("the request was cancelled")
	case !timedOut: // The cause is self-explanatory, unlike a timeout.
	case r.lastErr != nil:
		reason = r.lastErr
	case rt != nil:
		reason = problem.Errorf(problem.Overloaded, "primary %s did not respond in time", rt.target.Name)
	default:
		reason = errors.New("no primary is available")
	}

	if r.maybeApplied {
		return r.outcomeUnknownError("the write may or may not have been applied", reason)
	}

	// The request was certainly not applied. The code identifies what the caller is waiting for.
	code := problem.NoPrimary
	if isBusy(problem.CodeOf(reason)) {
		code = problem.CodeOf(reason)
	}

	prefix := ""
	switch {
	case r.pendingID != nil:
		prefix = "nothing was applied: "
	case r.isWrite: // An earlier request with the caller's key may have been applied.
		prefix = "nothing was applied by this request: "
	}
	if timedOut {
		// Report the elapsed time, because the caller's deadline may be shorter than the request timeout.
		prefix += "waited for " + time.Since(r.start).Round(time.Millisecond).String() + ": "
	}

	if problem.CodeOf(reason) == problem.NoSuchMap {
		return problem.Errorf(problem.NoSuchMap, "%s%s", prefix, reason)
	}
	return problem.RetryLater(code, "%s%s", prefix, reason)
}

// outcomeUnknownError returns an error that carries the write's ID as an idempotency key for a retry.
func (r *request) outcomeUnknownError(summary string, reason error) error {
	id := r.txn.ID
	if r.pendingID != nil {
		id = r.pendingID.id()
	}

	key := id.AsKey()
	err := problem.Errorf(problem.OutcomeUnknown,
		"%s: %s; retry the same request with the idempotency key %s", summary, reason, key)
	err.Key = key
	return err
}

// Range implements [kv.Service]. It tries the local standby first, then the primary, or any in-sync replica if reads
// are spread. It gives up when ctx is done or the request timeout expires. Errors are of type [problem.Error], with
// code no_primary if no primary became available in time, and overloaded if the primary did not respond.
func (c *Client) Range(ctx context.Context, req *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := req.Check(); err != nil {
		return nil, err
	}

	if res := c.rangeAtLocalStandby(ctx, req); res != nil {
		res.SetPageReader(req, c.Range)
		return res, nil
	}

	if c.spreader.enabled.Load() && c.HasRoute() { // A standby needs a read index from the primary.
		return c.spreader.read(ctx, req)
	}

	res, err := c.rangeAtPrimary(ctx, req)
	if err == nil {
		res.SetPageReader(req, c.rangeAtPrimary)
	}
	return res, err
}

// rangeAtLocalStandby reads from the local replica unless it is the primary. An in-sync standby can also serve
// linearizable reads. It returns nil if the read must go to another replica.
func (c *Client) rangeAtLocalStandby(ctx context.Context, req *kv.RangeRequest) *kv.RangeResult {
	if c.options.Local == nil {
		return nil
	}
	if rt := c.route.Load(); rt != nil && rt.node.isLocal {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, localTimeout)
	defer cancel()
	res, err := c.options.Local.Range(ctx, req)
	if err != nil {
		return nil
	}

	c.observeRevision(res.Revision)
	return res
}

// rangeAtPrimary reads one page from the primary.
func (c *Client) rangeAtPrimary(ctx context.Context, req *kv.RangeRequest) (*kv.RangeResult, error) {
	r := request{client: c, rangeReq: req, start: time.Now()}
	if req.Consistency == kv.Session {
		return r.runSessionRead(ctx, *req)
	}
	if err := r.run(ctx); err != nil {
		return nil, err
	}
	return r.rangeRes, nil
}

// runSessionRead reads from the primary at revision req.MinRevision or later. It avoids consistency level kv.Session,
// because the primary would block for the entire request timeout on a revision that does not exist. Instead it tries a
// stale read, which is cheap and almost always recent enough, and falls back to a linearizable read, which proves that
// no newer revision exists.
func (r *request) runSessionRead(ctx context.Context, req kv.RangeRequest) (*kv.RangeResult, error) {
	for _, level := range []kv.Consistency{kv.Stale, kv.Linearizable} {
		levelReq := req // An earlier attempt may still use the last copy.
		levelReq.Consistency = level
		r.rangeReq = &levelReq

		err := r.run(ctx)
		if level == kv.Stale && problem.CodeOf(err) == problem.FutureRevision {
			continue // The node may be a lagging former primary.
		}
		if err != nil {
			return nil, err
		}

		if r.rangeRes.Revision >= req.MinRevision {
			return r.rangeRes, nil
		}
		r.rangeRes.Close()
	}

	return nil, problem.Errorf(problem.BadRequest,
		"revision %s is in the future: the map is at %s", req.MinRevision, r.rangeRes.Revision)
}
