package rpc

import (
	"context"
	"net/http"
	"sync"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
)

// Services are what a server calls.
type Services struct {
	// Local answers calls that must end here. Any may pass them on to the primary.
	Local, Any kv.Service
	// Serves returns nil if Local is the primary of a map and serves; with forward, if Any
	// knows it.
	Serves func(ctx context.Context, id protocol.MapID, forward bool) error
	// Users checks the rights for each call; nil: everybody may do everything.
	Users *access.Users
}

// Server is the accepting end of connections: an [http.Handler] for [Path]. Its methods may
// be called at the same time.
type Server struct {
	services Services
	budget   *quota.Budget
	log      zerolog.Logger
	answers  sync.Pool     // of *answer
	users    quota.Limit   // for their calls
	stop     chan struct{} // closed when the connections are to end
	ending   sync.Once     // of stop

	mu      sync.Mutex // guards the fields below
	conns   map[*serverConn]struct{}
	closing bool          // takes no more calls
	empty   chan struct{} // closed when it is closing and no connection is left
}

// NewServer returns a server. A call is there as a whole before a service is asked. Its
// context ends when the caller's does, with the caller's deadline, and when the connection
// breaks.
func NewServer(s Services, b *quota.Budget, log zerolog.Logger) *Server {
	return &Server{
		services: s, budget: b, log: log, users: quota.Limit{Name: "calls under way", PerClient: MaxInFlight}, stop: make(chan struct{}),
		conns: map[*serverConn]struct{}{}, empty: make(chan struct{}),
	}
}

// ServeHTTP takes the connection over and serves it to its end.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// It has the peer, and the user. Without encryption, a monitor that passes requests on looks like
	// any client. So its address has no share.
	ctx, cancel := context.WithCancel(access.WithAddress(context.WithoutCancel(r.Context()), ""))
	defer cancel()
	c := s.newConn(ctx)
	if !s.admit(c) {
		web.WriteError(w, problem.Errorf(problem.NoPrimary, "this process is stopping"))
		return
	}
	defer s.remove(c)
	conn, in, err := frame.Accept(w, r, Protocol)
	if err != nil {
		s.log.Warn().Err(err).Msg("connection not opened")
		return
	}
	c.open(conn, in)
	// The port is served no longer, or the user may do nothing any more.
	defer context.AfterFunc(r.Context(), func() { c.end(ErrClosed) })()
	cause := c.serve(c.take)
	cancel()
	c.wait.Wait()
	c.dropAll()
	s.log.Debug().Err(cause).Str("peer", r.RemoteAddr).Msg("connection ended")
}

// Shutdown takes no more calls, lets those in flight end until ctx does, and
// closes the connections. It returns when nothing is left of them, and the
// context's error if calls had to be ended for it.
func (s *Server) Shutdown(ctx context.Context) error {
	s.mu.Lock()
	if !s.closing {
		s.closing = true
		s.checkEmpty()
	}
	for c := range s.conns {
		c.leave()
	}
	s.mu.Unlock()
	var err error
	select {
	case <-s.empty: // the clients close what they no longer use
	case <-ctx.Done():
		err = ctx.Err()
	}
	s.ending.Do(func() { close(s.stop) })
	<-s.empty
	return err
}

// Close ends all connections and waits for the handlers, whose contexts end.
func (s *Server) Close() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_ = s.Shutdown(ctx) // says only that it did not wait
}

// admit notes a connection that begins.
func (s *Server) admit(c *serverConn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return false
	}
	s.conns[c] = struct{}{}
	return true
}

func (s *Server) remove(c *serverConn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
	s.checkEmpty()
}

func (s *Server) checkEmpty() {
	if s.closing && len(s.conns) == 0 {
		close(s.empty)
	}
}
