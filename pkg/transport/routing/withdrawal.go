package routing

import (
	"context"
	"errors"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// StallTime is how long a primary must serve no withdrawable request for that to count as an outage, although it is not
// replaced.
const StallTime = time.Second

// ErrWithdrawn reports that a [WantedFunc] has stopped a request, which was not applied and never will be.
var ErrWithdrawn = errors.New("the request was withdrawn: nothing was applied")

// A WantedFunc reports whether a request may still be sent. It is called before each attempt on a remote node, on the
// request's goroutine. lastOutage is when the latest wait for a primary ended, or zero if there has been none.
//
// Canceling a context also stops a request, but leaves the outcome of a write unknown. That is not enough for a write
// that combines the commands of several clients, of which only one has left.
type WantedFunc func(lastOutage time.Time) bool

type wantedKey struct{}

// WithWantedFunc returns a context whose requests are withdrawable, unless isWanted is nil. If it returns false, the
// request fails with [ErrWithdrawn], or returns the result of an earlier attempt that was applied.
//
// The request timeout ends a withdrawable request only between attempts, and only while it cannot have been applied. Such a
// write thus fails with outcome_unknown only if ctx is done, or if the outcome can no longer be learned.
func WithWantedFunc(ctx context.Context, isWanted WantedFunc) context.Context {
	return context.WithValue(ctx, wantedKey{}, isWanted)
}

// WantedFuncFromContext returns the function added by [WithWantedFunc], or nil.
func WantedFuncFromContext(ctx context.Context) WantedFunc {
	isWanted, _ := ctx.Value(wantedKey{}).(WantedFunc)
	return isWanted
}

// attemptIfWanted is like [request.attempt], but consults isWanted unless that is nil.
func (r *request) attemptIfWanted(ctx context.Context, rt *route, isWanted WantedFunc) (retry bool, err error) {
	if isWanted == nil {
		return r.attempt(ctx, rt)
	}

	r.noteStall()
	if !isWanted(*r.client.lastOutage.Load()) {
		return false, ErrWithdrawn
	}

	retry, err = r.attempt(ctx, rt)
	r.noteStall() // The caller's next request has waited too.
	if !retry && err == nil {
		r.client.lastServed.Store(new(time.Now()))
	}
	return retry, err
}

// awaitRouteThroughOutage is like [Client.awaitRoute] for a request without a timeout. A rejected login is no outage, so it
// gives up if it finds one after any request timeout.
func (c *Client) awaitRouteThroughOutage(ctx context.Context, delay time.Duration) (*route, error) {
	for ; ; delay = 0 {
		limited, cancel := context.WithTimeout(ctx, delay+c.RequestTimeout())
		rt, err := c.awaitRoute(limited, delay)
		cancel()

		if !errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil || c.Route().IsLoginRejected {
			return rt, err
		}
	}
}

// noteStall records an outage if no request has been served while r waited. One slow request is no outage.
func (r *request) noteStall() {
	if time.Since(r.start) >= StallTime && time.Since(*r.client.lastServed.Load()) >= StallTime {
		r.client.lastOutage.Store(new(time.Now()))
	}
}

// withdraw finds out whether an earlier attempt of a write was applied, without applying it now. It returns
// [ErrWithdrawn] if not, and otherwise as [request.run] does.
//
// It sends a transaction without effect under the write's ID. The map accepts only one transaction for each ID, so a
// success fences any attempt that is still in the network. If the ID is taken, the write has committed, and a retry only
// fetches its cached response.
func (r *request) withdraw(ctx context.Context) error {
	const anyKey = "-"
	ctx = WithWantedFunc(ctx, func(time.Time) bool { return true })

	write := r.txn
	r.txn = &kv.Txn{
		Map:  write.Map,
		ID:   write.ID,
		If:   []kv.Cond{kv.Exists(anyKey), kv.Absent(anyKey)},
		Then: []kv.Op{{Kind: kv.OpDelete, Key: anyKey}}, // Only a write's ID is recorded.
	}
	err := r.run(ctx)
	r.txn = write

	switch {
	case err == nil:
		return ErrWithdrawn
	case problem.CodeOf(err) == problem.IDReused:
		return r.run(ctx)
	}
	return r.abortError(err)
}
