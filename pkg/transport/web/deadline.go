package web

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// orderPatience bounds the work on an order whose sender gives no deadline.
const orderPatience = 30 * time.Second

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
