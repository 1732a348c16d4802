package understudy

import (
	"context"
	"errors"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Sentinel errors wrapped by [Client] methods. Test for them with [errors.Is]; an error may match more than one.
var (
	// ErrNotFound is returned when a key does not exist.
	ErrNotFound = errors.New("key not found")
	// ErrNoSuchMap is returned when a map does not exist, or the client's map has been deleted.
	ErrNoSuchMap = errors.New("map not found")
	// ErrPrecondition is returned when the condition of a Put or Delete is not met. Nothing was modified.
	ErrPrecondition = errors.New("precondition failed")
	// ErrOutcomeUnknown is returned when a write may or may not have been applied. See [RetryKey].
	ErrOutcomeUnknown = errors.New("write outcome unknown")
	// ErrNoMonitor is returned when a request reached no primary and no monitor responded either.
	ErrNoMonitor = errors.New("no monitor responded")
	// ErrClosed is returned when the client is closed before or during a call.
	ErrClosed = errors.New("client is closed")
)

// sentinels maps error codes to their sentinel errors.
var sentinels = map[problem.Code]error{
	problem.NotFound:           ErrNotFound,
	problem.KeyNotFound:        ErrNotFound,
	problem.NoSuchMap:          ErrNoSuchMap,
	problem.PreconditionFailed: ErrPrecondition,
	problem.OutcomeUnknown:     ErrOutcomeUnknown,
}

// RetryKey returns the idempotency key of a write that failed with [ErrOutcomeUnknown], or "" for any other error.
//
// Pass the key to [IdempotencyKey] and retry the same call. The retry returns the original result if the write was
// applied, and applies the write otherwise. Retry promptly, because writes are deduplicated for only about ten minutes.
func RetryKey(err error) string {
	if e, ok := errors.AsType[*problem.Error](err); ok {
		return e.Key
	}
	return ""
}

// requestError is the error returned for a failed request. It carries the message and code of a [problem.Error], and
// also matches any applicable sentinel errors and the context's error.
type requestError struct {
	problem *problem.Error
	causes  []error
}

// Error implements error.
func (r *requestError) Error() string { return r.problem.Error() }

// Unwrap returns the problem and its causes, for [errors.Is] and [errors.As].
func (r *requestError) Unwrap() []error { return append([]error{r.problem}, r.causes...) }

// newRequestError wraps p so that it matches the sentinel error for its code.
func newRequestError(p *problem.Error) *requestError {
	err := &requestError{problem: p}
	if sentinel := sentinels[p.Code]; sentinel != nil {
		err.causes = append(err.causes, sentinel)
	}
	return err
}

// ConnectionError returns why the client currently cannot reach the map's primary, for display while requests wait. It
// returns nil if the client is connected, is still connecting, or is waiting for a new primary to start serving. It does
// not block.
func (c *Client) ConnectionError() error {
	if m := c.resolved(); m != nil {
		return c.cluster.ConnectionError(m.id)
	}
	return c.cluster.ConnectionError(protocol.DefaultMap) // The login file's map has not been looked up yet.
}

// annotate converts a request's error into the error returned to the application. It adds the causes that are known:
// those of [clusterclient.Cluster.Explain], and that no monitor is responding, the client was closed, or ctx is done.
func (c *Client) annotate(ctx context.Context, err error) error {
	m := c.resolved()
	if _, isLookup := errors.AsType[lookupError](err); isLookup || m == nil {
		return c.annotateFor(ctx, protocol.NoMapID, err)
	}
	return c.annotateFor(ctx, m.id, err)
}

// annotateFor is like annotate, for a request to the given map, or for a lookup if id is [protocol.NoMapID].
func (c *Client) annotateFor(ctx context.Context, id protocol.MapID, err error) error {
	original, ok := errors.AsType[*problem.Error](err)
	if !ok {
		if c.ctx.Err() != nil {
			return ErrClosed
		}
		return err
	}

	annotated := newRequestError(c.cluster.Explain(ctx, id, original))
	if annotated.problem.Code == problem.NoPrimary && c.ctx.Err() == nil {
		if monitorErr := c.cluster.MonitorError(); monitorErr != nil {
			annotated.causes = append(annotated.causes, ErrNoMonitor, monitorErr)
		}
	}

	switch {
	case c.ctx.Err() != nil:
		annotated.causes = append(annotated.causes, ErrClosed)
	case ctx.Err() != nil:
		annotated.causes = append(annotated.causes, ctx.Err())
	}
	return annotated
}
