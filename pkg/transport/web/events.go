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

// HeaderLastEventID is the header with the last id that a reader has received. EventsType is the
// media type of the stream.
const (
	HeaderLastEventID = "Last-Event-Id"
	EventsType        = "text/event-stream"
)

// Event is one block of a stream of server-sent events (WHATWG HTML, section 9.2). A block is lines
// that end with an empty line. Browsers read them with EventSource.
//
// A block with an id but no data is not an event. It only changes the id from which the reader
// continues after it reconnects. A line that starts with a colon is a comment, which keeps the
// connection alive.
type Event struct {
	// ID is the position from which a reader can continue. Without one, HasID is false, and the
	// last id still holds.
	ID    string
	HasID bool
	Name  string // "" means message
	Data  []byte // lines are separated by \n; nil for a block without data
	// Raw is the whole block with its empty line.
	Raw []byte
}

// AppendEvent appends an event to dst. It omits an empty id. id and name must not contain line
// breaks; data may contain \n.
func AppendEvent(dst []byte, id, name string, data []byte) []byte {
	if strings.ContainsAny(id+name, "\r\n\x00") {
		panic(fmt.Sprintf("event with id %q or name %q holds a line break", id, name)) // ids and names are constants or numbers
	}
	if id != "" {
		dst = append(append(append(dst, "id: "...), id...), '\n')
	}
	if name != "" {
		dst = append(append(append(dst, "event: "...), name...), '\n')
	}
	for len(data) > 0 {
		line, rest, _ := bytes.Cut(data, []byte{'\n'})
		dst = append(append(append(dst, "data: "...), line...), '\n')
		data = rest
	}
	return append(dst, '\n')
}

// AppendComment appends a comment to dst, which readers ignore.
func AppendComment(dst []byte, text string) []byte {
	return append(append(append(dst, ": "...), text...), "\n\n"...)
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
		if err := r.line(); err != nil {
			if errors.Is(err, io.EOF) && len(r.raw) > 0 {
				err = io.ErrUnexpectedEOF
			}
			return Event{}, err
		}
		if len(trimBreak(r.raw[begin:])) > 0 {
			continue
		}
		if begin > 0 {
			return parse(r.raw), nil
		}
		r.raw = r.raw[:0] // ignore empty lines before a block
	}
}

// line appends the next line to raw, with its line break.
func (r *EventReader) line() error {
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

// parse parses the fields of a block. It ignores unknown fields, as the standard requires.
func parse(raw []byte) Event {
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
