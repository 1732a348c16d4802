package httpx

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// HeaderLastEventID is the request header that carries the last event ID the client received.
	HeaderLastEventID = "Last-Event-Id"
	// EventsType is the media type of a server-sent event stream.
	EventsType = "text/event-stream"

	// fieldStale encodes [Event.IsStale]. It is not a standard field, so browsers ignore it.
	fieldStale = "stale"
)

// Event is one block of a server-sent event stream (WHATWG HTML, section 9.2), which browsers read with EventSource. A
// block is a sequence of lines terminated by an empty line.
//
// A block with an ID but no data dispatches no event, and only updates the ID from which the reader resumes after
// reconnecting. A line starting with a colon is a comment, used as a keepalive.
type Event struct {
	// ID is the position from which a reader can resume. If the block has no ID, HasID is false and the previous ID
	// remains in effect.
	ID    string
	HasID bool
	Name  string // empty means "message", the standard's default
	Data  []byte // lines separated by newlines; nil if the block has no data
	// IsStale marks a keep-alive whose sender may be missing changes. See [EventWriter.AddKeepAlive].
	IsStale bool
	// Raw is the entire block, including the terminating empty line.
	Raw []byte
}

// AppendEvent appends an event to dst, omitting id and name if they are empty. It panics if either contains a line
// break, because both must be constants or numbers, never client input. data may contain newlines.
func AppendEvent(dst []byte, id, name string, data []byte) []byte {
	if strings.ContainsAny(id+name, "\r\n\x00") {
		panic(fmt.Sprintf("event id %q or name %q contains a line break", id, name))
	}
	if id != "" {
		dst = append(dst, "id: "...)
		dst = append(dst, id...)
		dst = append(dst, '\n')
	}
	if name != "" {
		dst = append(dst, "event: "...)
		dst = append(dst, name...)
		dst = append(dst, '\n')
	}
	for len(data) > 0 {
		line, rest, _ := bytes.Cut(data, []byte{'\n'})
		dst = append(dst, "data: "...)
		dst = append(dst, line...)
		dst = append(dst, '\n')
		data = rest
	}
	return append(dst, '\n')
}

// AppendComment appends a comment, which readers ignore, to dst.
func AppendComment(dst []byte, text string) []byte {
	dst = append(dst, ": "...)
	dst = append(dst, text...)
	return append(dst, "\n\n"...)
}

// ErrEventTooLong is returned when a block exceeds the reader's limit.
var ErrEventTooLong = errors.New("a server-sent event is too long")

// EventReader reads the blocks of a stream. It is not safe for concurrent use.
type EventReader struct {
	in    *bufio.Reader
	limit int
	raw   []byte
}

// NewEventReader returns a reader for r that accepts blocks of up to limit bytes.
func NewEventReader(r io.Reader, limit int) *EventReader {
	return &EventReader{in: bufio.NewReader(r), limit: limit}
}

// Next returns the next block, even if it contains only a comment, an ID or a retry time. The result is valid until the
// next call. The error is io.EOF if the stream ends between blocks, and io.ErrUnexpectedEOF if it ends within one.
func (r *EventReader) Next() (Event, error) {
	r.raw = r.raw[:0]
	for {
		begin := len(r.raw)
		if err := r.readLine(); err != nil {
			if errors.Is(err, io.EOF) && len(r.raw) > 0 {
				err = io.ErrUnexpectedEOF
			}
			return Event{}, err
		}
		if len(trimNewline(r.raw[begin:])) > 0 {
			continue
		}
		if begin > 0 {
			return parseEvent(r.raw), nil
		}
		r.raw = r.raw[:0] // Empty lines before a block are ignored.
	}
}

// readLine appends the next line, including its terminator, to r.raw.
func (r *EventReader) readLine() error {
	for {
		part, err := r.in.ReadSlice('\n')
		if len(r.raw)+len(part) > r.limit {
			return fmt.Errorf("%w: the limit is %d bytes", ErrEventTooLong, r.limit)
		}
		r.raw = append(r.raw, part...)
		if !errors.Is(err, bufio.ErrBufferFull) {
			return err
		}
	}
}

func trimNewline(line []byte) []byte {
	return bytes.TrimSuffix(bytes.TrimSuffix(line, []byte{'\n'}), []byte{'\r'})
}

// parseEvent parses the fields of a block. It ignores unknown fields, as the standard requires.
func parseEvent(raw []byte) Event {
	e := Event{Raw: raw}
	for line := range bytes.Lines(raw) {
		name, value, _ := bytes.Cut(trimNewline(line), []byte{':'})
		value = bytes.TrimPrefix(value, []byte{' '})
		switch string(name) {
		case "id":
			if bytes.IndexByte(value, 0) < 0 {
				e.ID, e.HasID = string(value), true
			}
		case "event":
			e.Name = string(value)
		case fieldStale:
			e.IsStale = true
		case "data":
			if e.Data != nil {
				e.Data = append(e.Data, '\n')
			}
			e.Data = append(e.Data, value...)
			if e.Data == nil {
				e.Data = []byte{}
			}
		}
	}
	return e
}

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
