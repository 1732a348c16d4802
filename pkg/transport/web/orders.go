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
	"understudy.example/pkg/transport/wire"
)

// orderPatience bounds the work on an order whose sender gives no deadline.
const orderPatience = 30 * time.Second

const (
	// ForwardTimeout bounds the wait for the answer to a forwarded request. It is longer than an
	// order may take.
	ForwardTimeout = 12 * time.Second
	// clockTimeout bounds the question for the clock of the process that gets an order.
	clockTimeout = time.Second
)

// Clock keeps a process from carrying out an order after its sender has given up. It counts the time
// since this start of the process, and does not follow the wall clock. Its methods may be called
// concurrently.
//
// A request may be read late: the process was stopped, or the network held the request back. So the
// sender first asks the receiver for its clock, and then sends the order with a deadline on that
// clock ([SetDeadline]). The receiver refuses an order that it reads after the deadline
// ([Clock.Guard]). No two clocks are compared, so none has to be right.
//
// An order without a deadline, as curl sends it, is refused if the sender has closed the connection.
// That covers a process that was stopped, but not a network that held back the request: the end of
// the connection is then held back as well.
type Clock struct {
	run   string
	began time.Time
	log   zerolog.Logger
}

// NewClock returns a clock that starts now. Orders that it refuses are logged.
func NewClock(log zerolog.Logger) *Clock {
	return &Clock{run: rand.Text(), began: time.Now(), log: log}
}

// ServeHTTP answers with the time on this clock, a [wire.Clock].
func (c *Clock) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	text, _ := json.Marshal(wire.Clock{Run: c.run, MS: c.ms()}) // it never fails
	WriteJSON(w, http.StatusOK, text)
}

func (c *Clock) ms() int64 { return time.Since(c.began).Milliseconds() }

// Guard refuses orders whose sender has given up, and gives next the others. It reads the
// whole body first, because that may take long. The context that next gets ends at the
// deadline.
func (c *Clock) Guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := ReadBody(w, r, wire.MaxOrder, nil)
		if err != nil {
			WriteError(w, err)
			return
		}
		r.Body = WholeBody(body)
		left, err := c.left(r.Header.Get(wire.HeaderDeadline))
		if err == nil && (r.Context().Err() != nil || hasEnded(r.Context())) {
			err = problem.Errorf(problem.TooLate, "the sender has closed the connection: the order is not carried out")
		}
		if err != nil {
			c.log.Warn().Err(err).Str("method", r.Method).Str("path", r.URL.Path).Str("by", r.RemoteAddr).Msg("order refused")
			WriteError(w, err)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), left)
		defer cancel()
		next.ServeHTTP(w, r.WithContext(ctx))
	})
}

// left returns the time until a deadline of the form RUN.MS, "" for none. It is an error
// if there is none left.
func (c *Clock) left(by string) (time.Duration, error) {
	if by == "" {
		return orderPatience, nil
	}
	run, text, _ := strings.Cut(by, ".")
	ms, err := strconv.ParseInt(text, 10, 64)
	left := time.Duration(ms-c.ms()) * time.Millisecond
	switch {
	case err != nil:
		return 0, problem.Errorf(problem.BadRequest, "%s %q is not of the form RUN.MS, as GET %s gives them", wire.HeaderDeadline, by, wire.PathClock)
	case run != c.run:
		return 0, problem.Errorf(problem.TooLate, "this process has started since the order was prepared: the order is not carried out, send it again")
	case left <= 0:
		return 0, problem.Errorf(problem.TooLate, "the order was read %s after its deadline: it is not carried out, send it again", -left)
	}
	return left, nil
}

// SetDeadline asks the receiver of an order for its clock, and gives the order a deadline on that
// clock: a little before the context of req ends, so that a refusal still reaches the
// sender. ctx bounds the question. After an error nothing of the order has been sent.
func SetDeadline(ctx context.Context, client *http.Client, req *http.Request) error {
	ends, ok := req.Context().Deadline()
	if !ok {
		return errors.New("an order needs a context with a deadline")
	}
	var now wire.Clock
	if err := Call(ctx, client, http.MethodGet, req.URL.Host, wire.PathClock, nil, &now); err != nil {
		return err
	}
	// The clock was read before its answer came, so the deadline is early, never late.
	left := time.Until(ends) * 9 / 10
	req.Header.Set(wire.HeaderDeadline, now.Run+"."+strconv.FormatInt(now.MS+left.Milliseconds(), 10))
	return nil
}

// hasEnded returns true if the sender of a request has closed its connection. net/http cancels
// the context then too, but only after another goroutine has run. For connections other than
// sockets the result is false.
func hasEnded(ctx context.Context) bool {
	conn, ok := ConnOf(ctx).(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := conn.SyscallConn()
	if err != nil {
		return true
	}
	ended := false
	// Not raw.Read: it would wait for the pending read of net/http.
	err = raw.Control(func(fd uintptr) { ended = isEnded(fd) })
	return ended || err != nil
}

// Forward sends a request on to the process at an address, which decides about it, and that
// process's answer to w. An order that came by [Clock.Guard] gets a deadline there too.
//
// After an error nothing was answered, and the request can be sent to another process. An order that
// the process may have received is answered with outcome_unknown instead.
func Forward(client *http.Client, w http.ResponseWriter, r *http.Request, address string) error {
	reads := r.Method == http.MethodGet || r.Method == http.MethodHead
	r = r.Clone(r.Context())
	r.URL.Scheme, r.URL.Host = "http", address
	if body, ok := r.Body.(whole); ok { // it is sent again if a kept connection turns out to be broken
		r.Body, r.GetBody = body.again(), func() (io.ReadCloser, error) { return body.again(), nil }
	}
	if !reads {
		_, order := r.Context().Deadline()
		ctx, cancel := context.WithTimeout(r.Context(), ForwardTimeout)
		defer cancel()
		r = r.WithContext(ctx)
		if order {
			ask, cancel := context.WithTimeout(ctx, clockTimeout)
			defer cancel()
			if err := SetDeadline(ask, client, r); err != nil {
				return err
			}
		}
	}
	var failed error
	proxy := httputil.ReverseProxy{
		Transport: client.Transport, ErrorLog: stdlog.New(io.Discard, "", 0), // of clients that are gone
		Rewrite: func(p *httputil.ProxyRequest) {
			for _, name := range []string{"Origin", "Authorization", "Cookie"} { // checked here already
				p.Out.Header.Del(name)
			}
		},
		ErrorHandler: func(_ http.ResponseWriter, _ *http.Request, err error) { failed = err },
	}
	proxy.ServeHTTP(bounded{w}, r)
	if dial, ok := errors.AsType[*net.OpError](failed); failed == nil || reads || ok && dial.Op == "dial" {
		return failed
	}
	WriteError(w, problem.Errorf(problem.OutcomeUnknown, "the connection to the monitor at %s broke before it answered: %v", address, failed))
	return nil
}

// bounded bounds each write to a client that may read nothing any more.
type bounded struct{ http.ResponseWriter }

// Write implements [io.Writer].
func (b bounded) Write(data []byte) (int, error) {
	return Answer(b.ResponseWriter, -1).Write(data)
}

// Unwrap is for [http.ResponseController].
func (b bounded) Unwrap() http.ResponseWriter { return b.ResponseWriter }
