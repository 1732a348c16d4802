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

	"understudy.example/pkg/transport/web"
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

// socket is the transport of a WebSocket. Each message is a frame of text, both ways.
type socket struct {
	conn  *websocket.Conn
	ctx   context.Context // of the connection
	leave context.CancelFunc
	// reads counts the beginnings and the ends of reads: while it is odd, one is under way.
	reads atomic.Int64
}

// wantsSocket returns true for the request that begins a WebSocket.
func wantsSocket(r *http.Request) bool {
	return r.Method == http.MethodGet && strings.EqualFold(r.Header.Get("Upgrade"), "websocket")
}

// serveSocket answers the messages of a WebSocket until one side closes it.
func (a *API) serveSocket(w http.ResponseWriter, r *http.Request, call *jsonCall) {
	if a.ending.Err() != nil || !a.sockets.TryRLock() {
		sendError(w, rpctypes.ErrGRPCStopped)
		return
	}
	defer a.sockets.RUnlock()
	conn, err := websocket.Accept(w, r, &websocket.AcceptOptions{ // package access checks the origin and the password
		InsecureSkipVerify: true, Subprotocols: []string{"Bearer"},
	})
	if err != nil {
		return // it was answered
	}
	conn.SetReadLimit(maxMessage)
	s := &socket{conn: conn, ctx: r.Context()}
	ctx, leave := context.WithCancel(r.Context())
	s.leave = leave
	var pinging sync.WaitGroup
	pinging.Go(func() { s.ping(ctx) })
	a.serveStream(ctx, call, s)
	leave()
	pinging.Wait()
}

func (s *socket) read() ([]byte, error) {
	s.reads.Add(1)
	_, text, err := s.conn.Read(s.ctx)
	s.reads.Add(1)
	if err != nil {
		s.leave() // the client has closed the connection, or sent what it must not
	}
	return text, err
}

func (s *socket) write(text []byte) error {
	ctx, cancel := context.WithTimeout(s.ctx, sendTimeout)
	defer cancel()
	return s.conn.Write(ctx, websocket.MessageText, text)
}

func (s *socket) finish(err error) {
	if err != nil {
		_ = s.write(errorMessage(err)) // the client may be gone
	}
	_ = s.conn.Close(websocket.StatusNormalClosure, "") // it waits for the client's answer, but not for long
}

// ping finds out whether the client is still there, and ends the call if it is not.
func (s *socket) ping(ctx context.Context) {
	every := time.NewTicker(pingEvery)
	defer every.Stop()
	for {
		select {
		case <-every.C:
		case <-ctx.Done():
			return
		}
		before := s.reads.Load()
		wait, cancel := context.WithTimeout(ctx, pingTimeout)
		err := s.conn.Ping(wait)
		cancel()
		// Only a read sees the answer, and there is none while the call works on a message.
		unseen := errors.Is(err, context.DeadlineExceeded) && (before%2 == 0 || s.reads.Load() != before)
		if err != nil && !unseen {
			s.leave()
			_ = s.conn.CloseNow() // it has ended
			return
		}
	}
}
