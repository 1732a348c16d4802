package rpc

import (
	"context"
	"net/http"
	"sync"
	"sync/atomic"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
)

// maxKeptResponse is the capacity in bytes up to which the buffer of an answer is reused.
const maxKeptResponse = 2 * maxPart

// maxIdleWorkers is how many workers are kept while they have nothing to do.
const maxIdleWorkers = 256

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
	ledger      *quota.Ledger
	log         zerolog.Logger
	freeBuffers sync.Pool     // of *[]byte, for answers
	stop        chan struct{} // closed to end all connections
	stopOnce    sync.Once

	// All connections share the workers. Otherwise each idle connection would keep the stacks of many.
	workers     sync.WaitGroup
	work        chan *serverCall // unbuffered, so a send succeeds only if a worker is idle
	idleWorkers atomic.Int32

	mu      sync.Mutex // guards the fields below; taken before the mutex of a connection
	conns   map[*serverConn]struct{}
	closing bool          // no more connections or calls are accepted
	drained chan struct{} // closed when closing is set and no connection is left
}

// NewServer returns a server. It charges each call to its caller's account in ledger, which may be nil.
func NewServer(s Services, ledger *quota.Ledger, log zerolog.Logger) *Server {
	return &Server{
		services: s,
		ledger:   ledger,
		log:      log,
		work:     make(chan *serverCall),
		stop:     make(chan struct{}),
		conns:    map[*serverConn]struct{}{},
		drained:  make(chan struct{}),
	}
}

// ServeHTTP upgrades the connection, and serves it until it ends.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(r.Context()))
	defer cancel()
	c := newServerConn(ctx, s)
	if !s.addConn(c) {
		web.WriteError(w, problem.Errorf(problem.NoPrimary, "this process is stopping"))
		return
	}
	defer s.removeConn(c)
	socket, in, err := frame.Accept(w, r, Protocol)
	if frame.IsRejection(err) {
		s.log.Warn().Func(logs.Sampled()).Err(err).Msg("failed to accept connection")
	}
	if err != nil {
		return
	}
	c.open(socket, in)
	// The request's context ends when the port is no longer served, or when the user has lost all rights.
	stopWatching := context.AfterFunc(r.Context(), func() { c.end(ErrClosed) })
	defer stopWatching()
	cause := c.serve(c.handleFrame)
	cancel()
	c.cancelAll()
	c.running.Wait()
	c.dropAllIncomplete()
	s.log.Debug().Func(logs.Sampled()).Err(cause).Str("peer", r.RemoteAddr).Msg("connection closed")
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
	s.workers.Wait()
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

// start hands a call to an idle worker, or to a new one.
func (s *Server) start(call *serverCall) {
	select {
	case s.work <- call:
	default:
		s.workers.Go(func() { s.runWorker(call) })
	}
}

// runWorker runs one call after the other, until the connection of its last call ends, or enough other workers are idle.
// Workers are reused because a new goroutine for each call would have to grow its stack each time.
func (s *Server) runWorker(call *serverCall) {
	for call != nil {
		conn := call.conn
		call.run()
		conn.running.Done()
		call = s.awaitWork(conn.ctx)
	}
}

// awaitWork returns the next call for a worker, or nil if the worker must exit.
func (s *Server) awaitWork(ctx context.Context) *serverCall {
	defer s.idleWorkers.Add(-1)
	if s.idleWorkers.Add(1) > maxIdleWorkers {
		return nil
	}
	select {
	case call := <-s.work:
		return call
	case <-ctx.Done():
		return nil
	}
}

// responseBuffer returns a buffer to append an answer to. Its first partHeader bytes are reserved, so that a short answer
// becomes a frame without being copied.
func (s *Server) responseBuffer() []byte {
	if b, ok := s.freeBuffers.Get().(*[]byte); ok {
		return (*b)[:partHeader]
	}
	return make([]byte, partHeader)
}

// recycle keeps the buffer of an answer that was sent, for responseBuffer.
func (s *Server) recycle(b []byte) {
	if cap(b) <= maxKeptResponse {
		s.freeBuffers.Put(&b)
	}
}
