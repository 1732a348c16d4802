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
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// maxPooledResponse is the largest capacity, in bytes, at which a response buffer is reused.
const maxPooledResponse = 2 * maxPart

// maxIdleWorkers is the maximum number of idle worker goroutines.
const maxIdleWorkers = 256

// Services execute the calls that a [Server] receives. They are invoked concurrently, and only once a call has been
// received in full. Their context is canceled when the caller's deadline expires, the caller cancels or the connection
// closes.
type Services struct {
	// Local executes calls that must be served by the local replica.
	Local kv.Service
	// Any executes calls that may be forwarded to the primary.
	Any kv.Service
	// CheckServing returns nil if Local is the map's primary and is serving requests. With forward, it returns nil if Any can
	// reach such a primary.
	CheckServing func(ctx context.Context, id protocol.MapID, forward bool) error
	// Users authorizes each call. If nil, all calls are allowed.
	Users *access.Users
	// WrapLibrary, if not nil, wraps Local and Any for each connection of the Go library.
	WrapLibrary func(kv.Service) kv.Service
}

// Server accepts connections and serves their calls. It is the [http.Handler] for [Path], and is safe for concurrent
// use.
type Server struct {
	services    Services
	ledger      *quota.Ledger
	log         zerolog.Logger
	freeBuffers sync.Pool     // of *[]byte, for responses
	stop        chan struct{} // closed to terminate all connections
	stopOnce    sync.Once

	// Workers are shared by all connections, so that an idle connection does not retain many goroutine stacks.
	workers     sync.WaitGroup
	work        chan *serverCall // unbuffered, so a send succeeds only if a worker is idle
	idleWorkers atomic.Int32

	mu      sync.Mutex // guards the fields below; acquired before any connection's mutex
	conns   map[*serverConn]struct{}
	closing bool          // no more connections or calls are accepted
	drained chan struct{} // closed once closing is set and no connections remain
}

// NewServer returns a server that charges each call to its caller's account in ledger, which may be nil.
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

// ServeHTTP upgrades the connection and serves it until it closes.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(withOrigin(r)))
	defer cancel()
	c := newServerConn(ctx, s)
	if wrap := s.services.WrapLibrary; wrap != nil && r.URL.RawQuery == wire.QueryLibrary {
		c.local = wrap(c.local)
		c.forwarder = wrap(c.forwarder)
	}

	if !s.addConn(c) {
		httpx.WriteError(w, problem.Errorf(problem.NoPrimary, "this process is stopping"))
		return
	}
	defer s.removeConn(c)
	socket, in, err := frame.Accept(w, r, Protocol)
	if frame.IsRejection(err) {
		s.log.Warn().Func(logs.Sampled()).Str("address", r.RemoteAddr).Err(err).Msg("failed to accept connection")
	}
	if err != nil {
		return
	}
	c.open(socket, in)
	// The request's context is canceled when the listener shuts down or the user loses all permissions.
	stopWatching := context.AfterFunc(r.Context(), func() { c.closeWithCause(ErrClosed) })
	defer stopWatching()
	cause := c.serve(c.handleFrame)
	cancel()
	c.cancelAll()
	c.running.Wait()
	c.dropAllIncomplete()
	s.log.Debug().Func(logs.Sampled()).Err(cause).Str("peer", r.RemoteAddr).Msg("connection closed")
}

// Shutdown rejects new calls and asks clients to disconnect once they have received their responses. If ctx is done
// first, it closes the remaining connections and returns ctx.Err(). In either case, it waits for all handlers to
// return.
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

// Close closes all connections immediately, which cancels their handlers, and waits for the handlers to return.
func (s *Server) Close() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_ = s.Shutdown(ctx) // The only possible error is ctx.Err().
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

// signalIfDrained unblocks Shutdown if no connections remain. mu must be held.
func (s *Server) signalIfDrained() {
	if s.closing && len(s.conns) == 0 {
		close(s.drained)
	}
}

// start dispatches a call to an idle worker, or starts a new worker.
func (s *Server) start(call *serverCall) {
	select {
	case s.work <- call:
	default:
		s.workers.Go(func() { s.runWorker(call) })
	}
}

// runWorker executes calls until the connection of its last call closes or enough other workers are idle. Workers are
// reused to avoid growing a new goroutine's stack for every call.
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

// responseBuffer returns a buffer for encoding a response. The first partHeader bytes are reserved, so that a short
// response can be framed without copying.
func (s *Server) responseBuffer() []byte {
	if b, ok := s.freeBuffers.Get().(*[]byte); ok {
		return (*b)[:partHeader]
	}
	return make([]byte, partHeader)
}

// recycle returns the buffer of a sent response to the pool.
func (s *Server) recycle(b []byte) {
	if cap(b) <= maxPooledResponse {
		s.freeBuffers.Put(&b)
	}
}
