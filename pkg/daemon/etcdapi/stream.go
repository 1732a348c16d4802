package etcdapi

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

// maxMessage is the most bytes of a message of a stream. Two of the longest keys take 3 KiB of it.
const maxMessage = 16 << 10

// transport carries the messages of a stream as JSON. read may run beside the other methods.
type transport interface {
	// read waits for the next message. The error is io.EOF when the client has sent all, and
	// otherwise what was wrong.
	read() ([]byte, error)
	write(text []byte) error
	// finish ends the stream, and read with it. err is nil, or the reason for the client.
	finish(err error)
}

// jsonStream is a stream of package grpc whose messages are JSON.
type jsonStream struct {
	grpc.ServerStream // nil: only the methods below are used
	transport
	api     *API
	ctx     context.Context
	refuse  context.CancelCauseFunc // ends the call with an error for the client
	arrived chan arrival
}

// arrival is what read has returned.
type arrival struct {
	text []byte
	err  error
}

// serveStream carries out a call until ctx ends.
func (a *API) serveStream(ctx context.Context, call *jsonCall, t transport) {
	ctx = abortable(ctx)
	defer abort(ctx)
	s := &jsonStream{transport: t, api: a, arrived: make(chan arrival)}
	s.ctx, s.refuse = context.WithCancelCause(ctx)
	var reading sync.WaitGroup
	reading.Go(s.pump)
	err := missing(call.name, call.stream(call.service, s))
	if why := context.Cause(s.ctx); why != nil {
		if _, ours := status.FromError(why); ours {
			err = why
		}
	}
	t.finish(err)
	s.refuse(nil)
	reading.Wait()
}

// pump reads one message ahead. So it also notices that the client has left.
func (s *jsonStream) pump() {
	for {
		text, err := s.read()
		select {
		case s.arrived <- arrival{text, err}:
		case <-s.ctx.Done():
			return
		}
		if err != nil {
			return
		}
	}
}

// Context implements [grpc.ServerStream].
func (s *jsonStream) Context() context.Context { return s.ctx }

// RecvMsg implements [grpc.ServerStream].
func (s *jsonStream) RecvMsg(to any) error {
	var next arrival
	select {
	case next = <-s.arrived:
	case <-s.ctx.Done():
		return status.FromContextError(s.ctx.Err()).Err() // as package grpc
	}
	err := next.err
	if err == nil {
		err = decode(next.text, to)
	}
	if err != nil && !errors.Is(err, io.EOF) {
		s.refuse(err)
	}
	return err
}

// SendMsg implements [grpc.ServerStream].
func (s *jsonStream) SendMsg(answer any) error {
	m := s.api.opts.Budget.Memory()
	defer m.Release()
	text, err := encode(s.ctx, []byte(`{"result":`), answer, &m)
	if err != nil {
		return err
	}
	return s.write(append(text, '}'))
}

// errorMessage returns the last message of a stream that fails. etcd has had two forms: code is of the
// newer one.
func errorMessage(err error) []byte {
	s, code := statusOf(err)
	text, _ := json.Marshal(map[string]any{"error": map[string]any{ // it never fails
		"code": s.Code(), "grpc_code": s.Code(), "http_code": code, "http_status": http.StatusText(code), "message": s.Message(),
	}})
	return text
}
