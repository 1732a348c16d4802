package httpd

import (
	"context"
	"errors"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

const (
	// drainIdleTimeout is how long a drain leaves an idle connection open. An active client sends its next request
	// within this time, and gets "Connection: close" with the answer.
	drainIdleTimeout = 400 * time.Millisecond
	// firstRequestTimeout is how long a drain waits for the first request of a new connection.
	firstRequestTimeout = time.Second
	// pauseThreshold is the gap between two steps of a drain from which the process counts as having been paused.
	// Requests may be waiting unread then, so drainIdleTimeout starts again.
	pauseThreshold = 100 * time.Millisecond
)

// VirtualConns tracks a server's connections to a virtual address, which moves to another machine with the primary.
// Its methods may be called concurrently.
//
// A connection that is still open when the address goes away hangs: not even its close reaches the client. So the node
// drains these connections before it releases the address, and goes on serving at its other addresses.
// [http.Server.Shutdown] cannot do that, because it stops the whole server for good. Closing all idle connections at
// once is wrong too. A request that crosses the close fails, and its client cannot know whether it was carried out.
//
// So a drain lets the clients close. It begins by cancelling drainCtx, of which each connection has a copy:
//
//   - Each request from then on is answered with "Connection: close".
//   - Endless requests, such as watches, are cancelled. Their clients reconnect.
//   - A connection is closed from this side only if it has been idle for drainIdleTimeout during the drain. A
//     connection that was never used also gets firstRequestTimeout.
//
// The invariant is that Drain never closes a connection that the [listener] counts as busy. It claims an idle one by
// compare-and-swap on its state, so a request that has just begun keeps its connection. Only Close interrupts
// requests.
//
// VirtualConns has no goroutine. Package vip of the node calls Drain repeatedly, and decides how long to wait. mu is
// never held while a connection is closed, because virtualConn.Close takes it.
type VirtualConns struct {
	address netip.Addr

	mu   sync.Mutex // guards the fields below
	open map[*virtualConn]struct{}
	// drainCtx is given to each new connection. It ends when a drain begins, and Resume replaces it.
	drainCtx   context.Context
	beginDrain context.CancelFunc // cancels drainCtx
	drainStart time.Time          // when the drain began, or when its last pause ended
	lastStep   time.Time          // when step was last called
}

// NewVirtualConns returns an empty set of connections to address.
func NewVirtualConns(address netip.Addr) *VirtualConns {
	v := &VirtualConns{address: address, open: map[*virtualConn]struct{}{}}
	v.drainCtx, v.beginDrain = context.WithCancel(context.Background())
	return v
}

// Track takes a connection that was just accepted, and returns the connection to use in its place. It tracks only
// connections to the virtual address. Call it before the TLS handshake, so that a drain also finds connections that
// are still being set up.
func (v *VirtualConns) Track(conn net.Conn) net.Conn {
	local, err := netip.ParseAddrPort(conn.LocalAddr().String())
	if err != nil || local.Addr().Unmap() != v.address {
		return conn
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	c := &virtualConn{Conn: conn, set: v, acceptedAt: time.Now(), drainCtx: v.drainCtx}
	v.open[c] = struct{}{}
	return c
}

// Resume ends a drain. Connections that are accepted from now on are served as usual.
func (v *VirtualConns) Resume() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.drainCtx.Err() != nil {
		v.drainCtx, v.beginDrain = context.WithCancel(context.Background())
	}
}

// Drain begins or continues a drain, and reports whether all connections are gone. It does not block. Call it until it
// returns true, at intervals well below 100 ms: after a longer gap, the wait for idle connections starts again.
func (v *VirtualConns) Drain() bool {
	open, drainStart := v.step()
	for _, c := range open {
		c.closeIdle(drainStart)
	}
	return len(open) == 0
}

// Close closes all connections, even those with pending requests.
func (v *VirtualConns) Close() {
	open, _ := v.step()
	for _, c := range open {
		_ = c.Close()
	}
}

// step begins a drain, or notes that the present one goes on. It returns the open connections, and since when the
// drain has run without a pause.
func (v *VirtualConns) step() ([]*virtualConn, time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()
	now := time.Now()
	if v.drainCtx.Err() == nil || now.Sub(v.lastStep) >= pauseThreshold {
		v.beginDrain()
		v.drainStart = now
	}
	v.lastStep = now
	return slices.Collect(maps.Keys(v.open)), v.drainStart
}

// virtualConn is a connection to the virtual address, below any encryption.
type virtualConn struct {
	net.Conn
	set        *VirtualConns
	acceptedAt time.Time
	drainCtx   context.Context
	served     atomic.Pointer[connection] // the HTTP server's wrapper; nil until the server has accepted it
}

// closeIdle closes the connection if it has been idle for drainIdleTimeout since drainStart.
func (c *virtualConn) closeIdle(drainStart time.Time) {
	served := c.served.Load()
	if time.Since(drainStart) < drainIdleTimeout {
		return
	}
	unused := served == nil || !served.used.Load()
	if unused && time.Since(c.acceptedAt) < firstRequestTimeout {
		return
	}
	if served == nil {
		_ = c.Close() // It is still in its handshake, or it is a spare connection of a member.
		return
	}
	state := served.state.Load()
	idle := state > stateBusy && time.Since(time.Unix(0, state)) >= drainIdleTimeout
	if idle && served.state.CompareAndSwap(state, stateClosed) {
		_ = served.Conn.Close()
	}
}

// Close implements [net.Conn].
func (c *virtualConn) Close() error {
	c.set.mu.Lock()
	delete(c.set.open, c)
	c.set.mu.Unlock()
	return c.Conn.Close()
}

// CloseWrite closes the sending side, as a TCP connection does.
func (c *virtualConn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

// NetConn returns the wrapped connection.
func (c *virtualConn) NetConn() net.Conn { return c.Conn }

// withVirtual looks for a virtualConn among the connections that c wraps. If there is one, it links it to c, and adds
// its drainCtx to ctx.
func withVirtual(ctx context.Context, c *connection) context.Context {
	for conn := c.Conn; ; {
		switch inner := conn.(type) {
		case *virtualConn:
			inner.served.Store(c)
			c.drain = inner.drainCtx
			return web.WithDrain(ctx, inner.drainCtx)
		case interface{ NetConn() net.Conn }:
			conn = inner.NetConn()
		default:
			return ctx
		}
	}
}

// applyDrain applies a drain to the requests on connections to the virtual address.
func applyDrain(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		drainCtx := connectionOf(r).drain
		if drainCtx != nil && drainCtx.Err() != nil {
			w.Header().Set("Connection", "close")
		}
		if drainCtx != nil && access.IsStreaming(r) {
			ctx, cancel := context.WithCancel(r.Context())
			defer cancel()
			stopWatching := context.AfterFunc(drainCtx, cancel)
			defer stopWatching()
			r = r.WithContext(ctx)
			// The header is sent long before a drain. The client repeats a cancelled request at once, and must
			// not use this connection for that.
			w.Header().Set("Connection", "close")
		}
		next.ServeHTTP(w, r)
	})
}
