package reroute

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/rpc"
)

// request is one request on its way.
type request struct {
	*Client
	read  *kv.RangeRequest // nil: it is a transaction
	lease *kv.LeaseRequest // nil, or what is asked
	txn   *kv.Txn
	write bool
	began time.Time

	ticket *ticket // nil: a read, or the caller brought a key
	// uncertain: an attempt to write may have been carried out, and its answer is lost.
	uncertain bool
	// last is why attempts at target came to nothing; nil: only the end of ctx was the reason.
	last   *problem.Error
	target Target
	stuck  bool // the last attempt was lost with a connection that others have left

	found *kv.RangeResult
	done  *kv.TxnResult

	leases *kv.LeaseResult
}

// Range implements [kv.Service]. ctx bounds the wait beside the hold. The error is a
// [problem.Error]: no_primary if there was no primary in time, overloaded if it did not answer.
func (c *Client) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	if res := c.near(ctx, r); res != nil {
		res.ReadOn(r, c.Range)
		return res, nil
	}
	if c.spread.on.Load() && c.Open() { // without a primary, a standby could confirm nothing
		return c.spread.read(ctx, r)
	}
	res, err := c.rangeAtPrimary(ctx, r)
	if err == nil {
		res.ReadOn(r, c.rangeAtPrimary)
	}
	return res, err
}

// rangeAtPrimary has the primary answer a read.
func (c *Client) rangeAtPrimary(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	x := request{Client: c, read: r, began: time.Now()}
	if r.Level == kv.Session {
		return x.session(ctx, *r)
	}
	if err := x.carry(ctx); err != nil {
		return nil, err
	}
	return x.found, nil
}

// session has the primary answer a session read. The primary has every revision that was
// answered. It would wait for any other one for the whole hold, so it is asked what it has: at
// once, and if that is too old, with a confirmation that nothing is newer.
func (x *request) session(ctx context.Context, r kv.RangeRequest) (*kv.RangeResult, error) {
	for _, level := range []kv.Level{kv.Stale, kv.Linearizable} {
		r := r // an earlier attempt may still be under way
		r.Level, x.read = level, &r
		err := x.carry(ctx)
		if level == kv.Stale && problem.CodeOf(err) == problem.FutureRevision {
			continue // it is behind
		}
		if err != nil {
			return nil, err
		}
		if x.found.Revision >= r.Least {
			return x.found, nil
		}
		x.found.Close()
	}
	return nil, problem.Errorf(problem.BadRequest, "revision %s is still to come: the map is at %s", r.Least, x.found.Revision)
}

// nearWait bounds how long the replica of this process may take for a read before the
// primary is asked.
const nearWait = time.Second

// near has the replica of this process answer a read, if it can: a standby in sync answers
// linearizable reads, too. It returns nil where the primary is to be asked.
func (c *Client) near(ctx context.Context, r *kv.RangeRequest) *kv.RangeResult {
	if c.options.Own == nil {
		return nil
	}
	if route := c.route.Load(); route != nil && route.node.own {
		return nil // it is the primary
	}
	ctx, cancel := context.WithTimeout(ctx, nearWait)
	defer cancel()
	res, err := c.options.Own.Range(ctx, r)
	if err != nil {
		return nil
	}
	c.saw(&res.Header)
	return res
}

// Txn implements [kv.Service]. The error is a [problem.Error]: no_primary or overloaded if
// nothing was or will be applied, outcome_unknown with the key to ask again if a write may have
// been.
func (c *Client) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	x := request{Client: c, txn: t, write: t.Writes(), began: time.Now()}
	// A caller brings the id of a session only if it was told that the outcome is unknown.
	x.uncertain = x.write && t.ID.OfSession()
	if x.write && t.ID.IsZero() {
		x.ticket = c.ids.next()
	}
	err := x.carry(ctx)
	if err == nil {
		err = x.freshen(ctx)
	}
	if x.ticket != nil {
		x.settle(err)
	}
	if err != nil {
		return nil, err
	}
	return x.done, nil
}

// settle ends the ticket: a caller that was told the key may still ask.
func (x *request) settle(err error) {
	switch {
	case err == nil:
		x.ticket.accepted(x.done.Seq, x.began)
	case problem.CodeOf(err) == problem.OutcomeUnknown:
		x.ticket.abandon()
	default:
		x.ticket.done()
	}
}

func (x *request) carry(ctx context.Context) error {
	if r := x.route.Load(); r != nil && r.node.own { // it bounds its waits itself
		if again, err := x.attempt(ctx, r); !again {
			return err
		}
	}
	ctx, cancel := context.WithDeadline(ctx, x.began.Add(x.Hold()))
	defer cancel()
	for attempt := 0; ; attempt++ {
		r, err := x.await(ctx, x.pause(attempt))
		if err != nil {
			return x.giveUp(err)
		}
		if again, err := x.attempt(ctx, r); !again {
			return err
		}
	}
}

// attempt sends the request once, and tells whether it is to be sent again.
func (x *request) attempt(ctx context.Context, r *route) (again bool, err error) {
	if x.ticket != nil {
		named := *x.txn // an earlier attempt may still be under way
		named.ID = x.ticket.id()
		x.txn = &named
	}
	return x.judge(ctx, r, x.send(ctx, r))
}

// send makes one attempt.
func (x *request) send(ctx context.Context, r *route) (err error) {
	if x.read != nil {
		if x.found, err = r.node.Range(ctx, x.read); err == nil {
			x.answered(r, &x.found.Header)
		}
		return err
	}
	if x.lease != nil {
		if x.leases, err = r.node.Lease(ctx, x.lease); err == nil {
			x.answered(r, &x.leases.Header)
		}
		return err
	}
	if x.done, err = r.node.Txn(ctx, x.txn); err == nil {
		x.answered(r, &x.done.Header)
	}
	return err
}

// answered takes from an answer what later requests need.
func (x *request) answered(r *route, h *kv.Header) {
	x.saw(h)
	if o := r.reopening.Load(); o != nil && r.reopening.CompareAndSwap(o, nil) {
		o.First = time.Now()
		x.options.Reopened(*o)
	}
}

// judge decides what an attempt's error means: whether the request is sent again, and if
// not, what the caller is told.
func (x *request) judge(ctx context.Context, r *route, err error) (again bool, answer error) {
	if err == nil {
		return false, nil
	}
	refused, answered := errors.AsType[*problem.Error](err)
	if !answered {
		refused = x.unanswered(ctx, r, err)
	}
	x.stuck = errors.Is(err, rpc.ErrLeft)
	if x.target != r.target {
		x.target, x.last = r.target, nil
	}
	if answered || ctx.Err() == nil {
		x.last = refused
	}
	switch code := refused.Code; {
	case code == problem.NotPrimary || code == problem.Fenced || code == problem.NoPrimary:
		if answered { // else unanswered has decided that
			x.doubt(r)
		}
		return true, nil
	case code == problem.OutcomeUnknown:
		x.uncertain = x.uncertain || x.countsLost()
		return true, nil
	case code == problem.SessionExpired && x.ticket != nil:
		return x.expired(refused)
	case code == problem.Overloaded: // for example by all that was held until now
		return true, nil
	case x.uncertain && (code == problem.TooFewCopies || code == problem.DiskFull):
		return true, nil // the map does not remember having said so
	case x.uncertain && (code == problem.NotFound || code == problem.Forbidden || code == problem.Unauthenticated):
		return false, x.giveUp(refused) // it may have been applied before the map was dropped, or the user lost the right
	}
	return false, refused
}

// unanswered returns the answer to a request whose connection failed, and has the resolver
// check the route.
func (c *Client) unanswered(ctx context.Context, r *route, err error) *problem.Error {
	if errors.Is(err, rpc.ErrFull) {
		return problem.RetryLater(problem.Overloaded, "%s: %v", r.target.Name, err)
	}
	if ctx.Err() == nil && !errors.Is(err, rpc.ErrLeft) { // else it says nothing of the route
		c.doubt(r)
	}
	code := problem.OutcomeUnknown
	if errors.Is(err, rpc.ErrNotSent) {
		code = problem.NoPrimary
	}
	return problem.RetryLater(code, "%s did not answer: %v", r.target.Name, err)
}

// countsLost tells whether an attempt whose answer is lost may have changed something. No map
// takes a session that was born at 0: with its first write a new client only learns a birth.
func (x *request) countsLost() bool {
	return x.write && (x.ticket == nil || x.ticket.id().Birth > 0)
}

// expired gives a write another id in place of one whose session the map does not know. If an
// attempt may have been carried out, its answer may have been dropped with the session. Under
// another id, the write could then be applied twice.
func (x *request) expired(refused *problem.Error) (again bool, answer error) {
	if x.uncertain {
		return false, x.giveUp(refused)
	}
	x.ids.saw(protocol.Seq(refused.Seq))
	x.ticket = x.ticket.renew()
	return true, nil
}

// key returns the key by which the caller can ask again.
func (x *request) key() string {
	if x.ticket != nil {
		return x.ticket.id().AsKey()
	}
	return x.txn.ID.AsKey()
}

// giveUp returns the error of a request that got no answer. err is what ended the wait for it.
func (x *request) giveUp(err error) error {
	late, why := errors.Is(err, context.DeadlineExceeded), err
	switch r := x.route.Load(); {
	case errors.Is(err, context.Canceled):
		why = errors.New("the request was cancelled")
	case !late: // err says why
	case x.last != nil:
		why = x.last
	case r != nil:
		why = problem.Errorf(problem.Overloaded, "%s is the primary and did not answer in time", r.target.Name)
	default:
		why = errors.New("there is no primary now")
	}
	if x.uncertain {
		e := problem.Errorf(problem.OutcomeUnknown, "the write may or may not have been applied: %s; ask again with the same request and the idempotency key %s", why, x.key())
		e.Key = x.key()
		return e
	}
	code, held := problem.NoPrimary, ""
	if problem.CodeOf(why) == problem.Overloaded {
		code = problem.Overloaded
	}
	switch {
	case x.ticket != nil:
		held = "nothing was applied: "
	case x.write: // an earlier request with the same key may have been
		held = "nothing was applied now: "
	}
	if late {
		held += "waited for " + time.Since(x.began).Round(time.Millisecond).String() + ": " // the caller may have set less than the hold
	}
	return problem.RetryLater(code, "%s%s", held, why)
}

// pauses is how long a request waits before its n-th attempt on a route that is open; the
// last one is repeated. The first two are at once: a broken connection says nothing about
// the next.
var pauses = []time.Duration{0, 0, 5, 10, 20, 40, 50}

// overloadPause is how long a request waits, on average, before it is sent again to a primary
// that was overloaded, or on another connection than the one on which it was stuck.
const overloadPause = 250 * time.Millisecond

// pause returns how long to wait before an attempt, which counts from 0. After an overload it is
// random: requests that were held together would otherwise come together again. Those that were stuck
// together would make large packets, which may be what the network loses.
func (x *request) pause(attempt int) time.Duration {
	if x.stuck || x.last != nil && x.last.Code == problem.Overloaded {
		return overloadPause/2 + rand.N(overloadPause)
	}
	return pauses[min(attempt, len(pauses)-1)] * time.Millisecond
}
