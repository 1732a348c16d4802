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

// piece is about how many bytes of an answer are written at a time. However long the answer,
// it takes no more memory than that.
const piece = 32 << 10

// stream writes JSON in pieces. After an error it writes nothing more.
type stream struct {
	w       http.ResponseWriter
	out     io.Writer // nil: nothing was sent yet
	buf     []byte
	flushed func([]byte) error // sends a piece in place of out; nil: out does
	err     error
}

func newStream(w http.ResponseWriter) *stream { return &stream{w: w, buf: make([]byte, 0, 1<<10)} }

// raw writes text that is JSON.
func (s *stream) raw(text string) {
	s.buf = append(s.buf, text...)
	s.spill()
}

// spill sends what is gathered once it is a piece.
func (s *stream) spill() {
	if len(s.buf) >= piece {
		s.flush()
	}
}

func (s *stream) flush() {
	if s.err == nil && s.flushed != nil {
		s.err = s.flushed(s.buf)
	} else if s.err == nil {
		if s.out == nil {
			h := s.w.Header()
			h["Content-Type"], h["Cache-Control"] = jsonText, noCache
			s.out = web.Answer(s.w, -1)
		}
		_, s.err = s.out.Write(s.buf)
	}
	s.buf = s.buf[:0]
}

// all returns the whole text, if nothing was sent yet.
func (s *stream) all() (text []byte, all bool) { return s.buf, s.out == nil && s.err == nil }

// end sends the rest.
func (s *stream) end(contentType []string) {
	if s.out == nil {
		h := s.w.Header()
		h["Content-Type"], h["Cache-Control"] = contentType, noCache
		h["Content-Length"] = []string{strconv.Itoa(len(s.buf))}
		_, _ = s.w.Write(s.buf) // the client may be gone
		return
	}
	s.flush()
}

// broken ends an answer whose source has failed. Where a part was sent, only a broken
// connection tells the client that the answer is not whole.
func (s *stream) broken(err error) error {
	if s.out == nil {
		return err
	}
	panic(http.ErrAbortHandler)
}

// textPiece is how many bytes of a text are escaped at a time: JSON may write six for one.
const textPiece = 4 << 10

// text writes valid UTF-8 as a JSON string.
func (s *stream) text(text string) {
	s.raw(`"`)
	for len(text) > textPiece && s.err == nil {
		cut := textPiece
		for !utf8.RuneStart(text[cut]) {
			cut--
		}
		s.buf = appendEscaped(s.buf, text[:cut])
		s.spill()
		text = text[cut:]
	}
	if s.err == nil {
		s.buf = appendEscaped(s.buf, text)
	}
	s.raw(`"`)
}

// base64 writes any bytes in base64, without quotes.
func (s *stream) base64(value string) {
	const part = 3 << 10 // a multiple of three has no padding
	for len(value) > part && s.err == nil {
		s.buf = base64.StdEncoding.AppendEncode(s.buf, []byte(value[:part]))
		s.spill()
		value = value[part:]
	}
	s.buf = base64.StdEncoding.AppendEncode(s.buf, []byte(value))
	s.spill()
}

// item writes an entry as an object.
func (s *stream) item(e *kv.Entry) {
	s.raw(`{"key":`)
	s.text(kv.KeyText(e.Key))
	if utf8.ValidString(e.Value) {
		s.raw(`,"value":`)
		s.text(e.Value)
	} else {
		s.raw(`,"base64":"`)
		s.base64(e.Value)
		s.raw(`"`)
	}
	s.raw(`,"etag":"\"`)
	s.buf = strconv.AppendUint(s.buf, uint64(e.Mod), 10)
	s.raw(`\""}`)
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
