package web

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/url"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// How a monitor is followed.
const (
	keepAlive = 300 * time.Millisecond // how often it sends something, even without an event
	silence   = time.Second            // how long it may send nothing, also at first
	// minPause and maxPause bound the wait after all monitors have failed.
	minPause = 20 * time.Millisecond
	maxPause = 500 * time.Millisecond
)

// ErrSilent is why a process is left that sends nothing more.
var ErrSilent = errors.New("the monitor stopped responding")

var errEnded = errors.New("it ended the stream of events")

// EventStream reads the events of a cluster from one monitor at a time. If that one fails, it continues at the
// next one, behind the last event.
type EventStream struct {
	HTTP     *http.Client
	Monitors []string // host:port
	// Take gets each block, also those without an event. After an error, the next monitor is asked.
	Take func(monitor string, e Event) error
	// Lost gets why a monitor is not followed any more, or could not be. If it returns an error, Run ends with it.
	Lost func(monitor string, why error) error

	last string // id of the last event
}

// Run reads events until ctx ends.
func (e *EventStream) Run(ctx context.Context) error {
	failures := 0 // in a row
	for i := 0; ; i++ {
		monitor := e.Monitors[i%len(e.Monitors)]
		told, err := e.listen(ctx, monitor)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err := e.Lost(monitor, err); err != nil {
			return err
		}
		if failures++; told {
			failures = 1
		}
		if err := wake.Sleep(ctx, e.pause(failures)); err != nil {
			return err
		}
	}
}

// pause returns how long to wait after so many failures in a row: not at all as long as there is a monitor
// that was not asked since.
func (e *EventStream) pause(failures int) time.Duration {
	rounds := failures / len(e.Monitors)
	switch {
	case rounds == 0:
		return 0
	case rounds > 5:
		return maxPause
	}
	return min(minPause<<(rounds-1), maxPause)
}

// listen takes one monitor's events until they end. It returns why they did, and whether there were any.
func (f *EventStream) listen(ctx context.Context, monitor string) (told bool, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	alarm := time.AfterFunc(silence, func() { cancel(ErrSilent) })
	defer alarm.Stop()
	res, err := f.open(ctx, monitor)
	if err != nil {
		return false, reason(ctx, err)
	}
	defer res.Body.Close()
	for in := NewEventReader(res.Body, wire.MaxEvent); ; {
		e, err := in.Next()
		if err != nil {
			return told, reason(ctx, err)
		}
		alarm.Reset(silence)
		if err := f.Take(monitor, e); err != nil {
			return told, err
		}
		told = told || e.Name != ""
		if e.HasID {
			f.last = e.ID
		}
	}
}

// open asks a monitor for its events. The error is a [problem.Error] if the monitor refuses.
func (e *EventStream) open(ctx context.Context, monitor string) (*http.Response, error) {
	req, err := NewRequest(ctx, http.MethodGet, monitor, wire.PathEvents+"?"+url.Values{wire.QueryKeepAlive: {keepAlive.String()}}.Encode(), nil)
	if err != nil {
		return nil, err
	}
	if e.last != "" {
		req.Header.Set(HeaderLastEventID, e.last)
	}
	res, err := e.HTTP.Do(req)
	if err != nil || res.StatusCode == http.StatusOK {
		return res, err
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(io.LimitReader(res.Body, MaxError)) // the status tells enough
	return nil, ParseError(res.StatusCode, res.Header, body)
}

// reason returns why a stream ended, in as few words as are needed.
func reason(ctx context.Context, err error) error {
	if why := context.Cause(ctx); why != nil {
		return why
	}
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return errEnded
	}
	if of, ok := errors.AsType[*url.Error](err); ok {
		return of.Err // without the address, which the caller has
	}
	return err
}
