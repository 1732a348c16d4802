package web

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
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
