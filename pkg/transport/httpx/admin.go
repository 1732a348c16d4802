package httpx

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	stdlog "log"
	"net"
	"net/http"
	"net/http/httputil"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/wire"
)

// defaultAdminTimeout is the timeout for an admin request that specifies no deadline.
const defaultAdminTimeout = 30 * time.Second

const (
	// ForwardTimeout is the timeout for a forwarded request. It exceeds the time that an admin request may take.
	ForwardTimeout = 12 * time.Second
	// ClockTimeout is the clockTimeout to pass to [Forward] for a nearby receiver.
	ClockTimeout = time.Second
)

// Clock prevents a process from executing an admin request, such as a switchover, after its sender has given up. It
// measures monotonic time since process start. It is immutable and safe for concurrent use.
//
// A request may be read late because the process was paused or the network delayed it. By then the operator has seen a
// timeout and does not expect the request to take effect. A relative timeout would not help, because it would start
// when the request is read, and a wall-clock deadline would require synchronized clocks.
//
// Instead, the sender first queries the receiver's clock, and then sends the request with a deadline on that clock
// ([SetDeadline]). The receiver rejects a request that it reads after the deadline ([Clock.Guard]). Clocks are never
// compared with each other, so none needs to be correct.
//
// A request without a deadline, such as one from curl, is rejected if the sender has closed the connection. This covers
// a paused process but not a network delay, which would delay the close as well.
type Clock struct {
	runID string // random, to detect deadlines from before a restart
	start time.Time
	log   zerolog.Logger
}

// NewClock returns a clock that starts now and logs the admin requests that it rejects.
func NewClock(log zerolog.Logger) *Clock {
	return &Clock{runID: rand.Text(), start: time.Now(), log: log}
}

// ServeHTTP responds with the clock's current reading, as a [wire.Clock].
func (c *Clock) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	text, _ := json.Marshal(wire.Clock{RunID: c.runID, MS: c.elapsedMS()}) // Cannot fail for this type.
	WriteJSON(w, http.StatusOK, text)
}

func (c *Clock) elapsedMS() int64 { return time.Since(c.start).Milliseconds() }

// Guard returns a handler that rejects admin requests whose sender has given up, and passes the rest to next with a
// context that expires at the deadline. It reads the whole body before checking the deadline, because reading may be
// slow.
func (c *Clock) Guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := ReadBody(w, r, wire.MaxAdminRequest, nil)
		if err != nil {
			WriteError(w, err)
			return
		}
		r.Body = BufferedBody(body)
		remaining, err := c.timeRemaining(r.Header.Get(wire.HeaderDeadline))
		if err == nil && (r.Context().Err() != nil || senderHasClosed(r.Context())) {
			err = problem.Errorf(problem.RequestExpired, "sender closed the connection: request not executed")
		}
		if err != nil {
			c.log.Warn().Func(logs.Sampled()).Err(err).Str("method", r.Method).Str("path", r.URL.Path).
				Str("by", r.RemoteAddr).Msg("admin request rejected")
			WriteError(w, err)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), remaining)
		defer cancel()
		next.ServeHTTP(w, r.WithContext(ctx))
	})
}

// timeRemaining returns the time until a deadline of the form RUN.MS, or defaultAdminTimeout if deadline is empty. It
// returns an error if the deadline is malformed, has expired or refers to another run of the process.
func (c *Clock) timeRemaining(deadline string) (time.Duration, error) {
	if deadline == "" {
		return defaultAdminTimeout, nil
	}
	run, text, _ := strings.Cut(deadline, ".")
	ms, err := strconv.ParseInt(text, 10, 64)
	remaining := time.Duration(ms-c.elapsedMS()) * time.Millisecond
	switch {
	case err != nil:
		return 0, problem.Errorf(problem.BadRequest,
			"%s %q is not of the form RUN.MS, as returned by GET %s", wire.HeaderDeadline, deadline, wire.PathClock)
	case run != c.runID:
		return 0, problem.Errorf(problem.RequestExpired,
			"process restarted after the request was prepared: request not executed, retry it")
	case remaining <= 0:
		return 0, problem.Errorf(problem.RequestExpired,
			"request received %s after its deadline: request not executed, retry it", -remaining)
	}
	return remaining, nil
}

// SetDeadline queries the clock of req's receiver and sets a deadline on that clock in req's header. The deadline is
// slightly earlier than that of req's context, so that a rejection still reaches the sender. ctx applies only to the
// clock query. SetDeadline does not send req.
func SetDeadline(ctx context.Context, client *http.Client, req *http.Request) error {
	deadline, ok := req.Context().Deadline()
	if !ok {
		return errors.New("admin request requires a context with a deadline")
	}
	var now wire.Clock
	if err := Call(ctx, client, http.MethodGet, req.URL.Host, wire.PathClock, nil, &now); err != nil {
		return err
	}
	// The receiver read its clock before the response arrived here, so the deadline errs on the early side.
	remaining := time.Until(deadline) * 9 / 10
	req.Header.Set(wire.HeaderDeadline, now.RunID+"."+strconv.FormatInt(now.MS+remaining.Milliseconds(), 10))
	return nil
}

// senderHasClosed reports whether the request's sender has closed its connection. net/http also cancels the request's
// context in that case, but only after another goroutine has been scheduled. It returns false if the connection is not
// a socket.
func senderHasClosed(ctx context.Context) bool {
	conn, ok := ConnFromContext(ctx).(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := conn.SyscallConn()
	if err != nil {
		return true
	}
	closed := false
	// raw.Read would block behind net/http's pending read.
	err = raw.Control(func(fd uintptr) { closed = peerHasClosed(fd) })
	return closed || err != nil
}

// Forward proxies r to the process at address and copies the response to w. An admin request that has passed
// [Clock.Guard] gets a deadline on that process's clock, which must be reported within clockTimeout.
//
// If Forward returns an error, it has written nothing to w, and the caller may try another process. Retrying is unsafe
// if the process may have received a request other than GET or HEAD, so in that case Forward responds with
// outcome_unknown and returns nil.
func Forward(client *http.Client, w http.ResponseWriter, r *http.Request, address string, clockTimeout time.Duration) error {
	readOnly := r.Method == http.MethodGet || r.Method == http.MethodHead
	r = r.Clone(r.Context())
	r.URL.Scheme, r.URL.Host = "http", address
	if body, ok := r.Body.(bufferedBody); ok {
		// The transport needs GetBody to retry the request if an idle connection turns out to be broken.
		r.Body = body.clone()
		r.GetBody = func() (io.ReadCloser, error) { return body.clone(), nil }
	}

	if !readOnly {
		_, isAdmin := r.Context().Deadline() // Set by Clock.Guard.
		ctx, cancel := context.WithTimeout(r.Context(), ForwardTimeout)
		defer cancel()
		r = r.WithContext(ctx)
		if isAdmin {
			clockCtx, cancel := context.WithTimeout(ctx, clockTimeout)
			defer cancel()
			if err := SetDeadline(clockCtx, client, r); err != nil {
				return err
			}
		}
	}

	var proxyErr error
	proxy := httputil.ReverseProxy{
		Transport:  client.Transport,
		BufferPool: copyBuffers{},
		ErrorLog:   stdlog.New(io.Discard, "", 0), // The proxy would log every client disconnect.
		Rewrite: func(p *httputil.ProxyRequest) {
			// The caller has already been authenticated here. The client's transport passes the user to the next
			// process.
			for _, name := range []string{"Origin", "Authorization", "Cookie"} {
				p.Out.Header.Del(name)
			}
		},
		ModifyResponse: func(res *http.Response) error {
			// The proxy appends res's headers to w's, and browsers ignore a policy header that appears twice.
			SetSecurityHeaders(res.Header)
			for name := range res.Header {
				w.Header().Del(name)
			}
			return nil
		},
		ErrorHandler: func(_ http.ResponseWriter, _ *http.Request, err error) { proxyErr = err },
	}

	proxy.ServeHTTP(WithWriteDeadlines(w), r)
	if proxyErr == nil || readOnly {
		return proxyErr
	}
	if opErr, ok := errors.AsType[*net.OpError](proxyErr); ok && opErr.Op == "dial" {
		return proxyErr // Nothing was sent.
	}

	WriteError(w, problem.Errorf(problem.OutcomeUnknown,
		"the connection to the monitor at %s was lost before it responded: %v", address, proxyErr))
	return nil
}

// copyBufferSize is the size of the buffer that [Forward] uses to copy a response. A forwarded event stream holds the
// buffer for its entire lifetime.
const copyBufferSize = 4 << 10

// copyBuffers is an [httputil.BufferPool] that only controls the buffer size.
type copyBuffers struct{}

func (copyBuffers) Get() []byte { return make([]byte, copyBufferSize) }
func (copyBuffers) Put([]byte)  {}

// WithWriteDeadlines returns a writer that sets a deadline on each write to w, in case the client has stopped reading.
func WithWriteDeadlines(w http.ResponseWriter) http.ResponseWriter { return deadlineWriter{w} }

type deadlineWriter struct{ http.ResponseWriter }

// Write implements [io.Writer].
func (d deadlineWriter) Write(data []byte) (int, error) {
	return ResponseBodyWriter(d.ResponseWriter, -1).Write(data)
}

// Unwrap lets an [http.ResponseController] reach the wrapped writer.
func (d deadlineWriter) Unwrap() http.ResponseWriter { return d.ResponseWriter }
