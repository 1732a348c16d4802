package httpx

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
)

// Limits for slow clients.
//
// A client may disappear without closing its connection, or be deliberately slow, while its request holds a connection,
// a goroutine and memory. A single timeout for the whole request would be either too short for a watch or for a large
// value on a slow link, or too long to offer protection. These limits require progress instead:
//
//   - A body of up to MinBodyRate bytes must arrive within the server's ReadTimeout, which is BodyTimeout.
//   - A larger body may stall for up to BodyTimeout, and must arrive in full within BodyTimeout plus its transfer time
//     at MinBodyRate. Without the second limit, one byte every few seconds would keep a request alive. See
//     [BodyReader].
//   - A response larger than ResponseChunk or of unknown size is written in chunks, each with a deadline of
//     ResponseTimeout. See [ResponseBodyWriter]. Package httpd applies the same timeout to all other writes.
//   - Memory for a body is allocated as its bytes arrive, not when its length is announced. See [ReadBody].
//
// All timeouts are connection deadlines, set by the handler's goroutine before it reads or writes. They need no locks
// or extra goroutines, and add no cost to small requests. Connections that do not support deadlines are left unchanged.
//
// A deadline must not outlive its body or response, or it would abort a request that is merely waiting. net/http clears
// the read deadline at the end of the body and the write deadline at the end of the response, so this file never sets a
// read deadline after the body has ended.
const (
	// BodyTimeout is the idle timeout for a request body. Servers must use it as their ReadTimeout.
	BodyTimeout = 10 * time.Second
	// MinBodyRate is the minimum average transfer rate of a large body, in bytes per second.
	MinBodyRate = 64 << 10
	// ResponseChunk is the chunk size for large responses, in bytes.
	ResponseChunk = 64 << 10
	// ResponseTimeout is how long the client may take to read one chunk.
	ResponseTimeout = time.Minute
)

// initialBufferSize is the initial buffer size in [ReadBody], unless the body is known to be smaller.
const initialBufferSize = 32 << 10

// ReadBody reads r's body, which must not exceed limit bytes. It grows its buffer as data arrives, calling reserve with
// each new buffer size, so a client cannot consume much memory merely by announcing a large body. If reserve is nil,
// the body is charged to the request; see [RequestCharge.chargeBody]. Any error is either from reserve or a
// [*problem.Error].
func ReadBody(w http.ResponseWriter, r *http.Request, limit int64, reserve func(bytes int64) error) ([]byte, error) {
	charge := ChargeFromContext(r.Context())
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
		size = limit + 1 // Unknown length: read one extra byte to detect an oversized body.
	}

	in := BodyReader(w, r, limit)
	if err := reserve(min(size, initialBufferSize)); err != nil {
		return nil, err
	}
	buf := make([]byte, 0, min(size, initialBufferSize))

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
	_ = r.Body.Close() // Otherwise net/http tries to drain the body before responding.
	return buf, nil
}

func tooLarge(limit int64) error {
	return problem.Errorf(problem.TooLarge, "request body exceeds %d bytes", limit)
}

// BodyReader returns a reader for r's body that fails if the client sends too slowly. The caller must read at most
// limit bytes; the reader does not enforce this.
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

// timedBody reads a large body, extending the connection's read deadline before each read.
type timedBody struct {
	body     io.Reader
	control  *http.ResponseController
	deadline time.Time // for the whole body
	done     bool      // the body has ended, so a deadline would affect a later read by net/http
}

// Read implements [io.Reader].
func (b *timedBody) Read(p []byte) (n int, err error) {
	if !b.done {
		deadline := time.Now().Add(BodyTimeout)
		if b.deadline.Before(deadline) {
			deadline = b.deadline
		}
		_ = b.control.SetReadDeadline(deadline) // A broken connection fails the read too.
	}
	n, err = b.body.Read(p)
	b.done = err != nil
	return n, err
}

// ResetBodyDeadline gives the client BodyTimeout from now to send the body. A handler calls it after making the request
// wait, because the server's ReadTimeout keeps running in the meantime.
func ResetBodyDeadline(w http.ResponseWriter) {
	// A broken connection fails the next read too.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(BodyTimeout))
}

// BufferedBody wraps bytes that were already read as a request body for the next handler. [BodyReader] sets no
// deadlines for such a body, and [Forward] can replay it.
func BufferedBody(body []byte) io.ReadCloser { return bufferedBody{bytes.NewReader(body)} }

type bufferedBody struct{ *bytes.Reader }

// Close implements [io.Closer].
func (bufferedBody) Close() error { return nil }

// clone returns an independent reader for b's unread bytes.
func (b bufferedBody) clone() io.ReadCloser {
	remaining := *b.Reader
	return bufferedBody{&remaining}
}

// ResponseBodyWriter returns a writer for a response of size bytes, where a negative size means unknown. For a large or
// unknown size, writes fail if the client reads too slowly.
func ResponseBodyWriter(w http.ResponseWriter, size int) io.Writer {
	if size >= 0 && size <= ResponseChunk {
		return w
	}
	p := chunkWriter{w, http.NewResponseController(w), ResponseTimeout}
	if p.control.SetWriteDeadline(time.Now().Add(ResponseTimeout)) != nil {
		return w
	}
	return p
}

// chunkWriter writes a large response in chunks, each with its own deadline.
type chunkWriter struct {
	w       io.Writer
	control *http.ResponseController
	timeout time.Duration // for each chunk
}

// Write implements [io.Writer].
func (w chunkWriter) Write(b []byte) (int, error) { return writeChunks(w, b) }

// WriteString implements [io.StringWriter].
func (w chunkWriter) WriteString(s string) (int, error) { return writeChunks(w, s) }

func writeChunks[T string | []byte](p chunkWriter, data T) (sent int, err error) {
	for sent < len(data) && err == nil {
		_ = p.control.SetWriteDeadline(time.Now().Add(p.timeout)) // A broken connection fails the write too.
		var n int
		n, err = p.w.Write([]byte(data[sent:min(len(data), sent+ResponseChunk)]))
		sent += n
	}
	return sent, err
}
