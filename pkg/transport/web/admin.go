package web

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

// defaultAdminTimeout bounds the work on an order whose sender gives no deadline.
const defaultAdminTimeout = 30 * time.Second

const (
	// ForwardTimeout bounds the wait for the answer to a forwarded request. It is longer than an
	// order may take.
	ForwardTimeout = 12 * time.Second
	// ClockTimeout is the clockTimeout of [Forward] for a nearby receiver.
	ClockTimeout = time.Second
)

// Clock keeps a process from carrying out an order after its sender has given up. An order is a request that changes
// the cluster, such as a switchover. Clock counts the time since the start of the process, and does not follow the
// wall clock. It is immutable, so its methods may be called concurrently.
//
// A request may be read late, because the process was stopped or the network held the request back. The operator has
// seen a timeout by then, and does not expect the order to take effect. A timeout in the request would not help,
// because it would start when the request is read. A deadline on the wall clock would need synchronized clocks.
//
// So the sender first asks the receiver for its clock, and then sends the order with a deadline on that clock
// ([SetDeadline]). The receiver refuses an order that it reads after the deadline ([Clock.Guard]). No two clocks are
// compared, so none has to be right.
//
// An order without a deadline, as curl sends it, is refused if the sender has closed the connection. That covers a
// process that was stopped. It does not cover a network that held back the request, because the end of the connection
// is then held back as well.
type Clock struct {
	runID string // random, so that a deadline from before a restart is recognized
	start time.Time
	log   zerolog.Logger
}

// NewClock returns a clock that starts now. It logs the orders that it refuses.
func NewClock(log zerolog.Logger) *Clock {
	return &Clock{runID: rand.Text(), start: time.Now(), log: log}
}

// ServeHTTP answers with the time on this clock, a [wire.Clock].
func (c *Clock) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	text, _ := json.Marshal(wire.Clock{Run: c.runID, MS: c.elapsedMS()}) // This type always encodes.
	WriteJSON(w, http.StatusOK, text)
}

func (c *Clock) elapsedMS() int64 { return time.Since(c.start).Milliseconds() }

// Guard returns a handler that refuses orders whose sender has given up, and passes the others to next. It reads the
// whole body before it checks the deadline, because reading may take long. The context that next gets ends at the
// deadline.
func (c *Clock) Guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := ReadBody(w, r, wire.MaxAdminRequest, nil)
		if err != nil {
			WriteError(w, err)
			return
		}
		r.Body = BufferedBody(body)
		left, err := c.timeLeft(r.Header.Get(wire.HeaderDeadline))
		if err == nil && (r.Context().Err() != nil || senderHasClosed(r.Context())) {
			err = problem.Errorf(problem.TooLate, "sender closed the connection: request not executed")
		}
		if err != nil {
			c.log.Warn().Func(logs.Sampled()).Err(err).Str("method", r.Method).Str("path", r.URL.Path).
				Str("by", r.RemoteAddr).Msg("admin request rejected")
			WriteError(w, err)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), left)
		defer cancel()
		next.ServeHTTP(w, r.WithContext(ctx))
	})
}

// timeLeft returns the time until a deadline of the form RUN.MS, or defaultAdminTimeout if deadline is empty. It
// returns an error if the deadline is malformed, has passed, or is from another run of the process.
func (c *Clock) timeLeft(deadline string) (time.Duration, error) {
	if deadline == "" {
		return defaultAdminTimeout, nil
	}
	run, text, _ := strings.Cut(deadline, ".")
	ms, err := strconv.ParseInt(text, 10, 64)
	left := time.Duration(ms-c.elapsedMS()) * time.Millisecond
	switch {
	case err != nil:
		return 0, problem.Errorf(problem.BadRequest,
			"%s %q is not of the form RUN.MS, as returned by GET %s", wire.HeaderDeadline, deadline, wire.PathClock)
	case run != c.runID:
		return 0, problem.Errorf(problem.TooLate,
			"process restarted after the request was prepared: request not executed, retry it")
	case left <= 0:
		return 0, problem.Errorf(problem.TooLate,
			"request received %s after its deadline: request not executed, retry it", -left)
	}
	return left, nil
}

// SetDeadline asks the receiver of the order req for its clock, and adds a deadline on that clock to req. The deadline
// is a little before the context of req ends, so that a refusal still reaches the sender. ctx bounds only the request
// for the clock. SetDeadline does not send the order.
func SetDeadline(ctx context.Context, client *http.Client, req *http.Request) error {
	deadline, ok := req.Context().Deadline()
	if !ok {
		return errors.New("admin request requires a context with a deadline")
	}
	var now wire.Clock
	if err := Call(ctx, client, http.MethodGet, req.URL.Host, wire.PathClock, nil, &now); err != nil {
		return err
	}
	// The receiver read its clock before its answer arrived here. So the deadline errs on the early side.
	left := time.Until(deadline) * 9 / 10
	req.Header.Set(wire.HeaderDeadline, now.Run+"."+strconv.FormatInt(now.MS+left.Milliseconds(), 10))
	return nil
}

// senderHasClosed reports whether the sender of a request has closed its connection. Package net/http cancels the
// request's context in that case too, but only after another goroutine has run. The result is false for connections
// other than sockets.
func senderHasClosed(ctx context.Context) bool {
	conn, ok := ConnOf(ctx).(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := conn.SyscallConn()
	if err != nil {
		return true
	}
	closed := false
	// raw.Read would wait for the read that net/http has pending.
	err = raw.Control(func(fd uintptr) { closed = peerHasClosed(fd) })
	return closed || err != nil
}

// Forward sends r to the process at address, and copies the answer to w. An order that has passed [Clock.Guard] gets a
// deadline on the clock of that process, which must report its clock within clockTimeout.
//
// If Forward returns an error, it has written nothing to w, and the caller may try another process. If the process may
// have received a request other than GET or HEAD, repeating it is not safe. Forward then answers with outcome_unknown,
// and returns nil.
func Forward(client *http.Client, w http.ResponseWriter, r *http.Request, address string, clockTimeout time.Duration) error {
	readOnly := r.Method == http.MethodGet || r.Method == http.MethodHead
	r = r.Clone(r.Context())
	r.URL.Scheme, r.URL.Host = "http", address
	if body, ok := r.Body.(bufferedBody); ok {
		// The transport needs GetBody to send the request again if an idle connection turns out to be broken.
		r.Body = body.clone()
		r.GetBody = func() (io.ReadCloser, error) { return body.clone(), nil }
	}
	if !readOnly {
		_, isAdmin := r.Context().Deadline() // Clock.Guard has set the deadline.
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
		ErrorLog:   stdlog.New(io.Discard, "", 0), // The proxy would log every client that disconnects.
		Rewrite: func(p *httputil.ProxyRequest) {
			// This process has checked the caller already. The client's transport names the user to the next one.
			for _, name := range []string{"Origin", "Authorization", "Cookie"} {
				p.Out.Header.Del(name)
			}
		},
		ModifyResponse: func(res *http.Response) error {
			// The proxy adds the fields of res to those of w. A browser ignores a policy that is given twice.
			SetSecurityHeaders(res.Header)
			for name := range res.Header {
				w.Header().Del(name)
			}
			return nil
		},
		ErrorHandler: func(_ http.ResponseWriter, _ *http.Request, err error) { proxyErr = err },
	}
	proxy.ServeHTTP(deadlineWriter{w}, r)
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

// copyBufferSize is the size of the buffer through which [Forward] copies an answer. A forwarded stream of events keeps
// it for as long as it lasts.
const copyBufferSize = 4 << 10

// copyBuffers is an [httputil.BufferPool] that only sets the size of the buffer.
type copyBuffers struct{}

func (copyBuffers) Get() []byte { return make([]byte, copyBufferSize) }
func (copyBuffers) Put([]byte)  {}

// deadlineWriter gives each write a deadline, because the client may have stopped reading.
type deadlineWriter struct{ http.ResponseWriter }

// Write implements [io.Writer].
func (d deadlineWriter) Write(data []byte) (int, error) {
	return ResponseBodyWriter(d.ResponseWriter, -1).Write(data)
}

// Unwrap lets an [http.ResponseController] reach the wrapped writer.
func (d deadlineWriter) Unwrap() http.ResponseWriter { return d.ResponseWriter }
