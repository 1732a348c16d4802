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
	"understudy.example/pkg/transport/httpx"
)

// maxStreamMessageBytes limits a client message on a JSON stream, in bytes. A range's two keys take up to 22 KiB. These
// messages are not charged, because a connection carries only one stream.
const maxStreamMessageBytes = 24 << 10

// transport carries the messages of a [jsonStream]. read may run concurrently with the other methods; no other calls
// may overlap.
type transport interface {
	// read blocks for the client's next message. It returns io.EOF after the last one.
	read() ([]byte, error)
	// write sends one message. It fails if the client does not read it within [sendTimeout].
	write(data []byte) error
	// finish closes the stream and promptly unblocks a pending read. A non-nil err is sent to the client.
	finish(err error)
}

// jsonStream is a [grpc.ServerStream] with JSON messages. It lets streaming handlers (watch, lease keepalive, observe)
// run unchanged over a [transport]: an HTTP request or a WebSocket.
//
// Handlers rely on two gRPC guarantees that a plain read does not provide. RecvMsg must return when the call's context
// is done, but reading an HTTP body takes no context. The context must also be canceled when the client disconnects,
// even while the handler is not receiving, but a WebSocket detects that only during a read. A separate goroutine
// therefore runs readLoop one message ahead of the handler, and RecvMsg selects on its channel.
//
// No lock is needed. readLoop is the transport's only reader, and the handler is its only writer and, as in gRPC, must
// not call SendMsg concurrently. serveStream calls finish after the handler returns, then waits for readLoop, because
// net/http forbids reading a body after the HTTP handler has returned.
//
// A malformed or oversized message terminates the call once the handler has responded to the preceding ones. The
// handler may return a different error from RecvMsg's, so the stream records that error for serveStream to send.
type jsonStream struct {
	grpc.ServerStream // nil: handlers use only Context, RecvMsg and SendMsg
	transport
	call     *call
	ctx      context.Context
	received chan readResult       // from readLoop to RecvMsg
	failure  atomic.Pointer[error] // error from RecvMsg, which may run outside the handler goroutine
}

// readResult is the result of one transport read.
type readResult struct {
	data []byte
	err  error
}

// serveStream runs a streaming handler over t, then finishes t.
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
	var wg sync.WaitGroup
	wg.Go(s.readLoop)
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
	wg.Wait()
}

// readLoop feeds the client's messages to RecvMsg until a read fails or the call is canceled.
func (s *jsonStream) readLoop() {
	for {
		data, err := s.read()
		select {
		case s.received <- readResult{data, err}:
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
func (s *jsonStream) RecvMsg(dst any) error {
	var next readResult
	select {
	case next = <-s.received:
	case <-s.ctx.Done():
		return status.FromContextError(s.ctx.Err()).Err() // as package grpc does
	}
	err := next.err
	if err == nil {
		err = decodeJSON(next.data, dst)
	}
	if err != nil && !errors.Is(err, io.EOF) {
		s.failure.Store(&err)
	}
	return err
}

// SendMsg implements [grpc.ServerStream].
func (s *jsonStream) SendMsg(response any) error { return s.call.sendCharged(response) }

// send implements [sender]. The write is synchronous, so the charge can stay in reserved.
func (s *jsonStream) send(response proto.Message, reserved *quota.Charge) error {
	data, err := encodeJSON(s.ctx, `{"result":`, response, reserved)
	if err != nil {
		return err
	}
	return s.write(append(data, '}'))
}

// errorMessage returns the final message of a failed stream. etcd versions have used two formats, so it includes the
// fields of both; "code" belongs to the newer one.
func errorMessage(err error) []byte {
	s, code := errorStatus(err)
	data, _ := json.Marshal(map[string]any{"error": map[string]any{ // cannot fail
		"code":        s.Code(),
		"grpc_code":   s.Code(),
		"http_code":   code,
		"http_status": http.StatusText(code),
		"message":     s.Message(),
	}})
	return data
}

// lingerTimeout is how long net/http may drain the body after the response. Closing the connection immediately could
// make the client lose the response.
const lingerTimeout = time.Second

// httpTransport is a [transport] over one HTTP request. The body is a sequence of JSON messages, and each response is
// one line. The client may keep sending after it has read responses. It may pause indefinitely between messages, but
// not before the first or within one.
type httpTransport struct {
	w          http.ResponseWriter
	controller *http.ResponseController

	// These fields are owned by the reader goroutine.
	body      io.Reader
	decoder   *json.Decoder // reads the body through [httpTransport.Read]
	remaining int           // remaining byte budget for the current message
	idle      bool          // the decoder is between messages, so reads have no deadline

	bodyDone atomic.Bool // the body has reached EOF
	finished atomic.Bool // finish was called, so reads must fail
	started  bool        // the first line was written; used only by write and finish
}

func newHTTPTransport(w http.ResponseWriter, r *http.Request) *httpTransport {
	t := &httpTransport{w: w, controller: http.NewResponseController(w), body: r.Body}
	t.decoder = json.NewDecoder(t)
	_ = t.controller.EnableFullDuplex() // Otherwise the first response would discard the rest of the body.
	return t
}

func (t *httpTransport) read() ([]byte, error) {
	t.remaining = maxStreamMessageBytes
	t.idle = t.decoder.InputOffset() > 0 // The first message must arrive immediately.
	t.decoder.More()                     // Block until the message's first byte arrives.
	t.idle = false
	var data json.RawMessage
	err := t.decoder.Decode(&data)
	var syntax *json.SyntaxError
	switch {
	case err == nil && len(data) <= maxStreamMessageBytes, errors.Is(err, io.EOF):
		return data, err
	case err == nil, errors.Is(err, errTooLong):
		return nil, invalidArgument("stream message too long: the limit is %d bytes", maxStreamMessageBytes)
	case errors.As(err, &syntax), errors.Is(err, io.ErrUnexpectedEOF):
		return nil, invalidArgument("invalid JSON in request body: %v", err)
	}
	return nil, invalidArgument("read request body: %v", err)
}

var errTooLong = errors.New("message too long")

// Read implements [io.Reader] for the decoder, enforcing the message size limit and the read deadline.
func (t *httpTransport) Read(p []byte) (int, error) {
	if t.remaining == 0 {
		return 0, errTooLong
	}
	// After the body's EOF, net/http reads the connection itself, and a deadline would make it cancel the request.
	if !t.bodyDone.Load() {
		deadline := time.Now().Add(httpx.BodyTimeout)
		if t.idle {
			deadline = time.Time{}
		}
		_ = t.controller.SetReadDeadline(deadline) // an error surfaces in the read
	}
	// Check this second, because the deadline above may have overwritten the one set by finish.
	if t.finished.Load() {
		return 0, io.ErrClosedPipe
	}
	n, err := t.body.Read(p[:min(len(p), t.remaining)])
	t.remaining -= n
	if errors.Is(err, io.EOF) {
		t.bodyDone.Store(true)
	}
	return n, err
}

func (t *httpTransport) write(data []byte) error {
	if !t.started {
		t.started = true
		t.w.Header().Set("Content-Type", "application/json")
		t.w.Header().Set("X-Accel-Buffering", "no") // for nginx
		t.closeIfBodyUnread()
	}
	// net/http clears this deadline when the response completes.
	if err := t.controller.SetWriteDeadline(time.Now().Add(sendTimeout)); err != nil {
		return err
	}
	if _, err := t.w.Write(append(data, '\n')); err != nil {
		return err
	}
	return t.controller.Flush()
}

// closeIfBodyUnread makes net/http close the connection after the response if the body was not fully read, so that the
// remainder is not parsed as the next request. Other connections are deliberately kept alive: Python's HTTP client
// detaches the socket from a response with "Connection: close", and Patroni needs that socket to interrupt a watch on a
// dead machine.
func (t *httpTransport) closeIfBodyUnread() {
	if !t.bodyDone.Load() {
		t.w.Header().Set("Connection", "close")
	}
}

func (t *httpTransport) finish(err error) {
	switch {
	case err != nil && t.started:
		_ = t.write(errorMessage(err)) // the client may have disconnected
	case err != nil:
		t.closeIfBodyUnread()
		sendError(t.w, err)
	}
	t.finished.Store(true)
	if !t.bodyDone.Load() {
		_ = t.controller.SetReadDeadline(time.Now().Add(lingerTimeout)) // fails only if already closed
	}
}

// wsTransport is a [transport] over a WebSocket, with one text frame per message in both directions.
type wsTransport struct {
	conn   *websocket.Conn
	ctx    context.Context    // the HTTP request's context; outlives the call so that finish can write
	cancel context.CancelFunc // cancels the call
	// reads is incremented before and after each read, so it is odd while a read is in progress.
	reads atomic.Int64
}

// isWebSocketUpgrade reports whether r requests a WebSocket upgrade.
func isWebSocketUpgrade(r *http.Request) bool {
	return r.Method == http.MethodGet && strings.EqualFold(r.Header.Get("Upgrade"), "websocket")
}

// serveWebSocket upgrades r to a WebSocket and serves a streaming call on it until either side closes it.
func (a *API) serveWebSocket(w http.ResponseWriter, r *http.Request, m *method) {
	if !a.addDetached() {
		sendError(w, rpctypes.ErrGRPCStopped)
		return
	}
	defer a.detached.Done()
	conn, err := websocket.Accept(w, r, &websocket.AcceptOptions{
		InsecureSkipVerify: true, // Package access has checked the origin and the password.
		Subprotocols:       []string{"Bearer"},
	})
	if err != nil {
		return // Accept has written the error response.
	}
	conn.SetReadLimit(maxStreamMessageBytes)
	s := &wsTransport{conn: conn, ctx: r.Context()}
	ctx, cancel := context.WithCancel(r.Context())
	s.cancel = cancel
	var wg sync.WaitGroup
	wg.Go(func() { s.pingLoop(ctx) })
	a.serveStream(ctx, m, s)
	cancel()
	wg.Wait()
}

// read also responds to pings. Each pong is written before reading continues, so pongs cannot accumulate.
func (t *wsTransport) read() ([]byte, error) {
	t.reads.Add(1)
	defer t.reads.Add(1)
	_, data, err := t.conn.Read(t.ctx)
	if err != nil {
		t.cancel() // The client closed the connection or violated the protocol.
	}
	return data, err
}

func (t *wsTransport) write(data []byte) error {
	ctx, cancel := context.WithTimeout(t.ctx, sendTimeout)
	defer cancel()
	return t.conn.Write(ctx, websocket.MessageText, data)
}

func (t *wsTransport) finish(err error) {
	if err != nil {
		_ = t.write(errorMessage(err)) // the client may have disconnected
	}
	_ = t.conn.Close(websocket.StatusNormalClosure, "") // Blocks for a few seconds at most.
}

// pingLoop pings the client until ctx is done, and cancels the call if the client does not respond.
func (t *wsTransport) pingLoop(ctx context.Context) {
	ticker := time.NewTicker(pingInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		before := t.reads.Load()
		pingCtx, cancel := context.WithTimeout(ctx, pingTimeout)
		err := t.conn.Ping(pingCtx)
		cancel()
		// Only a read can receive the pong, and readLoop does not read while the handler is busy. A timeout therefore
		// proves that the client is gone only if a single read spanned the whole wait.
		inconclusive := errors.Is(err, context.DeadlineExceeded) && (before%2 == 0 || t.reads.Load() != before)
		if err != nil && !inconclusive {
			t.cancel()
			_ = t.conn.CloseNow() // The connection may already be closed.
			return
		}
	}
}
