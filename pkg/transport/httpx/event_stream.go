package httpx

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// Timing parameters for [EventStream].
const (
	// keepAliveInterval is the keepalive interval requested from the monitor.
	keepAliveInterval = 300 * time.Millisecond
	// streamIdleTimeout is how long a monitor may send nothing before the stream switches to the next one. It is also
	// the connection timeout.
	streamIdleTimeout = time.Second
	// StaleTimeout is how long the stream stays with a monitor that marks its keep-alives as stale. It outlasts an
	// election, during which all monitors do. It also applies to a single address, which may be a load balancer.
	StaleTimeout = 10 * time.Second
	// minRetryDelay and maxRetryDelay bound the backoff once all monitors have failed.
	minRetryDelay = 20 * time.Millisecond
	maxRetryDelay = 500 * time.Millisecond
)

// ErrIdleTimeout indicates that a monitor exceeded the idle timeout.
var ErrIdleTimeout = errors.New("the monitor stopped responding")

// ErrMonitorStale indicates that a monitor responds, but may be missing changes.
var ErrMonitorStale = errors.New("monitor is out of date")

var errStreamEnded = errors.New("monitor closed the event stream")

// EventStream reads cluster events from one monitor at a time. If that monitor fails, the stream resumes at the next
// one, after the last event received. All exported fields are required. The callbacks run on Run's goroutine.
type EventStream struct {
	HTTP *http.Client
	// Monitors lists host:port addresses. Run reads from the first, and moves it to the end when it fails. OnDisconnect may
	// then replace the list with another that is not empty.
	Monitors []string
	// OnEvent is called for every block, even one without an event. If it returns an error, the stream switches to the
	// next monitor.
	OnEvent func(monitor string, e Event) error
	// OnDisconnect is called when a monitor's stream ends or cannot be opened. If it returns an error, Run returns that
	// error.
	OnDisconnect func(monitor string, cause error) error

	lastID string // ID of the last event
}

// Run reads events until ctx is done or OnDisconnect returns an error. It always returns a non-nil error.
func (s *EventStream) Run(ctx context.Context) error {
	failures := 0 // consecutive
	for {
		monitor := s.Monitors[0]
		gotEvent, err := s.readFrom(ctx, monitor)
		if ctx.Err() != nil {
			return ctx.Err()
		}

		s.Monitors = slices.Concat(s.Monitors[1:], s.Monitors[:1])
		if err := s.OnDisconnect(monitor, err); err != nil {
			return err
		}
		if gotEvent {
			failures = 0
		}
		failures++
		if err := wake.Sleep(ctx, s.retryDelay(failures)); err != nil {
			return err
		}
	}
}

// retryDelay returns the backoff after the given number of consecutive failures. It is zero until every monitor has
// failed once, and then doubles with each round.
func (s *EventStream) retryDelay(failures int) time.Duration {
	rounds := failures / len(s.Monitors)
	switch {
	case rounds == 0:
		return 0
	case rounds > 5:
		return maxRetryDelay
	}
	return min(minRetryDelay<<(rounds-1), maxRetryDelay)
}

// readFrom reads one monitor's events until an error occurs. gotEvent reports whether it received a named event.
func (s *EventStream) readFrom(ctx context.Context, monitor string) (gotEvent bool, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(streamIdleTimeout, func() { cancel(ErrIdleTimeout) })
	defer watchdog.Stop()
	res, err := s.open(ctx, monitor)
	if err != nil {
		return false, endCause(ctx, err)
	}
	defer res.Body.Close()

	in := NewEventReader(res.Body, wire.MaxEvent)
	lastCurrent := time.Now() // time of the last keep-alive that was not marked as stale
	for {
		e, err := in.Next()
		if err != nil {
			return gotEvent, endCause(ctx, err)
		}
		watchdog.Reset(streamIdleTimeout)
		if err := s.OnEvent(monitor, e); err != nil {
			return gotEvent, err
		}
		gotEvent = gotEvent || e.Name != ""
		if e.HasID {
			s.lastID = e.ID
		}

		switch {
		case e.Name != "": // Only keep-alives carry the mark.
		case !e.IsStale:
			lastCurrent = time.Now()
		case time.Since(lastCurrent) >= StaleTimeout:
			return gotEvent, ErrMonitorStale
		}
	}
}

// open requests a monitor's event stream. If the monitor rejects the request, the error is a [*problem.Error].
func (s *EventStream) open(ctx context.Context, monitor string) (*http.Response, error) {
	query := url.Values{wire.QueryKeepAlive: {keepAliveInterval.String()}}
	req, err := NewRequest(ctx, http.MethodGet, monitor, wire.PathEvents+"?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	if s.lastID != "" {
		req.Header.Set(HeaderLastEventID, s.lastID)
	}
	res, err := s.HTTP.Do(req)
	if err != nil {
		return nil, err
	}
	if res.StatusCode == http.StatusOK && strings.HasPrefix(res.Header.Get("Content-Type"), EventsType) {
		return res, nil
	}

	defer res.Body.Close()
	body, _ := io.ReadAll(io.LimitReader(res.Body, MaxError)) // If the body cannot be read, the status suffices.
	return nil, ParseError(res.StatusCode, res.Header, body)
}

// endCause returns the most specific cause for a stream that ended with err.
func endCause(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return errStreamEnded
	}
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		return urlErr.Err // The wrapper adds only the address, which the caller knows.
	}
	return err
}
