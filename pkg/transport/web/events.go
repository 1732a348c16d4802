package web

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// HeaderLastEventID is the request header with the last id that a reader has received.
	HeaderLastEventID = "Last-Event-Id"
	// EventsType is the media type of a stream of server-sent events.
	EventsType = "text/event-stream"
)

// Event is one block of a stream of server-sent events (WHATWG HTML, section 9.2). A block is lines
// that end with an empty line. Browsers read them with EventSource.
//
// A block with an id but no data is not an event. It only changes the id from which the reader
// continues after it reconnects. A line that starts with a colon is a comment, which keeps the
// connection alive.
type Event struct {
	// ID is the position from which a reader can continue. If the block has no id, HasID is false, and the previous id
	// still holds.
	ID    string
	HasID bool
	Name  string // empty means "message", the standard's default
	Data  []byte // lines are separated by \n; nil for a block without data
	// Raw is the whole block with its empty line.
	Raw []byte
}

// AppendEvent appends an event to dst. It omits an empty id or name, and panics if either has a line break: both are
// constants or numbers, never a client's input. data may contain \n.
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

// AppendComment appends a comment to dst, which readers ignore.
func AppendComment(dst []byte, text string) []byte {
	dst = append(dst, ": "...)
	dst = append(dst, text...)
	return append(dst, "\n\n"...)
}

// ErrEventTooLong is returned for a block above the reader's limit.
var ErrEventTooLong = errors.New("a server-sent event is too long")

// EventReader reads the blocks of a stream. It is not safe for concurrent use.
type EventReader struct {
	in    *bufio.Reader
	limit int
	raw   []byte
}

// NewEventReader returns a reader of r. A block may have at most limit bytes.
func NewEventReader(r io.Reader, limit int) *EventReader {
	return &EventReader{in: bufio.NewReader(r), limit: limit}
}

// Next returns the next block, even if it has only a comment, an id or a retry time. The result
// is valid until the next call. The error is io.EOF if the stream ends between two blocks, and
// io.ErrUnexpectedEOF if it ends inside one.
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
		if len(trimBreak(r.raw[begin:])) > 0 {
			continue
		}
		if begin > 0 {
			return parseEvent(r.raw), nil
		}
		r.raw = r.raw[:0] // Empty lines before a block are ignored.
	}
}

// readLine appends the next line to r.raw, with its line break.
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

func trimBreak(line []byte) []byte {
	return bytes.TrimSuffix(bytes.TrimSuffix(line, []byte{'\n'}), []byte{'\r'})
}

// parseEvent parses the fields of a block. It ignores unknown fields, as the standard requires.
func parseEvent(raw []byte) Event {
	e := Event{Raw: raw}
	for line := range bytes.Lines(raw) {
		name, value, _ := bytes.Cut(trimBreak(line), []byte{':'})
		value = bytes.TrimPrefix(value, []byte{' '})
		switch string(name) {
		case "id":
			if bytes.IndexByte(value, 0) < 0 {
				e.ID, e.HasID = string(value), true
			}
		case "event":
			e.Name = string(value)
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

// The timing of an [EventStream].
const (
	// keepAliveInterval is how often the monitor is asked to send something, even if there is no event.
	keepAliveInterval = 300 * time.Millisecond
	// streamIdleTimeout is how long a monitor may send nothing before the stream moves on. It also bounds connecting.
	streamIdleTimeout = time.Second
	// minRetryDelay and maxRetryDelay bound the wait between attempts after all monitors have failed.
	minRetryDelay = 20 * time.Millisecond
	maxRetryDelay = 500 * time.Millisecond
)

// ErrSilent is the error for a monitor that has sent nothing for too long.
var ErrSilent = errors.New("the monitor stopped responding")

var errStreamEnded = errors.New("monitor closed the event stream")

// EventStream reads the events of a cluster from one monitor at a time. If that monitor fails, the stream continues at
// the next one, after the last event that it has received. All exported fields are required. The two functions are
// called on the goroutine of Run.
type EventStream struct {
	HTTP     *http.Client
	Monitors []string // host:port
	// OnEvent is called for each block, including those without an event. If it returns an error, the stream moves to the
	// next monitor.
	OnEvent func(monitor string, e Event) error
	// OnLost is called when the stream from a monitor has ended, or could not be opened. If it returns an error, Run
	// returns that error.
	OnLost func(monitor string, why error) error

	lastID string // id of the last event
}

// Run reads events until ctx ends or a lost monitor ends the stream. It always returns an error.
func (s *EventStream) Run(ctx context.Context) error {
	failures := 0 // in a row
	for i := 0; ; i++ {
		monitor := s.Monitors[i%len(s.Monitors)]
		gotEvent, err := s.readFrom(ctx, monitor)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err := s.OnLost(monitor, err); err != nil {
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

// retryDelay returns how long to wait after so many failures in a row. It is zero until each monitor has failed once,
// and then doubles with each round.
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

// readFrom reads one monitor's events until an error occurs. It reports whether there was a named event, and returns
// the error.
func (s *EventStream) readFrom(ctx context.Context, monitor string) (gotEvent bool, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(streamIdleTimeout, func() { cancel(ErrSilent) })
	defer watchdog.Stop()
	res, err := s.open(ctx, monitor)
	if err != nil {
		return false, endCause(ctx, err)
	}
	defer res.Body.Close()
	in := NewEventReader(res.Body, wire.MaxEvent)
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
	}
}

// open requests the events of a monitor. If the monitor refuses, the error is a [*problem.Error].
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
	if err != nil || res.StatusCode == http.StatusOK {
		return res, err
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(io.LimitReader(res.Body, MaxError)) // If the body cannot be read, the status is enough.
	return nil, ParseError(res.StatusCode, res.Header, body)
}

// endCause returns the most specific error for a stream that has ended with err.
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
