package understudy

import (
	"context"
	"errors"

	"understudy.example/pkg/problem"
)

// What [errors.Is] finds in the errors of a [Client].
var (
	// ErrNotFound: there is no such key, or no such map.
	ErrNotFound = errors.New("there is no such key or map")
	// ErrPrecondition: the condition of the write does not hold.
	ErrPrecondition = errors.New("the condition does not hold")
	// ErrOutcomeUnknown: the write may or may not have been applied; RetryKey returns the key
	// to ask again.
	ErrOutcomeUnknown = errors.New("whether the write was applied is not known")
	// ErrNoMonitor: no monitor answered, so the primary is not known.
	ErrNoMonitor = errors.New("no monitor answered")
	// ErrClosed: the client was closed.
	ErrClosed = errors.New("the client is closed")
)

// sentinels are the codes that have an error of their own.
var sentinels = map[problem.Code]error{
	problem.NotFound:           ErrNotFound,
	problem.PreconditionFailed: ErrPrecondition,
	problem.OutcomeUnknown:     ErrOutcomeUnknown,
}

// RetryKey returns the key by which a write whose outcome is unknown is asked for again, with
// [IdempotencyKey]; "" for any other error.
func RetryKey(err error) string {
	if e, ok := errors.AsType[*problem.Error](err); ok {
		return e.Key
	}
	return ""
}

// failure is an error with a code, and what else is true of it.
type failure struct {
	problem *problem.Error
	also    []error
}

// Error implements error.
func (f *failure) Error() string { return f.problem.Error() }

// Unwrap lets errors.Is and errors.As find all of it.
func (f *failure) Unwrap() []error { return append([]error{f.problem}, f.also...) }

func failed(e *problem.Error) *failure {
	f := &failure{problem: e}
	if s := sentinels[e.Code]; s != nil {
		f.also = append(f.also, s)
	}
	return f
}

// because returns the error of a request with what else is known: that no monitor
// answered, and who ended the request, if it was the caller.
func (c *Client) because(ctx context.Context, err error) error {
	e, ok := errors.AsType[*problem.Error](err)
	switch {
	case ok:
	case c.ctx.Err() != nil:
		return ErrClosed
	default:
		return err
	}
	said := *e
	trouble := c.views.trouble()
	lost := trouble != nil && said.Code == problem.NoPrimary && c.ctx.Err() == nil
	if refused, ok := errors.AsType[*problem.Error](c.views.refusal(c.id)); ok && said.Code == problem.NoPrimary {
		lost, said = false, *refused
	}
	if lost {
		said.Detail += "; no monitor answered at " + trouble.Error()
	}
	f := failed(&said)
	if lost {
		f.also = append(f.also, ErrNoMonitor)
	}
	switch {
	case c.ctx.Err() != nil:
		f.also = append(f.also, ErrClosed)
	case ctx.Err() != nil:
		f.also = append(f.also, ctx.Err())
	}
	return f
}
