package admin

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"understudy.example/pkg/transport/httpx"
)

// Stream is a response body of any size. It outlives the context and the timeout of its request. Instead, each Read
// fails if no data arrives within the client's timeout, so neither a slow link nor a slow caller aborts it.
type Stream struct {
	address string
	body    *bufio.Reader
	timeout time.Duration

	ctx   context.Context // of the HTTP request
	abort context.CancelCauseFunc
}

// openStream sends httpReq, and waits for the start of its JSON response. Only that wait is bounded by the request's
// context. lost converts the error of a failed connection.
func (c *Client) openStream(req Request, httpReq *http.Request, lost func(error) error) (*Response, error) {
	// Unless the stream is detached below, it is closed when the attempt ends.
	attemptCtx := httpReq.Context()
	ctx, abort := context.WithCancelCause(context.WithoutCancel(attemptCtx))
	detach := context.AfterFunc(attemptCtx, func() { abort(nil) })

	res, err := c.http.Do(httpReq.WithContext(ctx))
	if err != nil {
		return nil, lost(err)
	}
	context.AfterFunc(ctx, func() { _ = res.Body.Close() })

	if res.StatusCode >= 300 {
		body, err := io.ReadAll(io.LimitReader(res.Body, int64(c.maxResponseBytes)))
		if err != nil {
			return nil, lost(err)
		}
		return nil, statusError(req, res, body)
	}

	body := bufio.NewReader(res.Body)
	if _, err := body.Peek(1); err != nil && !errors.Is(err, io.EOF) {
		return nil, lost(err)
	}
	if start, _ := body.Peek(body.Buffered()); !jsonStart.Match(start) {
		return nil, &retryableError{error: httpx.ErrForeignResponse}
	}

	if !detach() {
		return nil, lost(attemptCtx.Err())
	}
	stream := &Stream{address: httpReq.URL.Host, body: body, timeout: c.timeout, ctx: ctx, abort: abort}
	return &Response{Header: res.Header, Stream: stream}, nil
}

// Read implements [io.Reader]. Any error other than [io.EOF] is a [*StreamError].
func (s *Stream) Read(b []byte) (int, error) {
	idle := time.AfterFunc(s.timeout, func() { s.abort(fmt.Errorf("no data for %s", s.timeout)) })
	defer idle.Stop()

	n, err := s.body.Read(b)
	if err != nil && !errors.Is(err, io.EOF) {
		return n, &StreamError{address: s.address, cause: rootCause(s.ctx, err)}
	}
	return n, err
}

// Close releases the connection. It is idempotent, and may be called concurrently with Read to abort it.
func (s *Stream) Close() { s.abort(nil) }

// StreamError reports that a [Stream] broke off or stalled.
type StreamError struct {
	address string
	cause   error
}

// Error implements error.
func (e *StreamError) Error() string { return fmt.Sprintf("read from %s: %v", e.address, e.cause) }

// After returns a client that shares c's connections, but tries the sender of s last.
func (c *Client) After(s *Stream) *Client {
	next := slices.Index(c.monitors, s.address) + 1

	rotated := *c
	rotated.monitors = slices.Concat(c.monitors[next:], c.monitors[:next])
	return &rotated
}
