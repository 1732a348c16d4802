package reroute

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

// localTimeout bounds a call after which the primary can be asked instead: mainly a read or the start of a watch at
// the replica in this process, which may be far behind.
const localTimeout = time.Second

// overloadDelay is the mean delay before the next attempt if the primary was overloaded, or if the connection of the
// last attempt was replaced.
const overloadDelay = 250 * time.Millisecond

// attemptDelaysMS has the delay before each attempt, in milliseconds. The last value is repeated. The first retry is
// usually immediate, because one broken connection says nothing about the next.
var attemptDelaysMS = []time.Duration{0, 0, 5, 10, 20, 40, 50}

// request is one read, transaction or lease request, through all its attempts. It waits for a route to the primary,
// sends an attempt, and classifies the result. It repeats that until an answer is final or the hold is over. The hold
// is the setting that says how long a request may wait in all.
//
// The problem. Reads can simply be repeated, but writes cannot. When a connection breaks, the primary may have applied
// the write, and only the answer is lost. Sending it again as a new write could apply it twice. Reporting a failure
// could deny a write that took effect. So the attempts of a write share an id: the caller's, or else one from a
// [ticket]. The map replicates the first answer together with the write, and any later primary repeats that answer for
// the same id. See section 8, "Exactly once", of pkg/protocol/DESIGN.md.
//
// The invariant. A write is applied at most once, and is never reported as not applied if it may have been. To that end
// maybeApplied is set as soon as an attempt may have been applied: its answer was lost, or was outcome_unknown. An
// attempt that was certainly not sent does not set it. It is never reset, and while it is set:
//
//   - Only a result, or a refusal that would be the same for every attempt, is passed to the caller. It is not enough
//     to return the error of the last attempt. "Disk full" or "no primary" describes that attempt alone, and the map
//     does not remember it. An earlier attempt may still be committed. So the write is sent again.
//   - The id does not change. If the map has dropped the id's session, it has dropped the stored answers too. Under a
//     new id the write could be applied a second time. A write moves to a new session only while maybeApplied is false.
//   - If the request cannot go on, its error is outcome_unknown. That happens when the hold or the caller's context
//     ends, when the request may not wait for a route, and when the session, the map or the user's right is gone. The
//     error has the id as an idempotency key, with which the caller can ask again. If the caller does so after the
//     session is gone, it gets session_expired, which also leaves the outcome open.
//
// Goroutines and locks. A request belongs to the goroutine of its caller, and has no lock. It reads the client's route
// atomically, and takes the client's mutex only to wait for a route or to close one. It never looks for the primary
// itself, or thousands of requests would each try a dead node. It closes the route that has failed, and the client's
// one [resolver] opens the next. When the primary is replaced, the resolver closes the old connection, which ends the
// attempts on it. A node may still be using an attempt that has ended, so what was sent is copied, never modified.
type request struct {
	client *Client
	start  time.Time

	// One of these three is set. A watch sets none, and uses only the delays and the handling of errors.
	rangeReq *kv.RangeRequest
	leaseReq *kv.LeaseRequest
	txn      *kv.Txn

	// The matching one of these three is set after an attempt has succeeded.
	rangeRes *kv.RangeResult
	leaseRes *kv.LeaseResult
	txnRes   *kv.TxnResult

	isWrite      bool    // txn can change the map
	ticket       *ticket // has the id of a write; nil for a read, and if the caller has brought an id
	maybeApplied bool    // an attempt of the write may have been applied, and its answer is unknown

	lastTarget Target // of the last attempt that failed
	// lastErr is the last failure at lastTarget, for the caller's error. An attempt that only ran into the end of its
	// context does not count, so lastErr may be nil.
	lastErr      *problem.Error
	connReplaced bool    // the last attempt failed with rpc.ErrConnReplaced
	overQuota    bool    // the last attempt failed with rpc.ErrNoMemory
	waiter       *waiter // in the client's backlog; nil until an attempt has had no room
}

// Txn implements [kv.Service]. It ends with ctx or the hold, whichever ends first. The error is a [problem.Error]. The
// codes no_primary and overloaded mean that this call has applied nothing, and never will. The code outcome_unknown
// means that the write may have been applied, and comes with the key to ask again.
func (c *Client) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	r := request{client: c, txn: t, isWrite: t.Writes(), start: time.Now()}
	// A caller has the id of a session only from an outcome_unknown, so an earlier request may have been applied.
	r.maybeApplied = r.isWrite && t.ID.OfSession()
	if r.isWrite && t.ID.IsZero() {
		r.ticket = c.ids.newTicket(access.UserOf(ctx))
	}
	err := r.run(ctx)
	if err == nil {
		err = r.renewStaleGrants(ctx)
	}
	if r.ticket != nil {
		r.endTicket(err)
	}
	if err != nil {
		return nil, err
	}
	return r.txnRes, nil
}

// endTicket ends the ticket of a write that returns err. The map may then forget the answer, unless the outcome is
// unknown: in that case the caller has the key, and may ask again.
func (r *request) endTicket(err error) {
	switch {
	case err == nil:
		r.ticket.finishApplied(r.txnRes.Seq, r.start)
	case problem.CodeOf(err) == problem.OutcomeUnknown:
		r.ticket.abandon()
	default:
		r.ticket.finish()
	}
}

// run makes attempts until one has a final answer, or the request must give up. If it returns nil, the result is in r.
func (r *request) run(ctx context.Context) error {
	// A primary in this process bounds its waits itself, so the first attempt there needs no timer for the hold.
	if rt := r.client.route.Load(); rt != nil && rt.node.isLocal {
		if retry, err := r.attempt(ctx, rt); !retry {
			return err
		}
	}
	ctx, cancel := context.WithDeadline(ctx, r.start.Add(r.client.RequestTimeout()))
	defer cancel()
	defer r.leaveBacklog(ctx)
	for attempt := 0; ; attempt++ {
		delay := r.retryDelay(attempt)
		if r.overQuota {
			r.waitInBacklog(ctx, delay)
			delay = 0
		}
		rt, err := r.client.awaitRoute(ctx, delay)
		if err != nil {
			return r.giveUp(err)
		}
		if retry, err := r.attempt(ctx, rt); !retry {
			return err
		}
	}
}

// retryDelay returns how long to wait before an attempt. The first attempt is number 0. An earlier one at a primary in
// this process is not counted.
//
// In two cases the delay is random, so that requests which failed together do not return together. After an overload
// they would cause the next one. After a stalled connection was replaced they would fill packets of the full size. A
// path with a wrong MTU drops exactly those, so the new connection would stall, too.
func (r *request) retryDelay(attempt int) time.Duration {
	if r.connReplaced || r.overQuota || (r.lastErr != nil && r.lastErr.Code == problem.Overloaded) {
		return randomOverloadDelay()
	}
	return attemptDelaysMS[min(attempt, len(attemptDelaysMS)-1)] * time.Millisecond
}

func randomOverloadDelay() time.Duration { return overloadDelay/2 + rand.N(overloadDelay) }

// attempt sends the request once. Unless retry is true, the request ends with err.
func (r *request) attempt(ctx context.Context, rt *route) (retry bool, err error) {
	if r.ticket != nil {
		withID := *r.txn // The caller owns the original, and an earlier attempt may still use the last copy.
		withID.ID = r.ticket.id()
		r.txn = &withID
	}
	return r.classify(ctx, rt, r.send(ctx, rt))
}

// send calls the route's node, and stores the result in r.
func (r *request) send(ctx context.Context, rt *route) (err error) {
	switch {
	case r.rangeReq != nil:
		r.rangeRes, err = rt.node.Range(ctx, r.rangeReq)
		if err == nil {
			r.noteResponse(rt, r.rangeRes.Revision)
		}
	case r.leaseReq != nil:
		r.leaseRes, err = rt.node.Lease(ctx, r.leaseReq)
		if err == nil {
			r.noteResponse(rt, r.leaseRes.Revision)
		}
	default:
		r.txnRes, err = rt.node.Txn(ctx, r.txn)
		if err == nil {
			r.noteResponse(rt, r.txnRes.Revision)
		}
	}
	return err
}

// noteResponse records the revision of an answer. The first answer on a route also reports the end of the outage.
func (r *request) noteResponse(rt *route, revision kv.Revision) {
	r.client.noteRevision(revision)
	reopening := rt.reopening.Load()
	if reopening != nil && rt.reopening.CompareAndSwap(reopening, nil) {
		reopening.First = time.Now()
		r.client.options.Reopened(*reopening)
	}
}

// classify decides what follows from the error of an attempt. Unless retry is true, the request ends with final. It
// also records the failure in r, and closes a route that no longer seems to lead to the primary.
func (r *request) classify(ctx context.Context, rt *route, err error) (retry bool, final error) {
	if err == nil {
		return false, nil
	}
	failure, responded := errors.AsType[*problem.Error](err)
	if !responded {
		failure = r.client.classifyUnanswered(ctx, rt, err)
	}
	r.connReplaced, r.overQuota = errors.Is(err, rpc.ErrConnReplaced), errors.Is(err, rpc.ErrNoMemory)
	if r.lastTarget != rt.target {
		r.lastTarget, r.lastErr = rt.target, nil
	}
	if responded || ctx.Err() == nil {
		r.lastErr = failure
	}

	switch code := failure.Code; {
	case code == problem.NotPrimary || code == problem.Fenced || code == problem.NoPrimary:
		if responded { // Otherwise classifyUnanswered has decided about the route.
			r.client.suspectRoute(rt)
		}
		return true, nil
	case code == problem.OutcomeUnknown:
		r.maybeApplied = r.maybeApplied || r.canBeApplied()
		return true, nil
	case code == problem.SessionExpired && r.ticket != nil:
		return r.changeSession(failure)
	case code == problem.Overloaded:
		// An overload passes. After a failover, it may come from all the held requests arriving at once.
		return true, nil
	case r.maybeApplied && (code == problem.TooFewReplicas || code == problem.DiskFull):
		// The map does not remember these refusals, so they say nothing about the earlier attempt.
		return true, nil
	case r.maybeApplied && (code == problem.NoSuchMap || code == problem.Forbidden || code == problem.Unauthenticated):
		// The earlier attempt may have been applied before the map was dropped, or before the user lost the right.
		return false, r.giveUp(failure)
	}
	return false, failure
}

// classifyUnanswered gives a failure of the transport the code that an answer would have had:
//
//   - overloaded, if the caller's account at the node had no room for the request;
//   - no_primary, if the request was certainly not executed for another reason;
//   - outcome_unknown otherwise.
//
// It also closes the route, unless the failure says nothing about the node: an account was full, the caller has given
// up, or a new connection to it works.
func (c *Client) classifyUnanswered(ctx context.Context, rt *route, err error) *problem.Error {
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

// canBeApplied reports whether an attempt would change the map if it arrived. That is false for a write whose session
// has the birth 0, because every map refuses such a session. A new client sends its first write that way, only to learn
// a valid birth from the refusal. See [idSource].
func (r *request) canBeApplied() bool {
	return r.isWrite && (r.ticket == nil || r.ticket.id().StartSeq > 0)
}

// changeSession gives a write an id in a new session, because the map has refused the old session. If an attempt may
// have been applied, it gives up instead: the stored answer may have been dropped with the session, and under another
// id the write could be applied twice.
func (r *request) changeSession(rejection *problem.Error) (retry bool, final error) {
	if r.maybeApplied {
		return false, r.giveUp(rejection)
	}
	r.client.ids.notePosition(protocol.Seq(rejection.Seq))
	r.ticket = r.ticket.reissue()
	return true, nil
}

// giveUp returns the error of a request that ends without a final answer. cause is what keeps it from going on. The
// code is outcome_unknown if a write may have been applied, and otherwise no_primary, overloaded or no_such_map.
func (r *request) giveUp(cause error) error {
	timedOut := errors.Is(cause, context.DeadlineExceeded)
	reason := cause
	switch rt := r.client.route.Load(); {
	case errors.Is(cause, context.Canceled):
		reason = errors.New("the request was cancelled")
	case !timedOut: // The cause explains itself. A timeout does not.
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

	code := problem.NoPrimary
	if problem.CodeOf(reason) == problem.Overloaded {
		code = problem.Overloaded
	}
	prefix := ""
	switch {
	case r.ticket != nil:
		prefix = "nothing was applied: "
	case r.isWrite: // An earlier request with the caller's key may have been applied.
		prefix = "nothing was applied by this request: "
	}
	if timedOut {
		// The time is measured, because the caller's deadline may have come before the end of the hold.
		prefix += "waited for " + time.Since(r.start).Round(time.Millisecond).String() + ": "
	}
	if problem.CodeOf(reason) == problem.NoSuchMap {
		return problem.Errorf(problem.NoSuchMap, "%s%s", prefix, reason)
	}
	return problem.RetryLater(code, "%s%s", prefix, reason)
}

// outcomeUnknownError returns an error with the write's id as an idempotency key, so that the caller can ask again.
func (r *request) outcomeUnknownError(summary string, reason error) error {
	id := r.txn.ID
	if r.ticket != nil {
		id = r.ticket.id()
	}
	key := id.AsKey()
	err := problem.Errorf(problem.OutcomeUnknown,
		"%s: %s; retry the same request with the idempotency key %s", summary, reason, key)
	err.Key = key
	return err
}

// Range implements [kv.Service]. It tries a standby in this process first. Then it asks the primary, or any replica in
// sync if reads are spread. It ends with ctx or the hold, whichever ends first. The error is a [problem.Error], with
// the code no_primary if there was no primary in time, and overloaded if the primary did not answer.
func (c *Client) Range(ctx context.Context, req *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := req.Check(); err != nil {
		return nil, err
	}
	if res := c.rangeAtLocalStandby(ctx, req); res != nil {
		res.SetPageReader(req, c.Range)
		return res, nil
	}
	if c.spreader.enabled.Load() && c.HasRoute() { // A standby needs the primary to confirm a read.
		return c.spreader.read(ctx, req)
	}
	res, err := c.rangeAtPrimary(ctx, req)
	if err == nil {
		res.SetPageReader(req, c.rangeAtPrimary)
	}
	return res, err
}

// rangeAtLocalStandby reads from the replica in this process, unless that is the primary. A standby in sync can answer
// linearizable reads, too. The result is nil if another replica must be asked.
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
	c.noteRevision(res.Revision)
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

// runSessionRead reads a state from the primary that has at least the revision req.MinRevision. It does not send the read at
// the level kv.Session, because the primary would wait for the whole hold for a revision that does not exist. It sends
// a stale read, which is cheap and nearly always new enough. If not, it sends a linearizable one, which proves that no
// newer revision exists.
func (r *request) runSessionRead(ctx context.Context, req kv.RangeRequest) (*kv.RangeResult, error) {
	for _, level := range []kv.Consistency{kv.Stale, kv.Linearizable} {
		atLevel := req // An earlier attempt may still use the last copy.
		atLevel.Consistency = level
		r.rangeReq = &atLevel
		err := r.run(ctx)
		if level == kv.Stale && problem.CodeOf(err) == problem.FutureRevision {
			continue // The node may be a former primary that is behind.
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
