package httpapi

import (
	"encoding/base64"
	"io"
	"net/http"
	"strconv"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/web"
)

const (
	// chunkSize is about how many bytes of an answer are sent at a time. So the text of an answer takes little memory,
	// however long it is. That memory is not charged, because a connection has only one response at a time.
	chunkSize = 32 << 10
	// smallBuffer is the capacity with which a writer starts, and to which an idle watch returns.
	smallBuffer = 1 << 10
)

// jsonWriter writes a JSON answer of any length in chunks. Package json would need the whole answer in memory.
//
// Nothing is sent until the first chunk is full. So a short answer gets a Content-Length, and can still be replaced
// by an error. After sending has failed, all further text is discarded, so callers need to check err only now and
// then.
type jsonWriter struct {
	w         http.ResponseWriter
	out       io.Writer          // the body of the answer; nil until the first chunk is written to it
	buf       []byte             // text that was not sent yet
	sendChunk func([]byte) error // if it is not nil, it sends the chunks instead of out
	err       error              // the first error of sending
}

func newJSONWriter(w http.ResponseWriter) *jsonWriter {
	return &jsonWriter{w: w, buf: make([]byte, 0, smallBuffer)}
}

// raw writes text as it is, without escaping.
func (j *jsonWriter) raw(text string) {
	j.buf = append(j.buf, text...)
	j.flushIfFull()
}

// flushIfFull sends the buffer if it has reached [chunkSize].
func (j *jsonWriter) flushIfFull() {
	if len(j.buf) >= chunkSize {
		j.flush()
	}
}

// shrink frees a large buffer, unless it has text. A watch calls it before it waits for changes.
func (j *jsonWriter) shrink() {
	if len(j.buf) == 0 && cap(j.buf) > smallBuffer {
		j.buf = make([]byte, 0, smallBuffer)
	}
}

// flush sends the buffer, and empties it.
func (j *jsonWriter) flush() {
	switch {
	case j.err != nil: // The text is discarded.
	case j.sendChunk != nil:
		j.err = j.sendChunk(j.buf)
	default:
		if j.out == nil {
			h := j.w.Header()
			h["Content-Type"], h["Cache-Control"] = jsonText, noCache
			j.out = web.ResponseBodyWriter(j.w, -1)
		}
		_, j.err = j.out.Write(j.buf)
	}
	j.buf = j.buf[:0]
}

// unsent returns the buffer, and whether it still holds everything that was written.
func (j *jsonWriter) unsent() (text []byte, isWhole bool) { return j.buf, j.out == nil && j.err == nil }

// finish sends the rest of the answer.
func (j *jsonWriter) finish(contentType []string) {
	if j.out == nil {
		h := j.w.Header()
		h["Content-Type"], h["Cache-Control"] = contentType, noCache
		h["Content-Length"] = []string{strconv.Itoa(len(j.buf))}
		_, _ = j.w.Write(j.buf) // the client may be gone
		return
	}
	j.flush()
}

// abort gives up an answer whose source has failed. If nothing was sent yet, it returns err, which can still become
// the answer. Otherwise it panics, so that net/http breaks the connection. The status 200 is sent already, and only a
// broken connection shows the client that the answer is incomplete.
func (j *jsonWriter) abort(err error) error {
	if j.out == nil {
		return err
	}
	panic(http.ErrAbortHandler)
}

// escapeChunkSize is how many bytes of a string are escaped at a time. JSON may need six bytes for one.
const escapeChunkSize = 256

// text writes valid UTF-8 as a JSON string.
func (j *jsonWriter) text(text string) {
	j.raw(`"`)
	for len(text) > escapeChunkSize && j.err == nil {
		cut := escapeChunkSize
		for !utf8.RuneStart(text[cut]) {
			cut--
		}
		j.buf = appendEscaped(j.buf, text[:cut])
		j.flushIfFull()
		text = text[cut:]
	}
	if j.err == nil {
		j.buf = appendEscaped(j.buf, text)
	}
	j.raw(`"`)
}

// base64 writes any bytes in base64, without quotes.
func (j *jsonWriter) base64(value string) {
	const part = 3 << 8 // a multiple of three has no padding
	for len(value) > part && j.err == nil {
		j.buf = base64.StdEncoding.AppendEncode(j.buf, []byte(value[:part]))
		j.flushIfFull()
		value = value[part:]
	}
	j.buf = base64.StdEncoding.AppendEncode(j.buf, []byte(value))
	j.flushIfFull()
}

// item writes an entry as an object with its key, its value and its ETag. A value that is not UTF-8 is in base64.
func (j *jsonWriter) item(e *kv.Entry) {
	j.raw(`{"key":`)
	j.text(kv.KeyText(e.Key))
	if utf8.ValidString(e.Value) {
		j.raw(`,"value":`)
		j.text(e.Value)
	} else {
		j.raw(`,"base64":"`)
		j.base64(e.Value)
		j.raw(`"`)
	}
	j.raw(`,"etag":"\"`)
	j.buf = strconv.AppendUint(j.buf, uint64(e.Mod), 10)
	j.raw(`\""}`)
}

// appendEscaped appends valid UTF-8 as the inside of a JSON string.
func appendEscaped(dst []byte, s string) []byte {
	const hex = "0123456789abcdef"
	begin := 0
	for i := range len(s) {
		c := s[i]
		if c >= ' ' && c != '"' && c != '\\' {
			continue
		}
		dst = append(dst, s[begin:i]...)
		begin = i + 1
		switch c {
		case '"', '\\':
			dst = append(dst, '\\', c)
		case '\n':
			dst = append(dst, '\\', 'n')
		case '\r':
			dst = append(dst, '\\', 'r')
		case '\t':
			dst = append(dst, '\\', 't')
		default:
			dst = append(dst, '\\', 'u', '0', '0', hex[c>>4], hex[c&15])
		}
	}
	return append(dst, s[begin:]...)
}
