// Package admin is the HTTP client of the monitors. It reads the cluster's status, follows its events,
// and gives orders, such as a switchover. The client program reads and writes keys with package
// understudy instead.
//
// A [Client] tries the monitors in turn until its timeout ends. It repeats reads freely. It never
// repeats an order that may have been carried out, because orders have no id by which a monitor could
// recognize them.
package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/web"
)

const (
	firstBackoff = 20 * time.Millisecond
	maxBackoff   = 200 * time.Millisecond
	dialTimeout  = time.Second
	// firstTry bounds the first attempt at each of several monitors, if the request can be
	// repeated: a monitor that hangs must not use up the time.
	firstTry = time.Second
	// maxAnswer bounds an answer in bytes. The client prints whole maps, so this is large.
	maxAnswer = 1 << 30
	// noticeAfter is how long the client retries before it prints a notice.
	noticeAfter = 500 * time.Millisecond
)

// Client sends requests to a list of monitors. It repeats a request, at the next monitor, as long as
// that is safe. It is safe for concurrent use.
type Client struct {
	monitors []string
	timeout  time.Duration
	notice   func(string)
	http     *http.Client
	most     int // bytes of an answer: maxAnswer. Tests use less
}

// Options configures a [Client].
type Options struct {
	// Monitors has the host:port of at least one monitor.
	Monitors []string
	// Timeout bounds each request with all its attempts.
	Timeout time.Duration
	// Dial makes the connections.
	Dial secure.Dial
	// Authorization logs a user in, as [access.Authorization] returns it. It may be nil.
	Authorization func() string
	// Notice is called at most once for each request, with the reason of its delay. It is required.
	Notice func(string)
}

// New returns a client of the monitors. It connects with the first request.
func New(o Options) *Client {
	transport := access.UserTransport(&http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			return o.Dial(ctx, network, address)
		},
		MaxIdleConnsPerHost: 4,
		DisableCompression:  true,
	}, o.Authorization)
	return &Client{
		monitors: o.Monitors, timeout: o.Timeout, notice: o.Notice,
		http: &http.Client{Transport: transport}, most: maxAnswer,
	}
}

// HTTP returns the underlying HTTP client. It logs in, but has no timeout and tries no other monitor.
func (c *Client) HTTP() *http.Client { return c.http }

// Close closes the idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// Request is an HTTP request. Path is escaped and may have a query.
type Request struct {
	Method string
	Path   string
	Header map[string]string
	Body   []byte
	// Awaits is what a monitor waits for while it holds the request, such as "primary". It is empty if
	// the monitor answers at once.
	Awaits string
}

// changes returns true if the request must not be sent twice.
func (r Request) changes() bool { return r.Method != http.MethodGet }

// held returns true if a monitor may hold the request, so that silence is no fault of the monitor.
func (r Request) held() bool { return r.Awaits != "" }

// Answer is a successful answer.
type Answer struct {
	Header http.Header
	Body   []byte
}

// Unreachable is returned if no monitor answered.
type Unreachable struct {
	Monitors []string
	Cause    error
}

// Error implements error.
func (u *Unreachable) Error() string {
	text := fmt.Sprintf("no monitor answered at %s: %v", strings.Join(u.Monitors, ", "), u.Cause)
	if _, ok := errors.AsType[secure.Mismatch](u.Cause); ok {
		return text
	}
	return text + ": is one running? start one with go run ./deploy/local, or name another with -monitor"
}

// Unwrap returns the last attempt's error.
func (u *Unreachable) Unwrap() error { return u.Cause }

// Do sends the request until it gets a final answer or the timeout ends. It repeats a request
// after a refused connection, and after an error that asks for it. It repeats reads also after
// a broken connection. An order that may have arrived is never repeated: its error has the code
// outcome_unknown. A deadline of parent counts as the timeout, so that several requests can share one.
func (c *Client) Do(parent context.Context, req Request) (*Answer, error) {
	ctx, cancel := context.WithTimeoutCause(parent, c.timeout, errNoAnswer)
	defer cancel()
	backoff, noticed, began := firstBackoff, false, time.Now()
	var again *tryAgain // the last failure, except a mere timeout
	for attempt := 0; ; attempt++ {
		answer, err := c.once(ctx, attempt, req)
		why, ok := errors.AsType[*tryAgain](err)
		if !ok {
			return answer, err
		}
		if again == nil || ctx.Err() == nil {
			again = why
		}
		if spent := time.Since(began); !noticed && spent >= noticeAfter && spent < c.timeout && parent.Err() == nil {
			noticed = true
			c.notice(fmt.Sprintf("%v; retrying for up to %s", again.error, c.timeout))
		}
		select {
		case <-ctx.Done():
			if errors.Is(parent.Err(), context.Canceled) {
				return nil, fmt.Errorf("interrupted: %w", parent.Err())
			}
			return nil, c.givenUp(again, req)
		case <-time.After(backoff):
		}
		backoff = min(2*backoff, maxBackoff)
	}
}

// tryAgain is an error after which the request may be sent again.
type tryAgain struct {
	error
	arrived bool // the monitor may have carried out the request
}

func (t *tryAgain) Unwrap() error { return t.error }

func (c *Client) givenUp(last *tryAgain, req Request) error {
	if refusal, ok := errors.AsType[*problem.Error](last.error); ok {
		return problem.Errorf(refusal.Code, "%s (tried for %s)", refusal.Detail, c.timeout)
	}
	if last.arrived && req.held() {
		return problem.Errorf(problem.NoPrimary, "no answer within %s: there is probably no %s; see client -status",
			c.timeout, req.Awaits)
	}
	return &Unreachable{Monitors: c.monitors, Cause: last.error}
}

// patience returns how long an attempt may wait without receiving anything. It leaves time to
// ask the other monitors, unless the request must not be sent twice.
func (c *Client) patience(attempt int, req Request) time.Duration {
	share := c.timeout / time.Duration(len(c.monitors))
	switch {
	case req.changes():
		return c.timeout
	case attempt < len(c.monitors) && len(c.monitors) > 1:
		return min(firstTry, share)
	}
	return share
}

// once makes one attempt, at the next monitor in the list.
func (c *Client) once(ctx context.Context, attempt int, req Request) (*Answer, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	patience := c.patience(attempt, req)
	silence := web.ErrSilent
	if req.held() {
		silence = errNoAnswer
	}
	alarm := time.AfterFunc(patience, func() { cancel(silence) })
	defer alarm.Stop()
	monitor := c.monitors[attempt%len(c.monitors)]
	var connected atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }})
	hreq, err := http.NewRequestWithContext(ctx, req.Method, "http://"+monitor+req.Path, bytes.NewReader(req.Body))
	if err != nil {
		return nil, err
	}
	for k, v := range req.Header {
		hreq.Header.Set(k, v)
	}
	if req.changes() {
		err := c.prepare(ctx, attempt, hreq)
		if code := problem.CodeOf(err); code == problem.Unauthenticated || code == problem.Forbidden {
			return nil, err
		}
		if err != nil {
			return nil, broken(req, monitor, err, false)
		}
	}
	res, err := c.http.Do(hreq)
	if err != nil {
		return nil, broken(req, monitor, cause(ctx, err), connected.Load())
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(progress{res.Body, alarm, patience}, int64(c.most)+1))
	switch {
	case err != nil:
		return nil, broken(req, monitor, cause(ctx, err), true)
	case len(body) > c.most:
		return nil, fmt.Errorf("the answer of %s is larger than %d bytes: read so large a map in pages, with GET /v1/kv", monitor, c.most)
	case res.StatusCode >= 300:
		return nil, refused(req, res, body)
	}
	return &Answer{res.Header, body}, nil
}

// prepare sets the order's deadline on the monitor's clock. A monitor that hangs does not tell
// its clock, so the order is not sent there, and the next monitor gets it.
func (c *Client) prepare(ctx context.Context, attempt int, order *http.Request) error {
	ctx, cancel := context.WithTimeoutCause(ctx, c.patience(attempt, Request{Method: http.MethodGet}), web.ErrSilent)
	defer cancel()
	if err := web.SetDeadline(ctx, c.http, order); err != nil {
		return cause(ctx, err)
	}
	return nil
}

// progress reads an answer, and restarts the alarm whenever data arrives.
type progress struct {
	from     io.Reader
	alarm    *time.Timer
	patience time.Duration
}

func (p progress) Read(b []byte) (int, error) {
	n, err := p.from.Read(b)
	if n > 0 {
		p.alarm.Reset(p.patience)
	}
	return n, err
}

// errNoAnswer is the cause of a request that timed out.
var errNoAnswer = errors.New("no answer came in time")

// cause returns the shortest reason of a failed request.
func cause(ctx context.Context, err error) error {
	if why := context.Cause(ctx); why != nil {
		return why
	}
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Err
	}
	return err
}

// broken returns the error of a failed attempt. Without a connection nothing was sent.
func broken(req Request, monitor string, err error, connected bool) error {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		err = op.Err
	}
	if !connected || !req.changes() {
		return &tryAgain{err, connected}
	}
	return problem.Errorf(problem.OutcomeUnknown, "the connection to %s broke after the request was sent (%v): it may or may not have been carried out; check before you repeat it", monitor, err)
}

// refused returns the error of an unsuccessful answer.
func refused(req Request, res *http.Response, body []byte) error {
	err := web.ParseError(res.StatusCode, res.Header, body)
	transient := res.StatusCode == http.StatusBadGateway || res.StatusCode == http.StatusGatewayTimeout
	if retryable := err.Code.Meaning().Retryable && res.StatusCode == http.StatusServiceUnavailable; retryable || (transient && !req.changes()) {
		return &tryAgain{err, transient}
	}
	return err
}
