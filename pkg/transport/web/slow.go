package web

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

// A client may be gone without closing its connection. So a body that does not come, and an answer
// that is not read, end after a while.
//
// This relies on net/http, which lifts the deadline for reading at the end of the body, and the one
// for writing at the end of the answer. Connections without deadlines are left as they are.
const (
	// BodyPatience is how long the next bytes of a body may take. Servers have it as their
	// ReadTimeout, so that small bodies cost nothing more.
	BodyPatience = 10 * time.Second
	// BodyRate is the least speed of a large body besides that, in bytes a second.
	BodyRate = 64 << 10
	// AnswerPiece is the size of the pieces of an answer, in bytes.
	AnswerPiece = 64 << 10
	// AnswerPatience is how long the client may take to read a piece.
	AnswerPatience = time.Minute
)

// ReadBody reads the body of r, of at most limit bytes. It calls take for memory as the bytes arrive: a
// body that was only announced takes none. The error is that of take, or a [problem.Error]. take may
// be nil.
func ReadBody(w http.ResponseWriter, r *http.Request, limit int64, take func(bytes int64) error) ([]byte, error) {
	if take == nil {
		take = func(int64) error { return nil }
	}
	size := r.ContentLength
	switch {
	case size > limit:
		return nil, tooLarge(limit)
	case size == 0:
		return nil, nil
	case size < 0:
		size = limit + 1 // it is not known: one byte more shows that it is too long
	}
	in := Body(w, r, limit)
	buf := make([]byte, 0, min(size, quota.SmallRequest))
	if err := take(int64(cap(buf))); err != nil {
		return nil, err
	}
	for int64(len(buf)) < size {
		if len(buf) == cap(buf) {
			grown := min(size, 4*int64(cap(buf)))
			if err := take(grown); err != nil {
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
			return nil, problem.Errorf(problem.BadRequest, "the body could not be read to its end: %v", err)
		}
	}
	if int64(len(buf)) > limit {
		return nil, tooLarge(limit)
	}
	_ = r.Body.Close() // else net/http looks for more of it before it answers
	return buf, nil
}

func tooLarge(limit int64) error {
	return problem.Errorf(problem.TooLarge, "the body is over %d bytes", limit)
}

// Body returns the body of r for reading. The caller reads at most limit bytes of it. A read that
// waits for too long ends with an error.
func Body(w http.ResponseWriter, r *http.Request, limit int64) io.Reader {
	size := r.ContentLength
	switch _, here := r.Body.(whole); {
	case here, size >= 0 && size <= BodyRate:
		return r.Body // in one second, beside the patience
	case size < 0 || size > limit:
		size = limit
	}
	a := &arriving{from: r.Body, to: http.NewResponseController(w)}
	a.last = time.Now().Add(BodyPatience + time.Duration(size)*time.Second/BodyRate)
	return a
}

// arriving reads a body that may take a while.
type arriving struct {
	from  io.Reader
	to    *http.ResponseController
	last  time.Time // by which all of it is to be here
	ended bool      // from then on the connection is read for another reason
}

// Read implements [io.Reader].
func (a *arriving) Read(p []byte) (n int, err error) {
	if !a.ended {
		by := time.Now().Add(BodyPatience)
		if a.last.Before(by) {
			by = a.last
		}
		_ = a.to.SetReadDeadline(by) // an error shows at the read
	}
	n, err = a.from.Read(p)
	a.ended = err != nil
	return n, err
}

// RenewBody starts the time for a small body anew, if the server did not read it at once.
func RenewBody(w http.ResponseWriter) {
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(BodyPatience)) // an error shows at the read
}

// WholeBody returns a body that was read, so that the next handler can read it again.
func WholeBody(body []byte) io.ReadCloser { return whole{bytes.NewReader(body)} }

type whole struct{ *bytes.Reader }

// Close implements [io.Closer].
func (whole) Close() error { return nil }

// again returns what is left of the body, which stays unread.
func (b whole) again() io.ReadCloser {
	left := *b.Reader
	return whole{&left}
}

// Answer returns where an answer with so many bytes is to be written; a negative size
// is not known. A write that waits for too long ends with an error.
func Answer(w http.ResponseWriter, size int) io.Writer {
	if size >= 0 && size <= AnswerPiece {
		return w
	}
	o := outlet{w, http.NewResponseController(w)}
	if o.to.SetWriteDeadline(time.Now().Add(AnswerPatience)) != nil {
		return w
	}
	return o
}

// outlet sends a long answer, in pieces.
type outlet struct {
	w  io.Writer
	to *http.ResponseController
}

// Write implements [io.Writer].
func (o outlet) Write(b []byte) (int, error) { return send(o, b) }

// WriteString implements [io.StringWriter].
func (o outlet) WriteString(s string) (int, error) { return send(o, s) }

func send[T string | []byte](o outlet, data T) (sent int, err error) {
	for sent < len(data) && err == nil {
		_ = o.to.SetWriteDeadline(time.Now().Add(AnswerPatience)) // an error shows at the write
		var n int
		n, err = o.w.Write([]byte(data[sent:min(len(data), sent+AnswerPiece)]))
		sent += n
	}
	return sent, err
}
