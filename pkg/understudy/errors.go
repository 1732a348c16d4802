package understudy

import (
	"context"
	"errors"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// The errors of a [Client] wrap these, so test for them with [errors.Is]. One error can match several of them.
var (
	// ErrNotFound means that the key does not exist.
	ErrNotFound = errors.New("key not found")
	// ErrNoSuchMap means that the map does not exist, or that the map of this client was dropped.
	ErrNoSuchMap = errors.New("map not found")
	// ErrPrecondition means that the condition of a Put or Delete did not hold, so nothing was changed.
	ErrPrecondition = errors.New("precondition failed")
	// ErrOutcomeUnknown means that the write may or may not have been applied. See [RetryKey].
	ErrOutcomeUnknown = errors.New("write outcome unknown")
	// ErrNoMonitor means that the request found no primary, and that no monitor answered either.
	ErrNoMonitor = errors.New("no monitor responded")
	// ErrClosed means that the client was closed before or during the call.
	ErrClosed = errors.New("client is closed")
)

// sentinels maps error codes to the exported errors that they match.
var sentinels = map[problem.Code]error{
	problem.NotFound:           ErrNotFound,
	problem.NoSuchMap:          ErrNoSuchMap,
	problem.PreconditionFailed: ErrPrecondition,
	problem.OutcomeUnknown:     ErrOutcomeUnknown,
}

// RetryKey returns the id of the write that failed with [ErrOutcomeUnknown], and "" for any other error.
//
// Repeat the same call with [IdempotencyKey] and this key. If the write was applied, the call returns its
// result. Otherwise the call applies it now. Do so soon: a map remembers a write for only about ten minutes.
func RetryKey(err error) string {
	if e, ok := errors.AsType[*problem.Error](err); ok {
		return e.Key
	}
	return ""
}

// requestError is the error of a request. It has the text and the code of a [problem.Error], and also matches
// the exported errors and the context's error that apply.
type requestError struct {
	problem *problem.Error
	causes  []error
}

// Error implements error.
func (r *requestError) Error() string { return r.problem.Error() }

// Unwrap returns the problem and its causes, for [errors.Is] and [errors.As].
func (r *requestError) Unwrap() []error { return append([]error{r.problem}, r.causes...) }

// newRequestError wraps a problem, so that it matches the exported error of its code.
func newRequestError(p *problem.Error) *requestError {
	err := &requestError{problem: p}
	if sentinel := sentinels[p.Code]; sentinel != nil {
		err.causes = append(err.causes, sentinel)
	}
	return err
}

// annotate turns the error of a request into the one that the application gets.
//
// The rerouter reports no_primary whenever it reached no primary. The client may know the reason: the user has
// no access, no monitor answers, the client was closed, or ctx has ended.
func (c *Client) annotate(ctx context.Context, err error) error {
	if problem.CodeOf(err) == problem.NoSuchMap {
		c.routes.setDropped(c.id)
	}
	return c.annotateFor(ctx, c.id, err)
}

// annotateFor is annotate for a request that concerns the map id.
func (c *Client) annotateFor(ctx context.Context, id protocol.MapID, err error) error {
	original, ok := errors.AsType[*problem.Error](err)
	if !ok {
		if c.ctx.Err() != nil {
			return ErrClosed
		}
		return err
	}

	p := *original // The original belongs to the rerouter, so change only a copy.
	monitorErr := c.routes.monitorError()
	noMonitor := monitorErr != nil && p.Code == problem.NoPrimary && c.ctx.Err() == nil
	if denied, ok := errors.AsType[*problem.Error](c.routes.accessError(id)); ok && p.Code == problem.NoPrimary {
		p = *denied
		noMonitor = false
	}
	if noMonitor {
		p.Detail += "; no monitor responded at " + monitorErr.Error()
	}

	annotated := newRequestError(&p)
	if noMonitor {
		annotated.causes = append(annotated.causes, ErrNoMonitor)
	}
	switch {
	case c.ctx.Err() != nil:
		annotated.causes = append(annotated.causes, ErrClosed)
	case ctx.Err() != nil:
		annotated.causes = append(annotated.causes, ctx.Err())
	}
	return annotated
}
