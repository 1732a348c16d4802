package httpd

import (
	"context"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/web"
)

// A process accepts connections for at most half of its open files. The other half is for its
// disk and its own connections; a monitor needs one for each watch.
//
// An idle connection is closed when a new one needs its place. So only pending requests use up
// the limit. Requests from outside the cluster may use half of it, the Go library and the
// command line three quarters, and members of the cluster all. A user has at most a quarter.

// maxStrangers bounds the connections of strangers. With encryption, a connection is a stranger's
// until a request of a user or a member was let in. Each takes about 40 KiB.
const maxStrangers = 1000

// lookAt bounds the number of connections that idle compares.
const lookAt = 1000

// connections is a server's listener. It tracks the accepted connections.
type connections struct {
	net.Listener
	max int
	// maxStrangers is the constant. Tests have a lower one.
	maxStrangers int
	busy         atomic.Int64 // with a pending request, or hijacked
	users        quota.Limit
	log          zerolog.Logger

	mu   sync.Mutex // guards the fields below
	open map[*connection]struct{}
	// strangers are those of open on which no request was let in yet.
	strangers map[*connection]struct{}
	warned    time.Time // when a refusal was last logged
}

func newConnections(ln net.Listener, most int, log zerolog.Logger) *connections {
	return &connections{
		Listener: ln, max: most, maxStrangers: maxStrangers, log: log, open: map[*connection]struct{}{}, strangers: map[*connection]struct{}{},
		users: quota.Limit{Name: "connections in use", PerClient: max(1, most/4)},
	}
}

// Accept implements [net.Listener]. At the limit it closes an idle connection or, if there is
// none, the new one.
func (l *connections) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		c := &connection{Conn: conn, all: l}
		c.state.Store(time.Now().UnixNano())
		if l.enter(c) {
			return c, nil
		}
		l.warn()
		_ = conn.Close() // the client sees that at once
	}
}

func (l *connections) enter(c *connection) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	stranger := secure.IsStranger(c.Conn)
	if stranger && len(l.strangers) >= l.maxStrangers && !l.makeRoom(l.strangers) || len(l.open) >= l.max && !l.makeRoom(l.open) {
		return false
	}
	l.open[c] = struct{}{}
	if stranger {
		l.strangers[c] = struct{}{}
	}
	return true
}

// makeRoom closes an idle connection. It returns false if there is none. mu is held.
func (l *connections) makeRoom(among map[*connection]struct{}) bool {
	idle := takeIdle(among)
	if idle == nil {
		return false
	}
	delete(l.open, idle)
	delete(l.strangers, idle)
	_ = idle.Conn.Close() // it has no pending request
	return true
}

// takeIdle marks an idle connection as closed and returns it, or nil.
func takeIdle(among map[*connection]struct{}) *connection {
	for {
		c, since := idleOf(among)
		if c == nil || c.state.CompareAndSwap(since, stateClosed) {
			return c
		}
		// A request has just arrived on it.
	}
}

// idleOf returns the connection to close for a new one, or nil if none is idle. It is the one
// that has been idle for longest. If more than a quarter were never used, it is one of those:
// so clients keep their connections while another client opens many.
func idleOf(among map[*connection]struct{}) (_ *connection, since int64) {
	type choice struct {
		*connection
		since int64
	}
	var all, unused choice
	looked, never := 0, 0
	for c := range among {
		if state := c.state.Load(); state > stateBusy {
			if all.connection == nil || state < all.since {
				all = choice{c, state}
			}
			if !c.used.Load() {
				never++
				if unused.connection == nil || state < unused.since {
					unused = choice{c, state}
				}
			}
		}
		if looked++; looked >= lookAt && all.connection != nil {
			break
		}
	}
	if never > looked/4 {
		return unused.connection, unused.since
	}
	return all.connection, all.since
}

// warn logs that requests are refused, at most once a minute.
func (l *connections) warn() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.warned) < time.Minute {
		return
	}
	l.warned = time.Now()
	l.log.Warn().Int("limit", l.max).Int64("busy", l.busy.Load()).
		Msg("refusing requests: too many connections are in use; the limit is half of the allowed open files (ulimit -n)")
}

// server returns an HTTP server that passes requests within the limits to h.
func (l *connections) server(h http.Handler) *http.Server {
	return &http.Server{
		Handler:           l.limited(lasting(draining(h))),
		ConnState:         track,
		ConnContext:       withConnection,
		ReadHeaderTimeout: readHeaderTimeout,
		ReadTimeout:       web.BodyPatience, // web.Body extends it
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
	}
}

// withConnection is for [http.Server].ConnContext.
func withConnection(ctx context.Context, conn net.Conn) context.Context {
	c := conn.(*connection)
	ctx = access.WithAddress(access.WithPeer(ctx, secure.PeerOf(c.Conn)), conn.RemoteAddr().String())
	ctx = web.WithConn(ctx, secure.Socket(c.Conn)) // the socket itself, for its state
	c.open, c.end = context.WithCancel(context.WithValue(withVirtual(ctx, c), connectionKey{}, c))
	return c.open
}

type connectionKey struct{}

// track is for [http.Server].ConnState.
func track(conn net.Conn, state http.ConnState) {
	c := conn.(*connection)
	switch state {
	case http.StateActive:
		c.turn(stateBusy)
	case http.StateIdle:
		c.rest()
	case http.StateNew, http.StateHijacked, http.StateClosed: // Close handles the end
	}
}

// limited refuses requests above the limit for their caller. The connection of a refused
// request or a health check counts as idle, because the rest of a body may never arrive.
func (l *connections) limited(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connectionKey{}).(*connection)
		if c.state.Load() == stateClosed {
			// It was idle, and is being closed. The request is not carried out, and a return would answer 200.
			panic(http.ErrAbortHandler)
		}
		most := l.max
		switch access.CallerOf(r) {
		case access.Outsider:
			most = l.max / 2
		case access.Client:
			most = l.max * 3 / 4
		case access.Member:
		case access.Checker:
			c.rest()
			next.ServeHTTP(w, r)
			return
		}
		if l.busy.Load() <= int64(most) {
			if secure.IsEnding(c.Conn) {
				w.Header().Set("Connection", "close") // the next request comes on a new one
			}
			next.ServeHTTP(w, r)
			if !c.used.Load() {
				c.rest()
			}
			return
		}
		c.rest()
		l.warn()
		w.Header().Set("Connection", "close")
		web.WriteError(w, &problem.Error{
			Code: problem.Overloaded, Detail: "too many requests are pending, and this one was not carried out: send it again", RetryAfter: time.Second,
		})
	})
}

// lasting lets most requests go on after the client has closed its sending side. Package net/http
// would end their context, but the client may still read the answer. They get the context of the
// connection, so a handler must cancel what it derives from that.
func lasting(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !access.EndsWithClient(r) {
			r = r.WithContext(r.Context().Value(connectionKey{}).(*connection).open)
		}
		next.ServeHTTP(w, r)
	})
}

// noteUse notes the connections of the requests that reach next.
func noteUse(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connectionKey{}).(*connection)
		if !c.used.Load() && access.CallerOf(r) != access.Checker {
			c.use()
		}
		user := access.UserOf(r.Context())
		if user == protocol.RootUser || access.CallerOf(r) == access.Checker {
			user = "" // there may be many programs behind it
		}
		if err := c.all.users.Acquire(user); err != nil {
			web.WriteError(w, err)
			return
		}
		defer c.all.users.Release(user)
		next.ServeHTTP(w, r)
	})
}

const (
	stateBusy   = 0
	stateClosed = -1
)

// connection is an accepted connection.
type connection struct {
	net.Conn
	all *connections
	// state is the time since when the connection is idle, in Unix nanoseconds, or one of the
	// constants below.
	state atomic.Int64
	// used is true after a request that was let in, other than a health check.
	used atomic.Bool
	// open ends when this side closes the connection, and end ends it. Both are set before the
	// first request.
	open context.Context
	end  context.CancelFunc
}

// turn changes the state and updates the busy count. A closed connection stays closed.
func (c *connection) turn(to int64) {
	for {
		was := c.state.Load()
		if was == stateClosed {
			return
		}
		if !c.state.CompareAndSwap(was, to) {
			continue
		}
		switch {
		case was != stateBusy && to == stateBusy:
			c.all.busy.Add(1)
		case was == stateBusy && to != stateBusy:
			c.all.busy.Add(-1)
		}
		return
	}
}

// rest marks the connection as idle.
func (c *connection) rest() { c.turn(time.Now().UnixNano()) }

// use notes that a request was let in.
func (c *connection) use() {
	c.used.Store(true)
	c.all.mu.Lock()
	defer c.all.mu.Unlock()
	delete(c.all.strangers, c)
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.turn(stateClosed)
	if c.end != nil {
		defer c.end() // after the close: a request that ends with it must not be answered
	}
	c.all.mu.Lock()
	delete(c.all.open, c)
	delete(c.all.strangers, c)
	c.all.mu.Unlock()
	return c.Conn.Close()
}
