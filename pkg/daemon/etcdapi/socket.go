package etcdapi

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coder/websocket"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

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
