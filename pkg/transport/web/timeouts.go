package web

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
)

// The limits for slow clients.
//
// A client may be gone without having closed its connection, or may be slow on purpose. Its request holds a
// connection, a goroutine and memory meanwhile. One timeout for the whole request does not work: it would be too short
// for a large value on a slow link and for a watch, or too long to be a protection. So these limits ask for progress:
//
//   - A body of up to MinBodyRate bytes must arrive within the server's ReadTimeout, which is BodyTimeout.
//   - A larger body may pause for BodyTimeout. In all it gets BodyTimeout, plus the time that its size takes at
//     MinBodyRate. Without this second limit, a byte every few seconds would keep a request alive. See [BodyReader].
//   - An answer of more than ResponseChunk bytes, or of unknown size, is written in pieces. The client has
//     ResponseTimeout for each piece. See [ResponseBodyWriter]. Package httpd gives all other writes the same time.
//   - Memory for a body is allocated as its bytes arrive, not when its length is announced. See [ReadBody].
//
// All times are deadlines of the connection, which the handler's goroutine sets before it reads or writes. There are
// no locks and no further goroutines, and small requests cost nothing extra. Connections that do not support deadlines
// are left as they are.
//
// A deadline must not outlive its body or answer, or it would end a request that only waits. Package net/http clears
// the read deadline at the end of the body, and the write deadline at the end of the answer. So this file sets no read
// deadline after a body has ended.
const (
	// BodyTimeout is how long the next bytes of a body may take. Servers must use it as their ReadTimeout.
	BodyTimeout = 10 * time.Second
	// MinBodyRate is the lowest average speed of a large body, in bytes per second.
	MinBodyRate = 64 << 10
	// ResponseChunk is the size of the pieces of a large answer, in bytes.
	ResponseChunk = 64 << 10
	// ResponseTimeout is how long the client may take to read a piece.
	ResponseTimeout = time.Minute
)

// firstBuffer is the size of the buffer with which [ReadBody] begins, unless the body is known to be smaller.
const firstBuffer = 32 << 10

// ReadBody reads the body of r, which may have at most limit bytes. It grows its buffer as the bytes arrive, and calls
// reserve with the size of each new buffer. So a client cannot take much memory by only announcing a large body. If
// reserve is nil, the body is charged to the request: see [RequestCharge.chargeBody]. The error is that of reserve, or a
// [*problem.Error].
func ReadBody(w http.ResponseWriter, r *http.Request, limit int64, reserve func(bytes int64) error) ([]byte, error) {
	charge := ChargeOf(r.Context())
	if charge.MaxBody > 0 {
		limit = min(limit, charge.MaxBody)
	}
	if reserve == nil {
		reserve = func(bytes int64) error { return charge.chargeBody(w, r, bytes) }
	}
	size := r.ContentLength
	switch {
	case size > limit:
		return nil, tooLarge(limit)
	case size == 0:
		return nil, nil
	case size < 0:
		size = limit + 1 // The length is unknown. One byte over the limit shows that the body is too large.
	}
	in := BodyReader(w, r, limit)
	if err := reserve(min(size, firstBuffer)); err != nil {
		return nil, err
	}
	buf := make([]byte, 0, min(size, firstBuffer))
	for int64(len(buf)) < size {
		if len(buf) == cap(buf) {
			grown := min(size, 4*int64(cap(buf)))
			if err := reserve(grown); err != nil {
				return nil, err
			}
			buf = append(make([]byte, 0, grown), buf...)
		}
		n, err := in.Read(buf[len(buf):cap(buf)])
		buf = buf[:len(buf)+n]
		if errors.Is(err, io.EOF) && r.ContentLength < 0 {
			return buf, nil
		}
		if err != nil && int64(len(buf)) < size {
			return nil, problem.Errorf(problem.BadRequest, "read request body: %v", err)
		}
	}
	if int64(len(buf)) > limit {
		return nil, tooLarge(limit)
	}
	_ = r.Body.Close() // Otherwise net/http tries to read more of the body before it answers.
	return buf, nil
}

func tooLarge(limit int64) error {
	return problem.Errorf(problem.TooLarge, "request body exceeds %d bytes", limit)
}

// BodyReader returns a reader of r's body that fails if the client sends too slowly. The caller must read at most limit
// bytes, which the reader does not enforce.
func BodyReader(w http.ResponseWriter, r *http.Request, limit int64) io.Reader {
	size := r.ContentLength
	_, buffered := r.Body.(bufferedBody)
	if buffered || (size >= 0 && size <= MinBodyRate) {
		return r.Body // The server's ReadTimeout is enough.
	}
	if size < 0 || size > limit {
		size = limit
	}
	return &timedBody{
		body:     r.Body,
		control:  http.NewResponseController(w),
		deadline: time.Now().Add(BodyTimeout + time.Duration(size)*time.Second/MinBodyRate),
	}
}

// timedBody reads a large body, and moves the connection's read deadline before each read.
type timedBody struct {
	body     io.Reader
	control  *http.ResponseController
	deadline time.Time // when the whole body must have arrived
	ended    bool      // the body has ended, so a deadline would hit a later read of net/http
}

// Read implements [io.Reader].
func (b *timedBody) Read(p []byte) (n int, err error) {
	if !b.ended {
		deadline := time.Now().Add(BodyTimeout)
		if b.deadline.Before(deadline) {
			deadline = b.deadline
		}
		_ = b.control.SetReadDeadline(deadline) // A broken connection fails the read too.
	}
	n, err = b.body.Read(p)
	b.ended = err != nil
	return n, err
}

// ResetBodyDeadline gives the client BodyTimeout from now to send the body. A handler calls it after it has made the request
// wait, because the server's ReadTimeout has been running meanwhile.
func ResetBodyDeadline(w http.ResponseWriter) {
	// A broken connection fails the next read too.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(BodyTimeout))
}

// BufferedBody returns a request body for bytes that were already read, so that the next handler can read them again.
// [BodyReader] sets no deadlines for such a body, and [Forward] can send it more than once.
func BufferedBody(body []byte) io.ReadCloser { return bufferedBody{bytes.NewReader(body)} }

type bufferedBody struct{ *bytes.Reader }

// Close implements [io.Closer].
func (bufferedBody) Close() error { return nil }

// clone returns an independent reader of the bytes that b has not read yet.
func (b bufferedBody) clone() io.ReadCloser {
	left := *b.Reader
	return bufferedBody{&left}
}

// ResponseBodyWriter returns the writer for an answer of size bytes. A negative size means that it is unknown. If the answer is
// large or of unknown size, a write fails when the client reads too slowly.
func ResponseBodyWriter(w http.ResponseWriter, size int) io.Writer {
	if size >= 0 && size <= ResponseChunk {
		return w
	}
	p := chunkWriter{w, http.NewResponseController(w)}
	if p.control.SetWriteDeadline(time.Now().Add(ResponseTimeout)) != nil {
		return w
	}
	return p
}

// chunkWriter writes a large answer in pieces, each with its own deadline.
type chunkWriter struct {
	w       io.Writer
	control *http.ResponseController
}

// Write implements [io.Writer].
func (w chunkWriter) Write(b []byte) (int, error) { return writeChunks(w, b) }

// WriteString implements [io.StringWriter].
func (w chunkWriter) WriteString(s string) (int, error) { return writeChunks(w, s) }

func writeChunks[T string | []byte](p chunkWriter, data T) (sent int, err error) {
	for sent < len(data) && err == nil {
		_ = p.control.SetWriteDeadline(time.Now().Add(ResponseTimeout)) // A broken connection fails the write too.
		var n int
		n, err = p.w.Write([]byte(data[sent:min(len(data), sent+ResponseChunk)]))
		sent += n
	}
	return sent, err
}
