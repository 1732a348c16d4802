package httpx

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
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
