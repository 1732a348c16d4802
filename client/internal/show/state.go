package show

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"time"
	"unicode/utf8"

	"understudy.example/pkg/transport/httpx"
)

const (
	// StateBufferBytes is how much output a [State] buffers before it starts to print.
	StateBufferBytes = 4 << 20
	// chunkBytes is how much a [State] escapes or prints at a time.
	chunkBytes = httpx.ResponseChunk
	// stallTimeout is how long the reader may take to accept a chunk. A server abandons its response after the same time.
	stallTimeout = httpx.ResponseTimeout
)

var errReaderStalled = fmt.Errorf("the output was not read for %s: redirect it to a file", stallTimeout)

// State prints a map of any size as one object, in the format of [JSON] and [Value].
//
// Output that fits in [StateBufferBytes] is sorted and printed by [State.End], so until then the caller can discard the
// State and retry. Larger output is streamed in the order of arrival. Only the excess over the buffer is printed each
// time, because flushing all of it to a slow reader would leave the server waiting until it timed out.
//
// A State must not be used after an error, and is not safe for concurrent use.
type State struct {
	w           io.Writer
	pending     *bytes.Buffer // output that has not been printed
	members     []member      // the members in pending; nil while streaming
	isStreaming bool

	encoder *json.Encoder // writes to encoded
	encoded bytes.Buffer
}

// member locates the text of one key and its value.
type member struct {
	name       string
	start, end int32
}

// NewState returns a State that prints to w.
func NewState(w io.Writer) *State {
	// A bytes.Buffer reuses its memory only while it is at most half full. Otherwise it doubles.
	const capacity = 2 * (StateBufferBytes + 8*chunkBytes)

	s := &State{w: w, pending: bytes.NewBuffer(make([]byte, 0, capacity))}
	s.encoder = json.NewEncoder(&s.encoded)
	s.encoder.SetEscapeHTML(false)
	s.pending.WriteString("{")
	return s
}

// IsStreaming reports whether the output has exceeded the buffer, so that part of it may have been printed.
func (s *State) IsStreaming() bool { return s.isStreaming }

func (s *State) isEmpty() bool { return !s.isStreaming && len(s.members) == 0 }

// Add appends an entry. name is the text form of its key. Add does not retain value.
func (s *State) Add(ctx context.Context, name string, value []byte) error {
	if !s.isEmpty() {
		s.pending.WriteString(",")
	}

	start := s.pending.Len()
	s.pending.WriteString("\n  \"")
	s.appendEscaped(name)
	s.pending.WriteString(`": `)
	if err := s.addValue(ctx, value); err != nil {
		return err
	}

	if !s.isStreaming {
		s.members = append(s.members, member{name, int32(start), int32(s.pending.Len())})
	}
	return s.printExcess(ctx, StateBufferBytes)
}

// addValue appends value in chunks, because escaping can make it six times as large.
func (s *State) addValue(ctx context.Context, value []byte) error {
	opening, closing := `"`, `"`
	if !utf8.Valid(value) {
		opening, closing = "{\n    \"base64\": \"", "\"\n  }"
		value = base64.StdEncoding.AppendEncode(nil, value)
	}

	s.pending.WriteString(opening)
	for len(value) > 0 {
		n := chunkLength(value)
		s.appendEscaped(string(value[:n]))
		value = value[n:]

		if err := s.printExcess(ctx, StateBufferBytes); err != nil {
			return err
		}
	}
	s.pending.WriteString(closing)
	return nil
}

// appendEscaped appends text as a JSON string without its quotes.
func (s *State) appendEscaped(text string) {
	s.encoded.Reset()
	_ = s.encoder.Encode(text) // Encoding a string into a buffer cannot fail.

	line := s.encoded.Bytes()
	s.pending.Write(line[len(`"`) : len(line)-len("\"\n")])
}

// End closes the object and prints the remaining output. The caller must not call it unless all entries were added.
func (s *State) End(ctx context.Context) error {
	switch {
	case s.isEmpty():
		return s.write(ctx, []byte("{}\n"))
	case !s.isStreaming:
		return s.write(ctx, s.sortedObject())
	}

	s.pending.WriteString("\n}\n")
	return s.printExcess(ctx, 0)
}

// sortedObject returns the whole output, sorted by name. That differs from the store's order for keys in base64.
func (s *State) sortedObject() []byte {
	slices.SortFunc(s.members, func(a, b member) int { return cmp.Compare(a.name, b.name) })

	text := make([]byte, 0, s.pending.Len()+len("\n}\n"))
	separator := "{"
	for _, m := range s.members {
		text = append(text, separator...)
		text = append(text, s.pending.Bytes()[m.start:m.end]...)
		separator = ","
	}
	return append(text, "\n}\n"...)
}

// printExcess prints chunks until at most limit bytes are pending.
func (s *State) printExcess(ctx context.Context, limit int) error {
	for s.pending.Len() > limit {
		s.isStreaming = true
		s.members = nil

		chunk := s.pending.Next(chunkLength(s.pending.Bytes()))
		if err := s.write(ctx, chunk); err != nil {
			return err
		}
	}
	return nil
}

// write prints text, but returns early if ctx is done or the reader of a stream stalls. Buffered output has no timeout,
// because it must be printed whole, and its reader may be a pager.
//
// A write to standard output cannot be canceled, so it runs in a goroutine, which may leak until the process exits.
func (s *State) write(ctx context.Context, text []byte) error {
	if err := context.Cause(ctx); err != nil {
		return err
	}

	var stalled <-chan time.Time
	if s.isStreaming {
		stalled = time.After(stallTimeout)
	}

	done := make(chan error, 1)
	go func() {
		_, err := s.w.Write(text)
		done <- err
	}()

	select {
	case err := <-done:
		return err
	case <-stalled:
		return errReaderStalled
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// chunkLength returns the length of the first chunk of text, which must be valid UTF-8. It never splits a character,
// because the encoder and a [Terminal] would escape its parts.
func chunkLength(text []byte) int {
	n := min(len(text), chunkBytes)
	for n < len(text) && !utf8.RuneStart(text[n]) {
		n--
	}
	return n
}
