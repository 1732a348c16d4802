package ledger

import (
	"context"
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/history"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// requestTimeout exceeds the time for which a cluster buffers a request.
	requestTimeout = 15 * time.Second
	retryBackoff   = 5 * time.Millisecond
	maxResponse    = 16 << 20
)

// verdict classifies the result of an attempt.
type verdict uint8

const (
	done          verdict = iota // applied, or read
	rejected                     // definitely not applied; safe to retry
	indeterminate                // the outcome is unknown
	failed                       // precondition failed, or key not found
	unexpected                   // invalid response
)

// response is the result of one attempt.
type response struct {
	verdict verdict
	status  int // 0 if there was no response
	etag    string
	body    string
	detail  string
}

// request describes one HTTP request.
type request struct {
	method, path string
	header       map[string]string
	body         string
	ops          []history.Operation // its operations, as recorded in the history
}

// sendOnce makes a single attempt.
func (l *Ledger) sendOnce(req request) response {
	// Never cancel a request in flight, because its outcome matters.
	var connected atomic.Bool
	ctx := httptrace.WithClientTrace(context.Background(), &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { connected.Store(true) },
	})
	r, err := http.NewRequestWithContext(ctx, req.method, l.opts.Target+req.path, strings.NewReader(req.body))
	if err != nil {
		return response{verdict: unexpected, detail: err.Error()}
	}
	for k, v := range req.header {
		r.Header.Set(k, v)
	}
	res, err := l.http.Do(r)
	if err != nil {
		return l.transportFailure(connected.Load(), err)
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(res.Body, maxResponse))
	if err != nil {
		return l.transportFailure(true, err)
	}
	resp := response{
		status: res.StatusCode, etag: res.Header.Get("ETag"),
		body: string(body), detail: res.Status + ": " + string(body),
	}
	resp.verdict = classify(res, body)
	if resp.verdict == done && req.method != http.MethodGet {
		l.recordAck(res.Header.Get(wire.HeaderNode), res.Header.Get(wire.HeaderRevision))
	}
	return resp
}

func (l *Ledger) transportFailure(sent bool, err error) response {
	if sent {
		return response{verdict: indeterminate, detail: err.Error()}
	}
	return response{verdict: rejected, detail: err.Error()}
}

func classify(res *http.Response, body []byte) verdict {
	switch res.StatusCode {
	case http.StatusOK, http.StatusNoContent:
		return done
	case http.StatusPreconditionFailed, http.StatusNotFound:
		return failed
	}
	switch code := httpx.ParseError(res.StatusCode, res.Header, body).Code; {
	case code == problem.OutcomeUnknown:
		return indeterminate
	case code.Meaning().Retryable:
		return rejected
	}
	return unexpected
}

// retry resends req while it is rejected. When ctx is done, it returns the last rejection.
func (l *Ledger) retry(ctx context.Context, req request) response {
	for {
		calls := l.begin(req)
		resp := l.sendOnce(req)
		recordOutcome(calls, resp)
		if resp.verdict == unexpected {
			l.addViolation("%s %s: %s", req.method, req.path, resp.detail)
		}
		if resp.verdict == indeterminate && req.method == http.MethodGet {
			resp.verdict = rejected // reads are safe to retry
		}
		if resp.verdict == rejected || resp.verdict == indeterminate {
			l.countFailure(resp.verdict == indeterminate)
		}
		if resp.verdict != rejected {
			return resp
		}
		select {
		case <-ctx.Done():
			return resp
		case <-time.After(retryBackoff):
		}
	}
}
