package etcdapi

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/web"
)

// linger is how long net/http may read the rest of a body after the answer. If the connection was
// closed at once, the client could lose the answer.
const linger = time.Second

// lines is the transport of HTTP. The body has one message after another, and each answer is a
// line. A client may send messages after it has read answers.
type lines struct {
	w       http.ResponseWriter
	to      *http.ResponseController
	body    io.Reader
	decoder *json.Decoder // reads from this value
	left    int           // bytes that may follow of this message
	idle    bool          // the next message has not begun
	whole   atomic.Bool   // the body was read to its end
	ended   atomic.Bool   // nothing more is to be read
	begun   bool          // a line was written
}

func newLines(w http.ResponseWriter, r *http.Request) *lines {
	l := &lines{w: w, to: http.NewResponseController(w), body: r.Body}
	l.decoder = json.NewDecoder(l)
	_ = l.to.EnableFullDuplex() // without it, the first answer discards the rest of the body
	return l
}

func (l *lines) read() ([]byte, error) {
	l.left, l.idle = maxMessage, l.decoder.InputOffset() > 0 // the first message must come at once
	l.decoder.More()                                         // waits for the first byte
	l.idle = false
	var text json.RawMessage
	err := l.decoder.Decode(&text)
	var syntax *json.SyntaxError
	switch {
	case err == nil && len(text) <= maxMessage, errors.Is(err, io.EOF):
		return text, err
	case err == nil, errors.Is(err, errLong):
		return nil, invalid("a message of the body is too long: at most %d bytes are possible", maxMessage)
	case errors.As(err, &syntax), errors.Is(err, io.ErrUnexpectedEOF):
		return nil, invalid("the body is not the JSON of this call: %v", err)
	}
	return nil, invalid("the body could not be read to its end: %v", err)
}

var errLong = errors.New("the message is too long")

// Read implements [io.Reader] for the decoder. A message that has begun must arrive in time.
func (l *lines) Read(p []byte) (int, error) {
	if l.left == 0 {
		return 0, errLong
	}
	if !l.whole.Load() { // after the end of the body, net/http reads the connection
		by := time.Now().Add(web.BodyPatience)
		if l.idle {
			by = time.Time{}
		}
		_ = l.to.SetReadDeadline(by) // an error shows at the read
	}
	if l.ended.Load() { // only now: the deadline above may have replaced that of finish
		return 0, io.ErrClosedPipe
	}
	n, err := l.body.Read(p[:min(len(p), l.left)])
	l.left -= n
	if errors.Is(err, io.EOF) {
		l.whole.Store(true)
	}
	return n, err
}

func (l *lines) write(text []byte) error {
	if !l.begun {
		l.begun = true
		l.w.Header().Set("Content-Type", "application/json")
		l.keep()
	}
	if err := l.to.SetWriteDeadline(time.Now().Add(sendTimeout)); err != nil { // net/http resets it
		return err
	}
	if _, err := l.w.Write(append(text, '\n')); err != nil {
		return err
	}
	return l.to.Flush()
}

// keep has the connection closed after the answer if there is more of the body, which must not be
// taken for the next request. All other connections stay: Python's HTTP client would give up the
// socket of one that closes, and Patroni could not interrupt a watch at a dead machine.
func (l *lines) keep() {
	if !l.whole.Load() {
		l.w.Header().Set("Connection", "close")
	}
}

func (l *lines) finish(err error) {
	switch {
	case err != nil && l.begun:
		_ = l.write(errorMessage(err)) // the client may be gone
	case err != nil:
		l.keep()
		sendError(l.w, err)
	}
	l.ended.Store(true)
	if !l.whole.Load() {
		_ = l.to.SetReadDeadline(time.Now().Add(linger)) // an error means that the connection has ended
	}
}
