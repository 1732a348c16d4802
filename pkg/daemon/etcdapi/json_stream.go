package etcdapi

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coder/websocket"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/web"
)

// maxStreamMessage bounds a message that a client sends on a JSON stream, in bytes. The two keys of a range take up
// to 3 KiB of it. These messages are not charged, because a connection has only one stream.
const maxStreamMessage = 16 << 10

// transport carries the messages of a [jsonStream]. read may run at the same time as the other methods. No other
// calls may overlap.
type transport interface {
	// read waits for the client's next message. It returns io.EOF if the client has sent all its messages.
	read() ([]byte, error)
	// write sends one message. It fails if the client does not take it within [sendTimeout].
	write(text []byte) error
	// finish ends the stream, and makes a pending read return soon. If err is not nil, the client receives it.
	finish(err error)
}

// jsonStream is a [grpc.ServerStream] whose messages are JSON. With it, the handler of a streaming call (watch,
// lease keep-alive, observe) runs unchanged over a [transport]: an HTTP request, or a WebSocket.
//
// The handlers expect two things of gRPC that a plain read does not give. RecvMsg must return when the context of
// the call ends, but a read of an HTTP body has no context. And the context must end when the client leaves, even
// while the handler is not receiving, but a WebSocket notices that only in a read. So RecvMsg does not read itself.
// A goroutine runs readLoop, which stays one message ahead of the handler, and RecvMsg selects on its channel.
//
// There is no lock. readLoop is the only reader of the transport. The handler is the only writer, and must not call
// SendMsg concurrently, as in gRPC. serveStream calls finish after the handler has returned. It then waits for
// readLoop, because net/http forbids reading a body after the HTTP handler has returned.
//
// A message that is malformed or too long ends the call, once the handler has answered those before it. A handler may
// return another error than that of RecvMsg. So the stream keeps that error, and serveStream sends it to the client.
type jsonStream struct {
	grpc.ServerStream // nil: the handlers use only Context, RecvMsg and SendMsg
	transport
	call     *call
	ctx      context.Context
	received chan readResult       // from readLoop to RecvMsg
	failure  atomic.Pointer[error] // the error of RecvMsg, which may run in another goroutine than the handler
}

// readResult is what one read of a transport has returned.
type readResult struct {
	text []byte
	err  error
}

// serveStream runs the handler of a streaming call over t, and then finishes t.
func (a *API) serveStream(ctx context.Context, m *method, t transport) {
	if err := a.authorize(ctx, m); err != nil {
		t.finish(err)
		return
	}
	ctx, c := a.newJSONCall(ctx)
	defer c.memory.Release()
	s := &jsonStream{transport: t, call: c, received: make(chan readResult)}
	s.ctx, c.cancel = context.WithCancelCause(ctx) // A cause that is a gRPC status is sent to the client.
	c.stream = s
	var reading sync.WaitGroup
	reading.Go(s.readLoop)
	err := explainUnimplemented(m.name, m.stream(m.service, s))
	if failure := s.failure.Load(); failure != nil {
		c.cancel(*failure)
	}
	if cause := context.Cause(s.ctx); cause != nil {
		if _, isStatus := status.FromError(cause); isStatus {
			err = cause
		}
	}
	t.finish(err)
	c.cancel(nil)
	reading.Wait()
}

// readLoop passes the client's messages to RecvMsg, until a read fails or the call ends.
func (s *jsonStream) readLoop() {
	for {
		text, err := s.read()
		select {
		case s.received <- readResult{text, err}:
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
	var next readResult
	select {
	case next = <-s.received:
	case <-s.ctx.Done():
		return status.FromContextError(s.ctx.Err()).Err() // as package grpc
	}
	err := next.err
	if err == nil {
		err = decodeJSON(next.text, to)
	}
	if err != nil && !errors.Is(err, io.EOF) {
		s.failure.Store(&err)
	}
	return err
}

// SendMsg implements [grpc.ServerStream].
func (s *jsonStream) SendMsg(response any) error { return s.call.sendCharged(response) }

// send implements [sender]. The answer is written before send returns, so it can stay in paid.
func (s *jsonStream) send(response proto.Message, reserved *quota.Charge) error {
	text, err := encodeJSON(s.ctx, `{"result":`, response, reserved)
	if err != nil {
		return err
	}
	return s.write(append(text, '}'))
}

// errorMessage returns the last message of a stream that fails. Versions of etcd have used two forms, and the
// message has the fields of both. The field "code" belongs to the newer one.
func errorMessage(err error) []byte {
	s, code := statusOf(err)
	text, _ := json.Marshal(map[string]any{"error": map[string]any{ // it never fails
		"code":        s.Code(),
		"grpc_code":   s.Code(),
		"http_code":   code,
		"http_status": http.StatusText(code),
		"message":     s.Message(),
	}})
	return text
}

// lingerTimeout is how long net/http may read the rest of a body after the answer. If the connection were closed
// at once, the client could lose the answer.
const lingerTimeout = time.Second

// httpTransport is the [transport] over one HTTP request. The body has one JSON message after another, and each
// answer is a line. The client may send more messages after it has read answers. It may pause between two messages
// for as long as it likes, but not before the first one, and not within one.
type httpTransport struct {
	w          http.ResponseWriter
	controller *http.ResponseController

	// Only the goroutine that reads uses these fields.
	body    io.Reader
	decoder *json.Decoder // reads the body through [httpTransport.Read]
	left    int           // how many more bytes the decoder may read for the current message
	idle    bool          // the decoder waits between two messages, so reads have no deadline

	bodyDone atomic.Bool // the body was read to its end
	finished atomic.Bool // finish was called, so reads must fail
	started  bool        // the first line was written; only write and finish use this
}

func newHTTPTransport(w http.ResponseWriter, r *http.Request) *httpTransport {
	t := &httpTransport{w: w, controller: http.NewResponseController(w), body: r.Body}
	t.decoder = json.NewDecoder(t)
	_ = t.controller.EnableFullDuplex() // Otherwise the first answer would discard the rest of the body.
	return t
}

func (t *httpTransport) read() ([]byte, error) {
	t.left = maxStreamMessage
	t.idle = t.decoder.InputOffset() > 0 // The first message must come at once.
	t.decoder.More()                     // This waits for the first byte of the message.
	t.idle = false
	var text json.RawMessage
	err := t.decoder.Decode(&text)
	var syntax *json.SyntaxError
	switch {
	case err == nil && len(text) <= maxStreamMessage, errors.Is(err, io.EOF):
		return text, err
	case err == nil, errors.Is(err, errTooLong):
		return nil, invalidArgument("stream message too long: the limit is %d bytes", maxStreamMessage)
	case errors.As(err, &syntax), errors.Is(err, io.ErrUnexpectedEOF):
		return nil, invalidArgument("invalid JSON in request body: %v", err)
	}
	return nil, invalidArgument("read request body: %v", err)
}

var errTooLong = errors.New("message too long")

// Read implements [io.Reader] for the decoder. It enforces the size of a message, and the deadline for its next bytes.
func (t *httpTransport) Read(p []byte) (int, error) {
	if t.left == 0 {
		return 0, errTooLong
	}
	// After the end of the body, net/http reads the connection itself. A deadline would make it end the request.
	if !t.bodyDone.Load() {
		deadline := time.Now().Add(web.BodyTimeout)
		if t.idle {
			deadline = time.Time{}
		}
		_ = t.controller.SetReadDeadline(deadline) // an error shows at the read
	}
	// This check must come second, because the deadline above may have replaced the one that finish has set.
	if t.finished.Load() {
		return 0, io.ErrClosedPipe
	}
	n, err := t.body.Read(p[:min(len(p), t.left)])
	t.left -= n
	if errors.Is(err, io.EOF) {
		t.bodyDone.Store(true)
	}
	return n, err
}

func (t *httpTransport) write(text []byte) error {
	if !t.started {
		t.started = true
		t.w.Header().Set("Content-Type", "application/json")
		t.closeIfBodyUnread()
	}
	// net/http lifts this deadline at the end of the answer.
	if err := t.controller.SetWriteDeadline(time.Now().Add(sendTimeout)); err != nil {
		return err
	}
	if _, err := t.w.Write(append(text, '\n')); err != nil {
		return err
	}
	return t.controller.Flush()
}

// closeIfBodyUnread makes net/http close the connection after the answer, if the body was not read to its end. The
// rest of the body must not be mistaken for the next request. All other connections are kept alive on purpose.
// Python's HTTP client gives up the socket of an answer with "Connection: close". Patroni needs that socket to
// interrupt a watch at a dead machine.
func (t *httpTransport) closeIfBodyUnread() {
	if !t.bodyDone.Load() {
		t.w.Header().Set("Connection", "close")
	}
}

func (t *httpTransport) finish(err error) {
	switch {
	case err != nil && t.started:
		_ = t.write(errorMessage(err)) // the client may be gone
	case err != nil:
		t.closeIfBodyUnread()
		sendError(t.w, err)
	}
	t.finished.Store(true)
	if !t.bodyDone.Load() {
		_ = t.controller.SetReadDeadline(time.Now().Add(lingerTimeout)) // an error means that the connection has ended
	}
}

// socketTransport is the [transport] over a WebSocket. Each message is a text frame, in both directions.
type socketTransport struct {
	conn   *websocket.Conn
	ctx    context.Context    // of the HTTP request; it outlasts the call, so that finish can still write
	cancel context.CancelFunc // ends the call
	// reads is incremented at the beginning and at the end of each read. It is odd while a read is under way.
	reads atomic.Int64
}

// wantsSocket reports whether a request asks for an upgrade to a WebSocket.
func wantsSocket(r *http.Request) bool {
	return r.Method == http.MethodGet && strings.EqualFold(r.Header.Get("Upgrade"), "websocket")
}

// serveSocket upgrades a request to a WebSocket, and serves a streaming call on it until one side closes it.
func (a *API) serveSocket(w http.ResponseWriter, r *http.Request, m *method) {
	if a.stopping.Err() != nil || !a.detached.TryRLock() {
		sendError(w, rpctypes.ErrGRPCStopped)
		return
	}
	defer a.detached.RUnlock()
	conn, err := websocket.Accept(w, r, &websocket.AcceptOptions{
		InsecureSkipVerify: true, // Package access has checked the origin and the password.
		Subprotocols:       []string{"Bearer"},
	})
	if err != nil {
		return // Accept has sent the error.
	}
	conn.SetReadLimit(maxStreamMessage)
	s := &socketTransport{conn: conn, ctx: r.Context()}
	ctx, cancel := context.WithCancel(r.Context())
	s.cancel = cancel
	var pinging sync.WaitGroup
	pinging.Go(func() { s.pingLoop(ctx) })
	a.serveStream(ctx, m, s)
	cancel()
	pinging.Wait()
}

// read also answers the client's pings. It writes each pong before it reads on, so pongs do not pile up.
func (s *socketTransport) read() ([]byte, error) {
	s.reads.Add(1)
	defer s.reads.Add(1)
	_, text, err := s.conn.Read(s.ctx)
	if err != nil {
		s.cancel() // The client has closed the connection, or violated the protocol.
	}
	return text, err
}

func (s *socketTransport) write(text []byte) error {
	ctx, cancel := context.WithTimeout(s.ctx, sendTimeout)
	defer cancel()
	return s.conn.Write(ctx, websocket.MessageText, text)
}

func (s *socketTransport) finish(err error) {
	if err != nil {
		_ = s.write(errorMessage(err)) // the client may be gone
	}
	_ = s.conn.Close(websocket.StatusNormalClosure, "") // This waits a few seconds at most for the client.
}

// pingLoop pings the client until ctx ends, and ends the call if the client does not answer.
func (s *socketTransport) pingLoop(ctx context.Context) {
	ticker := time.NewTicker(pingInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		before := s.reads.Load()
		pingCtx, cancel := context.WithTimeout(ctx, pingTimeout)
		err := s.conn.Ping(pingCtx)
		cancel()
		// Only a read can receive the pong, and readLoop does not read while the handler is busy. So a timeout
		// proves that the client is gone only if one read was under way for the whole time.
		unseen := errors.Is(err, context.DeadlineExceeded) && (before%2 == 0 || s.reads.Load() != before)
		if err != nil && !unseen {
			s.cancel()
			_ = s.conn.CloseNow() // The connection may be closed already.
			return
		}
	}
}
