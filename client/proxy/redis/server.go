// Package redis serves Redis clients in the local proxy. It is a stateless layer over native transactions, as Tidis is
// over TiKV, so monitors and nodes know nothing of Redis or Lua. See docs/redis.md.
//
// A command takes one of three paths:
//
//   - Connection commands, such as AUTH and SELECT, run in session.go, and those that cover many keys in keyspace.go.
//   - Simple reads and writes are translated to one native transaction in native.go.
//   - Everything else is a [program]: it runs here, on values read from the primary, and commits only if they are
//     unchanged. That is optimistic concurrency control. queue.go and group.go commit many programs together, and
//     reservation.go keeps competing proxies from starving each other.
//
// Start with the table in commands.go, and then conn.go. strings.go and keys.go implement the data commands, script.go
// runs Lua, and resp.go is the wire format.
//
// The package may import pkg, but none of the CLI's other packages.
package redis

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// Options configures [NewServer]. All fields but Users and Ledger are required.
type Options struct {
	Service kv.Service // serves all maps, and retries during a failover
	FindMap func(ctx context.Context, name string) (kv.MapID, error)
	HomeMap string // the map of database 0

	Users  *access.Users // checks the passwords of connections that must log in
	Ledger *quota.Ledger // is charged for commands and replies; nil means unlimited
	// ScriptMemory is the size of the script cache, in bytes.
	ScriptMemory int64
	// RequestTimeout is how long Service waits for a primary. It also limits how long a program retries conflicts.
	RequestTimeout time.Duration
}

// Server serves Redis connections. It is safe for concurrent use.
type Server struct {
	Options
	commands      map[string]*command // by name, in lower and upper case
	scripts       *scriptCache
	cursors       *cursorTable
	interpreters  sync.Pool // of *interpreter
	scriptTimeout time.Duration
	lastClientID  atomic.Int64

	draining context.Context // done once connections must read no further commands
	drain    context.CancelFunc
	aborted  context.Context // done once commands in progress must be abandoned
	abort    context.CancelFunc
	running  sync.WaitGroup // counts the connections and queues

	mu     sync.Mutex // guards queues and their arrivals, and must be held to call drain
	queues map[kv.MapID]*queue
}

// NewServer returns a server. The caller must call [Server.Shutdown].
func NewServer(o Options) *Server {
	s := &Server{
		Options:       o,
		commands:      indexCommands(),
		scripts:       newScriptCache(o.ScriptMemory),
		cursors:       newCursorTable(),
		scriptTimeout: scriptTimeout,
		queues:        map[kv.MapID]*queue{},
	}
	s.draining, s.drain = context.WithCancel(context.Background())
	s.aborted, s.abort = context.WithCancel(context.Background())
	return s
}

// ServeConn serves socket until either side closes it. ctx identifies the peer, and admit charges the connection to the
// authenticated caller. It implements [httpd.Protocol].
func (s *Server) ServeConn(ctx context.Context, socket net.Conn, admit func(context.Context) error) {
	defer socket.Close()
	if !s.enter() {
		return
	}
	defer s.running.Done()

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(s.draining, func() { _ = socket.SetReadDeadline(time.Now()) })()
	defer context.AfterFunc(s.aborted, func() {
		cancel()
		_ = socket.Close()
	})()

	newConn(ctx, s, socket, admit).serve()
}

// enter registers a connection, unless the server is shutting down.
func (s *Server) enter() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.draining.Err() != nil {
		return false
	}
	s.running.Add(1)
	return true
}

// Shutdown closes each connection once the commands read from it have their replies, or when ctx is done. It waits for
// all goroutines, and may be called more than once.
func (s *Server) Shutdown(ctx context.Context) {
	s.mu.Lock()
	s.drain()
	s.mu.Unlock()

	defer context.AfterFunc(ctx, s.abort)()
	s.running.Wait()
}
