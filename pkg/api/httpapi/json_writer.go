package httpapi

import (
	"encoding/base64"
	"encoding/json/jsontext"
	"io"
	"net/http"
	"slices"
	"strconv"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/httpx"
)

const (
	// chunkSize is the approximate number of bytes written at a time, which bounds the memory for a response of any
	// length. That memory is not charged, because a connection has only one response at a time.
	chunkSize = 32 << 10
	// initialBufferSize is a writer's initial capacity, to which an idle watch shrinks back.
	initialBufferSize = 1 << 10
)

// jsonWriter streams a JSON response in chunks. Package json would buffer the whole response.
//
// Nothing is sent until the first chunk is full, so a short response gets a Content-Length and can still be replaced by
// an error. Write errors are sticky and further output is discarded, so callers need only check err occasionally.
type jsonWriter struct {
	w         http.ResponseWriter
	out       io.Writer          // the response body; nil until the first chunk is written
	buf       []byte             // unsent output
	sendChunk func([]byte) error // if not nil, receives the chunks instead of out
	err       error              // first write error
}

func newJSONWriter(w http.ResponseWriter) *jsonWriter {
	return &jsonWriter{w: w, buf: make([]byte, 0, initialBufferSize)}
}

// writeRaw writes text without escaping.
func (j *jsonWriter) writeRaw(text string) {
	j.buf = append(j.buf, text...)
	j.flushIfFull()
}

// flushIfFull sends the buffer if it has reached [chunkSize].
func (j *jsonWriter) flushIfFull() {
	if len(j.buf) >= chunkSize {
		j.flush()
	}
}

// shrink releases a large buffer if it is empty. A watch calls it before waiting for changes.
func (j *jsonWriter) shrink() {
	if len(j.buf) == 0 && cap(j.buf) > initialBufferSize {
		j.buf = make([]byte, 0, initialBufferSize)
	}
}

// flush sends and resets the buffer.
func (j *jsonWriter) flush() {
	switch {
	case j.err != nil: // Discard the output.
	case j.sendChunk != nil:
		j.err = j.sendChunk(j.buf)
	default:
		if j.out == nil {
			h := j.w.Header()
			h["Content-Type"], h["Cache-Control"] = jsonContentType, noCache
			j.out = httpx.ResponseBodyWriter(j.w, -1)
		}
		_, j.err = j.out.Write(j.buf)
	}
	j.buf = j.buf[:0]
}

// buffered returns the buffer and whether it still holds the entire output.
func (j *jsonWriter) buffered() (text []byte, isComplete bool) {
	return j.buf, j.out == nil && j.err == nil
}

// finish sends the rest of the response.
func (j *jsonWriter) finish(contentType []string) {
	if j.out == nil {
		h := j.w.Header()
		h["Content-Type"], h["Cache-Control"] = contentType, noCache
		h["Content-Length"] = []string{strconv.Itoa(len(j.buf))}
		_, _ = j.w.Write(j.buf) // the client may have disconnected
		return
	}
	j.flush()
}

// abort abandons a response whose source failed. If nothing has been sent, it returns err for the caller to send
// instead. Otherwise it panics so that net/http aborts the connection, which is the only way to signal an incomplete
// response after status 200.
func (j *jsonWriter) abort(err error) error {
	if j.out == nil {
		return err
	}
	panic(http.ErrAbortHandler)
}

// escapeChunkSize is how many bytes of a string are escaped at a time. Each may expand to six.
const escapeChunkSize = 256

// writeString writes valid UTF-8 as a JSON string.
func (j *jsonWriter) writeString(text string) {
	j.writeRaw(`"`)
	for len(text) > escapeChunkSize && j.err == nil {
		end := escapeChunkSize
		for !utf8.RuneStart(text[end]) {
			end--
		}
		j.buf = appendEscaped(j.buf, text[:end])
		j.flushIfFull()
		text = text[end:]
	}
	if j.err == nil {
		j.buf = appendEscaped(j.buf, text)
	}
	j.writeRaw(`"`)
}

// writeBase64 writes value in base64, without quotes.
func (j *jsonWriter) writeBase64(value string) {
	const chunk = 3 << 8 // a multiple of three needs no padding
	for len(value) > chunk && j.err == nil {
		j.buf = base64.StdEncoding.AppendEncode(j.buf, []byte(value[:chunk]))
		j.flushIfFull()
		value = value[chunk:]
	}
	j.buf = base64.StdEncoding.AppendEncode(j.buf, []byte(value))
	j.flushIfFull()
}

// writeItem writes an entry as an object with its key, value and ETag. Non-UTF-8 values are base64-encoded.
func (j *jsonWriter) writeItem(e *kv.Entry) {
	j.writeRaw(`{"key":`)
	j.writeString(kv.KeyText(e.Key))
	if utf8.ValidString(e.Value) {
		j.writeRaw(`,"value":`)
		j.writeString(e.Value)
	} else {
		j.writeRaw(`,"base64":"`)
		j.writeBase64(e.Value)
		j.writeRaw(`"`)
	}
	j.writeRaw(`,"etag":"\"`)
	j.buf = strconv.AppendUint(j.buf, uint64(e.Mod), 10)
	j.writeRaw(`\""}`)
}

// appendEscaped appends s, which must be valid UTF-8, escaped for a JSON string and without quotes.
func appendEscaped(dst []byte, s string) []byte {
	quoted, _ := jsontext.AppendQuote(dst, s) // It fails only for invalid UTF-8.
	return slices.Delete(quoted[:len(quoted)-1], len(dst), len(dst)+1)
}
