package trials

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"understudy.example/deploy/test/bench/internal/call"
)

// maxExamples limits the failures per worker that are recorded in full.
const maxExamples = 2

// retryBackoff is the backoff after a failure.
const retryBackoff = 5 * time.Millisecond

// worker holds the state common to writers and readers: a caller and the history of its responses. Except for the
// atomic fields, it is owned by one goroutine.
type worker struct {
	caller             call.Caller
	useIdempotencyKeys bool

	latest  atomic.Int64           // time of the latest success in Unix nanoseconds
	failure atomic.Pointer[string] // latest failure

	successes []time.Time
	replays   int
	codes     map[string]int
	examples  []string

	lost, duplicated, stale []string
}

func (w *worker) lastSuccess() time.Time { return time.Unix(0, w.latest.Load()) }

func (w *worker) lastFailure() string {
	if s := w.failure.Load(); s != nil {
		return *s
	}
	return "nothing"
}

func (w *worker) recordSuccess() {
	now := time.Now()
	w.successes = append(w.successes, now)
	w.latest.Store(now.UnixNano())
}

func (w *worker) recordFailure(req call.Request, resp call.Response) {
	code := resp.Code
	if code == "" {
		code = "http_" + strconv.Itoa(resp.Status)
	}
	w.codes[code]++
	text := fmt.Sprintf("%s %s %s: %s: %s", time.Now().Format("15:04:05.000"), req.Method, req.Key, code, resp.Detail)
	w.failure.Store(&text)
	if len(w.examples) < maxExamples {
		w.examples = append(w.examples, text)
	}
}

// outcome is the final response to a request.
type outcome struct {
	call.Response
	ambiguous bool // an earlier attempt may have been executed
}

// retry retries req until it succeeds or returns one of the final statuses, counting every other attempt as failed. If
// a response provides an idempotency key, the retry uses it. It returns an error only if ctx is done.
func (w *worker) retry(ctx context.Context, req call.Request, final ...int) (outcome, error) {
	ambiguous := false
	for {
		if err := ctx.Err(); err != nil {
			return outcome{}, err
		}
		resp := w.caller.Call(ctx, req)
		if resp.Success() || slices.Contains(final, resp.Status) {
			return outcome{resp, ambiguous}, nil
		}
		if err := ctx.Err(); err != nil {
			return outcome{}, err // the trial failed, not the request
		}
		w.recordFailure(req, resp)
		ambiguous = ambiguous || resp.MaybeApplied
		if resp.Key != "" && w.useIdempotencyKeys {
			req.ID = resp.Key
		}
		_ = sleep(ctx, retryBackoff)
	}
}

// id returns a new idempotency key, or "" if they are disabled.
func (w *worker) id() string {
	if !w.useIdempotencyKeys {
		return ""
	}
	return fmt.Sprintf("bench-%016x%016x", rand.Uint64(), rand.Uint64())
}

// replay replays an acknowledged write with the same idempotency key. The response must match the original.
func (w *worker) replay(ctx context.Context, req call.Request, etag string) error {
	out, err := w.retry(ctx, req, http.StatusPreconditionFailed)
	if err != nil {
		return err
	}
	w.replays++
	switch {
	case out.Status == http.StatusPreconditionFailed:
		w.recordFailure(req, out.Response)
		w.duplicated = append(w.duplicated, fmt.Sprintf("%s: the replay of %s was re-evaluated and rejected", req.Key, etag))
	case out.ETag != etag:
		w.duplicated = append(w.duplicated, fmt.Sprintf("%s: the replay of %s was applied as %s", req.Key, etag, out.ETag))
	default:
		w.recordSuccess()
	}
	return nil
}

func put(key string, value int) call.Request {
	return call.Request{Method: http.MethodPut, Key: key, Body: strconv.AppendInt(nil, int64(value), 10)}
}

func get(key string) call.Request { return call.Request{Method: http.MethodGet, Key: key} }

// oneIn returns true with probability 1/n.
func oneIn(n int) bool { return rand.IntN(n) == 0 }
