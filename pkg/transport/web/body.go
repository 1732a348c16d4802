package web

import (
	"errors"
	"io"
	"net/http"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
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
