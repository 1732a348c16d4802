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

const (
	// maxUnauthenticated bounds the encrypted connections whose client has shown no certificate of the cluster, and
	// on which no request was admitted yet. Each takes about 40 KiB, and opening one needs no credentials.
	maxUnauthenticated = 1000
	// maxCandidates is how many connections pickIdle examines, unless none of them is idle.
	maxCandidates = 1000
)

// listener accepts the server's connections, and limits them.
//
// Clients and members of the cluster share one port. If clients could use up the open files, heartbeats and
// replication would fail, and a healthy primary would be replaced. A plain limit on accepted connections does not
// prevent that. Idle connections would fill it, and the caller is unknown until its first request was read. So there
// are two kinds of limits:
//
//   - Open connections are limited to maxOpen, and unauthenticated ones also to maxUnauthenticated. At either limit,
//     Accept closes an idle connection for the new one. It refuses the new one only if none is idle.
//   - Busy connections are limited for each request, by its [access.Priority]. An outsider is served while at most half
//     of maxOpen are busy, and members always. The Go library and the command line are served up to three quarters,
//     unless they log in as a user. Health checks do not count. The requests of one user other than root may take a
//     quarter.
//
// So clients cannot keep all connections busy, and a member finds an idle one to replace. [Serve] sets maxOpen to half
// of the process's open files. The other half is for files and outgoing connections.
//
// The invariant is that no HTTP/1.1 request but a health check is carried out on a connection that was closed as
// idle. Its client would get no answer to a write that took effect. Each connection has one atomic state. The
// goroutine in Accept changes it from idle to closed by compare-and-swap, and the connection's goroutine from idle to
// busy. If Accept wins, limitRequests aborts the request before any handler sees it.
//
// mu guards only the sets of connections and the time of the last warning. A request on a connection that is in use
// does not take it. mu is held while an idle connection is closed, so Close of the wrapped connections must not block.
type listener struct {
	net.Listener
	maxOpen            int          // the limit of open connections
	maxUnauthenticated int          // the constant of this name; tests lower it
	busy               atomic.Int64 // the number of connections in stateBusy
	perUser            quota.Limit  // counts the pending requests of each user
	log                zerolog.Logger

	mu   sync.Mutex // guards the fields below
	open map[*connection]struct{}
	// unauthenticated is the subset of open that maxUnauthenticated bounds.
	unauthenticated map[*connection]struct{}
	warnedAt        time.Time // when a refusal was last logged
}

func newListener(ln net.Listener, maxOpen int, log zerolog.Logger) *listener {
	return &listener{
		Listener:           ln,
		maxOpen:            maxOpen,
		maxUnauthenticated: maxUnauthenticated,
		perUser:            quota.Limit{Name: "connections in use", PerClient: max(1, maxOpen/4)},
		log:                log,
		open:               map[*connection]struct{}{},
		unauthenticated:    map[*connection]struct{}{},
	}
}

// Accept implements [net.Listener]. At the limit it closes an idle connection or, if there is
// none, the new one.
func (l *listener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		c := &connection{Conn: conn, listener: l}
		c.state.Store(time.Now().UnixNano())
		if l.admit(c) {
			return c, nil
		}
		l.warnRefusal()
		_ = conn.Close() // The client fails at once, and can try another process.
	}
}

// admit adds c to the open connections. It returns false if a limit is reached and no idle connection can be closed.
func (l *listener) admit(c *connection) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	unauthenticated := secure.IsUnauthenticated(c.Conn)
	if unauthenticated && len(l.unauthenticated) >= l.maxUnauthenticated && !l.evictIdle(l.unauthenticated) {
		return false
	}
	if len(l.open) >= l.maxOpen && !l.evictIdle(l.open) {
		return false
	}
	l.open[c] = struct{}{}
	if unauthenticated {
		l.unauthenticated[c] = struct{}{}
	}
	return true
}

// evictIdle closes an idle connection of the given set, and returns false if there is none. l.mu must be held.
func (l *listener) evictIdle(among map[*connection]struct{}) bool {
	idle := claimIdle(among)
	if idle == nil {
		return false
	}
	delete(l.open, idle)
	delete(l.unauthenticated, idle)
	_ = idle.Conn.Close() // idle.Close would take l.mu again.
	return true
}

// claimIdle marks an idle connection as closed, and returns it. It returns nil if none is idle.
func claimIdle(among map[*connection]struct{}) *connection {
	for {
		c, since := pickIdle(among)
		if c == nil || c.state.CompareAndSwap(since, stateClosed) {
			return c
		}
		// The state has changed since pickIdle read it, usually because a request has arrived. Pick again.
	}
}

// pickIdle returns the connection to close for a new one, and its state. It returns nil if none is idle.
//
// It picks the connection that has been idle for longest. But if more than a quarter of the examined connections are
// idle and were never used, it picks the oldest of those. So working clients keep their connections while another
// client opens many.
func pickIdle(among map[*connection]struct{}) (_ *connection, since int64) {
	type candidate struct {
		conn  *connection
		since int64
	}
	var oldest, oldestUnused candidate
	examined, unused := 0, 0
	for c := range among {
		if state := c.state.Load(); state > stateBusy {
			if oldest.conn == nil || state < oldest.since {
				oldest = candidate{c, state}
			}
			if !c.used.Load() {
				unused++
				if oldestUnused.conn == nil || state < oldestUnused.since {
					oldestUnused = candidate{c, state}
				}
			}
		}
		examined++
		if examined >= maxCandidates && oldest.conn != nil {
			break
		}
	}
	if unused > examined/4 {
		return oldestUnused.conn, oldestUnused.since
	}
	return oldest.conn, oldest.since
}

// warnRefusal logs that connections or requests are refused, at most once a minute.
func (l *listener) warnRefusal() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.warnedAt) < time.Minute {
		return
	}
	l.warnedAt = time.Now()
	l.log.Warn().Int("limit", l.maxOpen).Int64("busy", l.busy.Load()).
		Msg("refusing requests: too many connections are in use; the limit is half of the allowed open files (ulimit -n)")
}

// server returns an HTTP server that passes requests within the limits to h.
func (l *listener) server(h http.Handler) *http.Server {
	return &http.Server{
		Handler:           l.limitRequests(surviveHalfClose(applyDrain(h))),
		ConnState:         trackState,
		ConnContext:       withConnection,
		ReadHeaderTimeout: readHeaderTimeout,
		ReadTimeout:       web.BodyTimeout, // [web.BodyReader] extends it for large bodies.
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
	}
}

// withConnection returns the context for the requests of a new connection. It is the server's ConnContext.
func withConnection(ctx context.Context, conn net.Conn) context.Context {
	c := conn.(*connection)
	ctx = access.WithPeer(ctx, secure.PeerOf(c.Conn))
	ctx = access.WithAddress(ctx, conn.RemoteAddr().String())
	ctx = web.WithConn(ctx, secure.Socket(c.Conn)) // Only the bare socket shows whether the client has closed it.
	ctx = withVirtual(ctx, c)
	ctx = context.WithValue(ctx, connectionKey{}, c)
	c.ctx, c.cancel = context.WithCancel(ctx)
	return c.ctx
}

type connectionKey struct{}

// trackState marks a connection as busy or idle. It is the server's ConnState.
func trackState(conn net.Conn, state http.ConnState) {
	c := conn.(*connection)
	switch state {
	case http.StateActive:
		c.setState(stateBusy)
	case http.StateIdle:
		c.markIdle()
	case http.StateNew, http.StateHijacked, http.StateClosed:
		// A new connection is idle already. A hijacked one stays busy until its Close is called.
	}
}

// limitRequests refuses a request if more connections are busy than its kind of caller may use.
//
// A connection is marked as idle during a health check, and after a refused request. Package net/http would keep it
// busy while it waits for the rest of the body, which may never arrive.
func (l *listener) limitRequests(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connectionKey{}).(*connection)
		if c.state.Load() == stateClosed {
			// The connection was claimed as idle, and is being closed. A plain return could answer with 200.
			panic(http.ErrAbortHandler)
		}
		maxBusy := l.maxOpen
		switch access.PriorityOf(r) {
		case access.Outsider:
			maxBusy = l.maxOpen / 2
		case access.Client:
			maxBusy = l.maxOpen * 3 / 4
		case access.Member:
		case access.HealthCheck:
			c.markIdle()
			next.ServeHTTP(w, r)
			return
		}
		if l.busy.Load() > int64(maxBusy) {
			c.markIdle()
			l.warnRefusal()
			w.Header().Set("Connection", "close")
			web.WriteError(w, &problem.Error{
				Code:       problem.Overloaded,
				Detail:     "too many requests are pending, and this one was not carried out: send it again",
				RetryAfter: time.Second,
			})
			return
		}
		if secure.IsEnding(c.Conn) {
			w.Header().Set("Connection", "close") // The next request must not race with the close.
		}
		next.ServeHTTP(w, r)
		if !c.used.Load() {
			c.markIdle() // The access check has refused the request, or this is an unused HTTP/2 connection.
		}
	})
}

// surviveHalfClose lets most requests go on after the client has closed its sending side. Package net/http would
// cancel their context, although the client may still read the answer.
//
// Such requests get the context of the connection, which does not end with the request. So a handler must cancel every
// context that it derives.
func surviveHalfClose(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !access.EndsWithClient(r) {
			r = r.WithContext(r.Context().Value(connectionKey{}).(*connection).ctx)
		}
		next.ServeHTTP(w, r)
	})
}

// countUse marks the connection of a request as used, and limits the pending requests of each user. It runs after the
// access check, so only admitted requests count.
func countUse(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connectionKey{}).(*connection)
		if !c.used.Load() && access.PriorityOf(r) != access.HealthCheck {
			c.markUsed()
		}
		user := access.UserOf(r.Context())
		if user == protocol.RootUser || access.PriorityOf(r) == access.HealthCheck {
			user = "" // The empty name has no limit. Many programs may share root.
		}
		if err := c.listener.perUser.Acquire(user); err != nil {
			web.WriteError(w, err)
			return
		}
		defer c.listener.perUser.Release(user)
		next.ServeHTTP(w, r)
	})
}

// The states of a connection that is not idle. Every positive state means idle.
const (
	stateBusy   = 0  // a request is pending, or the connection was hijacked
	stateClosed = -1 // final
)

// connection is a connection that a [listener] has accepted.
type connection struct {
	net.Conn
	listener *listener
	// state is stateBusy, stateClosed, or the time since when the connection is idle, in Unix nanoseconds.
	state atomic.Int64
	// used is true once a request other than a health check was admitted.
	used atomic.Bool
	// ctx ends when this side closes the connection. withConnection sets ctx and cancel before the first request.
	ctx    context.Context
	cancel context.CancelFunc
}

// setState changes the state, and keeps the listener's count of busy connections. A closed connection stays closed.
func (c *connection) setState(to int64) {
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
			c.listener.busy.Add(1)
		case was == stateBusy && to != stateBusy:
			c.listener.busy.Add(-1)
		}
		return
	}
}

// markIdle marks the connection as idle since now.
func (c *connection) markIdle() { c.setState(time.Now().UnixNano()) }

// markUsed notes that a request was admitted. The connection no longer counts as unauthenticated.
func (c *connection) markUsed() {
	c.used.Store(true)
	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()
	delete(c.listener.unauthenticated, c)
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.setState(stateClosed)
	if c.cancel != nil {
		defer c.cancel() // Cancel only after the close, so that a cancelled request cannot send an answer.
	}
	c.listener.mu.Lock()
	delete(c.listener.open, c)
	delete(c.listener.unauthenticated, c)
	c.listener.mu.Unlock()
	return c.Conn.Close()
}
