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

// maxKeptAnswer is the capacity in bytes up to which the buffer of an answer is reused.
const maxKeptAnswer = 2 * maxPart

// Services execute the calls that a [Server] receives. They are called concurrently, and only for a call that has
// arrived completely. Their context ends at the caller's deadline, when the caller cancels, and when the connection
// ends.
type Services struct {
	// Local executes the calls that the replica in this process must answer.
	Local kv.Service
	// Any executes the calls that may be forwarded to the primary.
	Any kv.Service
	// Serves returns nil if Local is the primary of a map, and serves. With forward, it returns nil if Any can reach
	// such a primary.
	Serves func(ctx context.Context, id protocol.MapID, forward bool) error
	// Users checks the rights for each call. If it is nil, all calls are allowed.
	Users *access.Users
}

// Server accepts connections and serves their calls. It is the [http.Handler] for [Path]. Its methods may be called
// concurrently.
type Server struct {
	services    Services
	budget      *quota.Budget
	log         zerolog.Logger
	freeBuffers sync.Pool     // of *[]byte, for answers
	userCalls   quota.Limit   // bounds the calls of each user, on all connections together
	stop        chan struct{} // closed to end all connections
	stopOnce    sync.Once

	mu      sync.Mutex // guards the fields below; taken before the mutex of a connection
	conns   map[*serverConn]struct{}
	closing bool          // no more connections or calls are accepted
	drained chan struct{} // closed when closing is set and no connection is left
}

// NewServer returns a server. The budget b bounds the memory of the bodies of calls, and of long answers.
func NewServer(s Services, b *quota.Budget, log zerolog.Logger) *Server {
	return &Server{
		services:  s,
		budget:    b,
		log:       log,
		userCalls: quota.Limit{Name: "calls under way", PerClient: MaxInFlight},
		stop:      make(chan struct{}),
		conns:     map[*serverConn]struct{}{},
		drained:   make(chan struct{}),
	}
}

// ServeHTTP upgrades the connection, and serves it until it ends.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// The handlers inherit the peer and the user from the request, but not its address. Without encryption, a monitor
	// that forwards the requests of many clients looks like one client, and must not get the quota of only one.
	ctx, cancel := context.WithCancel(access.WithAddress(context.WithoutCancel(r.Context()), ""))
	defer cancel()
	c := newServerConn(ctx, s)
	if !s.addConn(c) {
		web.WriteError(w, problem.Errorf(problem.NoPrimary, "this process is stopping"))
		return
	}
	defer s.removeConn(c)
	socket, in, err := frame.Accept(w, r, Protocol)
	if err != nil {
		s.log.Warn().Err(err).Msg("connection not opened")
		return
	}
	c.open(socket, in)
	// The request's context ends when the port is no longer served, or when the user has lost all rights.
	stopWatching := context.AfterFunc(r.Context(), func() { c.end(ErrClosed) })
	defer stopWatching()
	cause := c.serve(c.handleFrame)
	cancel()
	c.workers.Wait()
	c.dropAllIncomplete()
	s.log.Debug().Err(cause).Str("peer", r.RemoteAddr).Msg("connection ended")
}

// Shutdown refuses new calls, and asks the clients to close their connections once they have their answers. When ctx
// ends first, it closes the remaining connections, and returns the error of ctx. In both cases it waits for all
// handlers.
func (s *Server) Shutdown(ctx context.Context) error {
	s.mu.Lock()
	if !s.closing {
		s.closing = true
		s.signalIfDrained()
	}
	for c := range s.conns {
		c.drain()
	}
	s.mu.Unlock()
	var err error
	select {
	case <-s.drained:
	case <-ctx.Done():
		err = ctx.Err()
	}
	s.stopOnce.Do(func() { close(s.stop) })
	<-s.drained
	return err
}

// Close closes all connections at once, which cancels the handlers. It waits for the handlers.
func (s *Server) Close() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_ = s.Shutdown(ctx) // The only possible error is that of ctx.
}

// addConn registers a new connection. It returns false if the server is shutting down.
func (s *Server) addConn(c *serverConn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return false
	}
	s.conns[c] = struct{}{}
	return true
}

func (s *Server) removeConn(c *serverConn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
	s.signalIfDrained()
}

// signalIfDrained lets Shutdown return if no connection is left. mu must be held.
func (s *Server) signalIfDrained() {
	if s.closing && len(s.conns) == 0 {
		close(s.drained)
	}
}

// answerBuffer returns a buffer to append an answer to. Its first partHeader bytes are reserved, so that a short answer
// becomes a frame without being copied.
func (s *Server) answerBuffer() []byte {
	if b, ok := s.freeBuffers.Get().(*[]byte); ok {
		return (*b)[:partHeader]
	}
	return make([]byte, partHeader)
}

// recycle keeps the buffer of an answer that was sent, for answerBuffer.
func (s *Server) recycle(b []byte) {
	if cap(b) <= maxKeptAnswer {
		s.freeBuffers.Put(&b)
	}
}
